//! A small certificate authority for Holdfast: a self-signed root, and leaf certificates that carry a SPIFFE identity.
//! An organisation that has its own authority can issue the same certificates with it.
//!
//! Our own clients check the identity and ignore DNS names. Clients in other languages can check only DNS names, so
//! servers' certificates contain one as well: see [`server_name`].
//!
//! Keys are ECDSA P-256 and are written with mode 0600. No file is overwritten, except that [`revoke`] adds to `ca.pem`.

mod revoke;

use std::{
    fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use zeroize::Zeroizing;

pub use self::revoke::{is_valid, revoke};
use crate::{
    identity::{Identity, IdentityError, Role},
    tls::{Credentials, IdentityProblem, TlsError, hosts_of, identity_of, parse, read_private, uri_of},
};

/// The default lifetime of a leaf certificate.
pub const LEAF_LIFETIME: Duration = days(365);

/// The files of an authority, or of an identity that it issued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// `None` for the authority itself.
    pub identity: Option<Identity>,
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The authority's certificate, in the same directory.
    pub ca: PathBuf,
}

/// Creates an authority for a trust domain: `<dir>/ca.pem` and `<dir>/ca.key`. Creates the directory if needed.
pub fn init(dir: &Path, domain: &str) -> Result<Issued, PkiError> {
    // A domain is valid if an identity in it is.
    Identity::new(domain, Role::Operator, "any")?;
    let (certificate, key) = (dir.join(CA_CERTIFICATE), dir.join(CA_KEY));
    absent(&[&certificate, &key])?;
    make_dir(dir)?;

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = params(&format!("Holdfast authority of {domain}"), &ca_uri(domain))?;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + (now()? + CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pem = params.self_signed(&pair)?.pem();

    write_pair(&certificate, &pem, &key, &pair)?;
    Ok(Issued { identity: None, ca: certificate.clone(), certificate, key })
}

/// The DNS name that the certificates of all servers of a role contain. A client that checks for it cannot be sent to a
/// server of another role.
pub fn server_name(domain: &str, role: Role) -> String {
    format!("{role}.{domain}")
}

/// Issues `<out>/<role>-<name>.pem` and `.key` from the authority in `dir`, and copies `ca.pem` there. The certificate
/// expires with the authority at the latest.
pub fn issue(dir: &Path, role: Role, name: &str, out: &Path, lifetime: Duration) -> Result<Issued, PkiError> {
    issue_for_hosts(dir, role, name, &[], out, lifetime)
}

/// Like [`issue`], for a server that clients also reach by these host names or IP addresses.
pub fn issue_for_hosts(
    dir: &Path,
    role: Role,
    name: &str,
    hosts: &[String],
    out: &Path,
    lifetime: Duration,
) -> Result<Issued, PkiError> {
    let ca = Authority::load(dir)?;
    let identity = Identity::new(&ca.domain, role, name)?;
    let hosts = hosts.iter().map(|host| host_name(host)).collect::<Result<Vec<_>, _>>()?;
    if role == Role::Operator && !hosts.is_empty() {
        return Err(PkiError::NoServer);
    }
    let (certificate, key) = (out.join(format!("{role}-{name}.pem")), out.join(format!("{role}-{name}.key")));
    absent(&[&certificate, &key])?;
    make_dir(out)?;

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let pem = leaf_params(&ca, &identity, hosts, lifetime)?.signed_by(&pair, &ca.issuer)?.pem();

    // The holder will load the files in the same way. This fails if ca.key does not belong to ca.pem.
    let key_pem = Zeroizing::new(pair.serialize_pem());
    Credentials::from_pem(pem.as_bytes(), key_pem.as_bytes(), ca.pem.as_bytes()).map_err(PkiError::Unusable)?;

    let beside = copy_ca(&ca.pem, out)?;
    write_pair(&certificate, &pem, &key, &pair)?;
    Ok(Issued { identity: Some(identity), certificate, key, ca: beside })
}

/// Returns a signer's certificate for a key that stays on its own machine. `public_key` is a SubjectPublicKeyInfo in DER.
pub fn certify_signer(dir: &Path, name: &str, public_key: &[u8], lifetime: Duration) -> Result<String, PkiError> {
    let ca = Authority::load(dir)?;
    let params = leaf_params(&ca, &Identity::new(&ca.domain, Role::Signer, name)?, vec![], lifetime)?;
    Ok(params.signed_by(&SubjectPublicKeyInfo::from_der(public_key)?, &ca.issuer)?.pem())
}

/// Returns a certificate that no authority has issued, for a signer in the trust domain of `ca`.
pub(crate) fn self_signed(key: &Path, key_pem: &[u8], ca: &Path) -> Result<String, PkiError> {
    let pair = std::str::from_utf8(key_pem).ok().and_then(|pem| KeyPair::from_pem(pem).ok());
    let pair = pair.ok_or_else(|| TlsError::Pem { file: key.to_owned(), wants: "private key" })?;
    Ok(params("uncertified signer", &format!("{}/signer/uncertified", show(ca)?.uri))?.self_signed(&pair)?.pem())
}

fn leaf_params(
    ca: &Authority,
    identity: &Identity,
    hosts: Vec<SanType>,
    lifetime: Duration,
) -> Result<CertificateParams, PkiError> {
    let Identity { role, name, .. } = identity.clone();
    let mut params = params(&format!("{role} {name}"), &identity.to_string())?;
    let now = now()?;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now.saturating_add(lifetime).min(ca.not_after);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role != Role::Operator {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        // A trust domain need not be a DNS name. Without one, clients in other languages need the host's.
        params.subject_alt_names.extend(host_name(&server_name(&ca.domain, role)));
        params.subject_alt_names.extend(hosts);
    }
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// A certificate's contents, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// `spiffe://<domain>` for an authority.
    pub uri: String,
    /// `None` for an authority.
    pub identity: Option<Identity>,
    /// DNS names and IP addresses.
    pub hosts: Vec<String>,
    pub subject: String,
    pub issuer: String,
    /// Lower-case hex.
    pub serial: String,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

/// Reads the first certificate of a PEM file, even if it has expired.
pub fn show(certificate: &Path) -> Result<Shown, PkiError> {
    let pem = read(certificate)?;
    let der = first_certificate(pem.as_bytes(), certificate)?;
    let identity_error = |problem| TlsError::Identity { file: certificate.to_owned(), problem };
    let parsed = parse(&der).map_err(identity_error)?;
    let uri = uri_of(&der).map_err(identity_error)?;
    let identity = if parsed.is_ca() { None } else { Some(identity_of(&der).map_err(identity_error)?) };
    let validity = parsed.validity();
    let time =
        |t: &x509_parser::time::ASN1Time| UNIX_EPOCH + Duration::from_secs(u64::try_from(t.timestamp()).unwrap_or(0));
    Ok(Shown {
        uri,
        identity,
        hosts: hosts_of(&der).map_err(identity_error)?,
        subject: parsed.subject().to_string(),
        issuer: parsed.issuer().to_string(),
        serial: hex::encode(parsed.raw_serial()),
        not_before: time(&validity.not_before),
        not_after: time(&validity.not_after),
    })
}

#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("{} exists already, and is never overwritten", .0.display())]
    Exists(PathBuf),
    #[error("{} belongs to another CA than the one that issues", .0.display())]
    OtherAuthority(PathBuf),
    #[error("cannot write {}: {source}", file.display())]
    Write { file: PathBuf, source: std::io::Error },
    #[error("{} is not a Holdfast CA: {why}", file.display())]
    NotAnAuthority { file: PathBuf, why: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    File(#[from] TlsError),
    #[error("the CA's files do not match: {0}")]
    Unusable(TlsError),
    #[error("cannot create a key or certificate: {0}")]
    Crypto(#[from] rcgen::Error),
    #[error("`{0}` is neither a host name nor an IP address")]
    Host(String),
    #[error("an operator's certificate is for a client, so it names no host")]
    NoServer,
    #[error("this machine's clock is before 1970")]
    Clock,
    #[error("no random numbers from the system: {0}")]
    Random(getrandom::Error),
}

const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const CA_LIFETIME: Duration = days(3650);
/// A new certificate must work on a machine whose clock is slightly behind.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

const fn days(n: u64) -> Duration {
    Duration::from_secs(n * 24 * 60 * 60)
}

struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
    domain: String,
    /// Since the Unix epoch.
    not_after: Duration,
}

impl Authority {
    fn load(dir: &Path) -> Result<Self, PkiError> {
        let (certificate, key) = (dir.join(CA_CERTIFICATE), dir.join(CA_KEY));
        let other = |why: String| PkiError::NotAnAuthority { file: certificate.clone(), why };
        let pem = read(&certificate)?;
        let der = first_certificate(pem.as_bytes(), &certificate)?;
        let parsed = parse(&der).map_err(|e| other(e.to_string()))?;
        let uri = uri_of(&der).map_err(|e| other(e.to_string()))?;
        let domain = uri.strip_prefix("spiffe://").filter(|d| !d.contains('/'));
        let domain =
            domain.ok_or_else(|| other(IdentityProblem::Malformed(IdentityError::Form(uri.clone())).to_string()))?;
        let key_pem = read_private(&key)?;
        let key_pem =
            std::str::from_utf8(&key_pem).map_err(|_| TlsError::Pem { file: key.clone(), wants: "private key" })?;
        let pair = KeyPair::from_pem(key_pem).map_err(|_| TlsError::Pem { file: key.clone(), wants: "private key" })?;
        let not_after = Duration::from_secs(u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0));
        Ok(Self { domain: domain.to_owned(), issuer: Issuer::from_ca_cert_der(&der, pair)?, not_after, pem })
    }
}

/// The parameters that the authority's certificate and the leaves share.
fn params(common_name: &str, uri: &str) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    let mut serial = [0; 16];
    getrandom::fill(&mut serial).map_err(PkiError::Random)?;
    serial[0] &= 0x7f; // a serial number is positive
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + now()?.saturating_sub(CLOCK_SKEW);
    Ok(params)
}

fn host_name(host: &str) -> Result<SanType, PkiError> {
    match ServerName::try_from(host) {
        Ok(ServerName::IpAddress(address)) => Ok(SanType::IpAddress(address.into())),
        Ok(_) => Ok(SanType::DnsName(host.try_into()?)),
        Err(_) => Err(PkiError::Host(host.to_owned())),
    }
}

fn ca_uri(domain: &str) -> String {
    format!("spiffe://{domain}")
}

fn now() -> Result<Duration, PkiError> {
    SystemTime::now().duration_since(UNIX_EPOCH).map_err(|_| PkiError::Clock)
}

fn read(file: &Path) -> Result<String, PkiError> {
    let read = |source| PkiError::File(TlsError::Read { file: file.to_owned(), source });
    Ok(String::from_utf8_lossy(&holdfast_input::file::pem(file).map_err(read)?).into_owned())
}

fn first_certificate(pem: &[u8], file: &Path) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem)
        .map_err(|_| TlsError::Pem { file: file.to_owned(), wants: "certificate" }.into())
}

fn absent(files: &[&PathBuf]) -> Result<(), PkiError> {
    match files.iter().find(|file| file.symlink_metadata().is_ok()) {
        Some(file) => Err(PkiError::Exists(file.to_path_buf())),
        None => Ok(()),
    }
}

fn make_dir(dir: &Path) -> Result<(), PkiError> {
    fs::create_dir_all(dir).map_err(|source| PkiError::Write { file: dir.to_owned(), source })
}

/// Writes the key first: if the second write fails, a key without a certificate does no harm.
fn write_pair(certificate: &Path, pem: &str, key: &Path, pair: &KeyPair) -> Result<(), PkiError> {
    write_new(key, Zeroizing::new(pair.serialize_pem()).as_bytes(), 0o600)?;
    write_new(certificate, pem.as_bytes(), 0o644)
}

fn copy_ca(pem: &str, out: &Path) -> Result<PathBuf, PkiError> {
    let file = out.join(CA_CERTIFICATE);
    if file.symlink_metadata().is_err() {
        write_new(&file, pem.as_bytes(), 0o644)?;
    } else if first_certificate(read(&file)?.as_bytes(), &file).ok() != first_certificate(pem.as_bytes(), &file).ok() {
        return Err(PkiError::OtherAuthority(file));
    }
    Ok(file)
}

/// Creates a file. File and directory entry are durable when this returns.
fn write_new(file: &Path, bytes: &[u8], mode: u32) -> Result<(), PkiError> {
    let write = || {
        let mut handle = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(file)?;
        handle.write_all(bytes)?;
        handle.sync_all()?;
        fs::File::open(file.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(|source: std::io::Error| match source.kind() {
        std::io::ErrorKind::AlreadyExists => PkiError::Exists(file.to_owned()),
        _ => PkiError::Write { file: file.to_owned(), source },
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn issued_files_can_be_used_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let ca = init(&dir.path().join("ca"), "holdfast.example").unwrap();
        let out = dir.path().join("out");
        for role in Role::ALL {
            let issued = issue(ca.ca.parent().unwrap(), role, "a", &out, LEAF_LIFETIME).unwrap();
            assert_eq!(issued.certificate, out.join(format!("{role}-a.pem")));
            assert_eq!(issued.key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            let credentials = Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap();
            assert_eq!(Some(credentials.identity().clone()), issued.identity);

            let shown = show(&issued.certificate).unwrap();
            assert_eq!(shown.identity, issued.identity);
            assert_eq!(shown.uri, format!("spiffe://holdfast.example/{role}/a"));
            let lives = shown.not_after.duration_since(SystemTime::now()).unwrap();
            assert!(lives > LEAF_LIFETIME - days(1) && lives <= LEAF_LIFETIME, "{lives:?}");
        }
        let shown = show(&ca.certificate).unwrap();
        assert_eq!((shown.uri.as_str(), shown.identity), ("spiffe://holdfast.example", None));
        assert_eq!(ca.key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn servers_have_a_dns_name_by_role_and_those_of_their_hosts() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), "holdfast.example").unwrap();
        let issue = |role, name: &str, hosts: &[&str]| {
            let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
            let issued = issue_for_hosts(dir.path(), role, name, &hosts, dir.path(), LEAF_LIFETIME)?;
            Ok::<_, PkiError>(show(&issued.certificate)?.hosts)
        };
        assert_eq!(issue(Role::Replica, "a", &[]).unwrap(), ["replica.holdfast.example"]);
        assert_eq!(issue(Role::Signer, "s", &[]).unwrap(), ["signer.holdfast.example"]);
        assert_eq!(issue(Role::Operator, "o", &[]).unwrap(), [""; 0]);
        let hosts = ["a.internal", "10.0.0.7", "fd00::7"];
        assert_eq!(issue(Role::Replica, "b", &hosts).unwrap(), [&["replica.holdfast.example"][..], &hosts].concat());

        assert!(matches!(issue(Role::Replica, "c", &["a b"]), Err(PkiError::Host(_))));
        assert!(matches!(issue(Role::Operator, "p", &["a.internal"]), Err(PkiError::NoServer)));
        assert!(!dir.path().join("replica-c.key").exists() && !dir.path().join("operator-p.key").exists());
    }

    #[test]
    fn a_leaf_does_not_outlive_its_authority() {
        let dir = tempfile::tempdir().unwrap();
        let ca = init(dir.path(), "d").unwrap();
        let issued = issue(dir.path(), Role::Replica, "a", dir.path(), days(100_000)).unwrap();
        assert_eq!(show(&issued.certificate).unwrap().not_after, show(&ca.certificate).unwrap().not_after);
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let ca = init(dir.path(), "d").unwrap();
        let before = fs::read(&ca.key).unwrap();
        assert!(matches!(init(dir.path(), "d"), Err(PkiError::Exists(_))));
        assert_eq!(fs::read(&ca.key).unwrap(), before);

        let issued = issue(dir.path(), Role::Signer, "s", dir.path(), LEAF_LIFETIME).unwrap();
        let before = fs::read(&issued.key).unwrap();
        assert!(matches!(issue(dir.path(), Role::Signer, "s", dir.path(), LEAF_LIFETIME), Err(PkiError::Exists(_))));
        fs::remove_file(&issued.certificate).unwrap();
        assert!(matches!(issue(dir.path(), Role::Signer, "s", dir.path(), LEAF_LIFETIME), Err(PkiError::Exists(_))));
        assert_eq!(fs::read(&issued.key).unwrap(), before);

        let other = tempfile::tempdir().unwrap();
        init(other.path(), "d").unwrap();
        let mixed = issue(other.path(), Role::Signer, "t", dir.path(), LEAF_LIFETIME);
        assert!(matches!(mixed, Err(PkiError::OtherAuthority(_))));
        assert!(!dir.path().join("signer-t.key").exists());
    }

    #[test]
    fn bad_names_leave_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        assert!(matches!(init(&ca, "No Domain"), Err(PkiError::Identity(_))));
        assert!(!ca.exists());
        init(&ca, "d").unwrap();
        let out = dir.path().join("out");
        assert!(matches!(issue(&ca, Role::Replica, "../a", &out, LEAF_LIFETIME), Err(PkiError::Identity(_))));
        assert!(!out.exists());
    }

    #[test]
    fn an_authority_with_anothers_key_or_an_exposed_one_issues_nothing() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (ca, stranger) = (init(dir.path(), "d").unwrap(), init(other.path(), "d").unwrap());
        fs::copy(&stranger.key, &ca.key).unwrap();
        let mixed = issue(dir.path(), Role::Replica, "a", dir.path(), LEAF_LIFETIME);
        assert!(matches!(mixed, Err(PkiError::Unusable(_))), "{mixed:?}");

        fs::set_permissions(&stranger.key, fs::Permissions::from_mode(0o640)).unwrap();
        let exposed = issue(other.path(), Role::Replica, "a", other.path(), LEAF_LIFETIME).unwrap_err().to_string();
        assert!(exposed.contains("chmod 600"), "{exposed}");
    }

    #[test]
    fn a_leaf_is_no_authority() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), "d").unwrap();
        let issued = issue(dir.path(), Role::Operator, "o", dir.path(), LEAF_LIFETIME).unwrap();
        let fake = tempfile::tempdir().unwrap();
        fs::copy(&issued.certificate, fake.path().join(CA_CERTIFICATE)).unwrap();
        fs::copy(&issued.key, fake.path().join(CA_KEY)).unwrap();
        let issued = issue(fake.path(), Role::Operator, "p", fake.path(), LEAF_LIFETIME);
        assert!(matches!(issued, Err(PkiError::NotAnAuthority { .. })), "{issued:?}");
    }
}
