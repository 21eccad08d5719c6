//! The seed as a secret of AWS Secrets Manager, read once at start.
//!
//! The data directory records which version of the secret is in use. Another version is accepted, and recorded, only if
//! it has the same node's keys. A seed cannot be rotated, because a new seed means a new node.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use aws_sdk_secretsmanager::{
    error::ProvideErrorMetadata, operation::describe_secret::DescribeSecretOutput, primitives::Blob,
};
use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_custody_config::aws::{AccountId, AwsSecretsManagerCustody, KeyArn, KeyName, SecretName};
use holdfast_signer_keys::{Seed, error::CustodyError, random};
use tracing::{info, instrument::WithSubscriber, subscriber::NoSubscriber};
use zeroize::Zeroizing;

use super::{
    error,
    pinned::PinnedVersion,
    session::{self, Session},
    value::Value,
};
use crate::seed_only::SeedOnly;

const NAME: &str = "aws-secretsmanager";
const SERVICE: &str = "AWS Secrets Manager";
/// Shown beside the secret in the AWS console.
const DESCRIPTION: &str =
    "Seed of a Holdfast Lightning signer. If you rotate or delete it, you lose channels and funds.";

/// Between two calls for a secret that AWS does not show yet.
const PAUSE: Duration = Duration::from_millis(250);

/// How to treat a secret that is not found. Secrets Manager is eventually consistent, so a new one may take a while.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    Reported,
    /// Until the session's deadline.
    Awaited,
}

impl Missing {
    async fn call<T, E: ProvideErrorMetadata, F: Future<Output = Result<T, E>>>(
        self,
        send: impl Fn() -> F,
    ) -> Result<T, E> {
        loop {
            match send().await {
                Err(e) if self == Self::Awaited && is_not_found(&e) => tokio::time::sleep(PAUSE).await,
                answer => return answer,
            }
        }
    }
}

/// Reads the secret, and checks that it has the keys of `node_id`.
pub fn open(
    config: &AwsSecretsManagerCustody,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
    missing: Missing,
) -> Result<SeedOnly, CustodyError> {
    let pinned = PinnedVersion::read(data_dir, network, node_id)?;
    let secret = session::run(SERVICE, &config.access(), config.secret.as_str(), async |session| {
        read(session, &config.secret, None, missing).await
    })?;
    let backend = secret.backend_of(network, node_id).map_err(|why| refused(&secret.pin, pinned.as_ref(), &why))?;
    if pinned.as_ref() != Some(&secret.pin) {
        secret.pin.write(data_dir, network, node_id)?;
        let PinnedVersion { secret_arn, version_id } = &secret.pin;
        let before = pinned.as_ref().map(|pin| pin.version_id.as_str());
        info!(secret_arn, version_id, before, "pinned this version of the secret");
    }
    Ok(backend)
}

/// Writes a fresh seed to a secret that does not exist or is empty. Refuses any other.
pub fn init(config: &AwsSecretsManagerCustody, network: Network, data_dir: &Path) -> Result<SeedOnly, CustodyError> {
    place(config, network, data_dir, random()?, Found::Refused)
}

/// Like [`init`], for an existing seed. Accepts a secret that already holds this seed.
pub fn import(
    config: &AwsSecretsManagerCustody,
    network: Network,
    data_dir: &Path,
    seed: Seed,
) -> Result<SeedOnly, CustodyError> {
    place(config, network, data_dir, seed, Found::Compared)
}

/// Checks as much as possible without writing, because a secret takes only one seed. Returns what it has found.
pub fn inspect(config: &AwsSecretsManagerCustody) -> Result<String, CustodyError> {
    let account = config.account().map_err(CustodyError::Wrong)?;
    session::run(SERVICE, &config.access(), config.secret.as_str(), async |session| {
        let (client, name) = (session.secrets_manager(), config.secret.as_str());
        let state = match describe(session, &config.secret, &account).await? {
            Some(described) if has_value(&described) => {
                return Ok(format!("{name} already holds a value, so only `import` accepts it; not tried: reading it"));
            }
            Some(_) => "is empty; not tried: writing it",
            None => "does not exist; not tried: creating and writing it, its account",
        };
        match client.get_secret_value().secret_id(name).send().await {
            Err(e) if !is_not_found(&e) => Err(error::secrets_manager("GetSecretValue", name, e)),
            _ => Ok(format!("{name} {state}, and its KMS key")),
        }
    })
}

/// Whether Secrets Manager may need `key` to decrypt the secret. If it names an alias, that may stand for any key.
pub fn may_be_encrypted_by(config: &AwsSecretsManagerCustody, key: &KeyArn) -> Result<bool, CustodyError> {
    let name = config.secret.as_str();
    let described = session::run(SERVICE, &config.access(), name, async |session| {
        let request = session.secrets_manager().describe_secret().secret_id(name);
        request.send().await.map_err(|e| error::secrets_manager("DescribeSecret", name, e))
    })?;
    let named = described.kms_key_id.map(KeyName::try_from).transpose().map_err(CustodyError::Wrong)?;
    Ok(named.is_some_and(|named| named.for_seed_of(key).is_some()))
}

/// How to treat a secret that already has a value. It is never overwritten.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Refused,
    Compared,
}

fn place(
    config: &AwsSecretsManagerCustody,
    network: Network,
    data_dir: &Path,
    seed: Seed,
    found: Found,
) -> Result<SeedOnly, CustodyError> {
    let account = config.account().map_err(CustodyError::Wrong)?;
    let backend = SeedOnly::new(NAME, &seed)?;
    let node_id = backend.node_id();
    // The same node may move to another secret, but the pin of another node stays.
    PinnedVersion::read(data_dir, network, &node_id)?;
    let document = Value::document(network, &node_id, &seed);
    let is_written = AtomicBool::new(false);
    let secret = session::run(SERVICE, &config.access(), config.secret.as_str(), async |session| {
        let written = write(session, config, &account, &document, found).await?;
        is_written.store(written.is_some(), Ordering::Relaxed);
        read(session, &config.secret, written.as_deref(), Missing::Awaited).await
    })
    .map_err(|error| if is_written.into_inner() { not_read_back(error, found) } else { error })?;
    secret.backend_of(network, &node_id).map_err(|why| refused(&secret.pin, None, &why))?;
    secret.pin.write(data_dir, network, &node_id)?;
    Ok(backend)
}

/// One version of the secret.
struct SecretVersion {
    pin: PinnedVersion,
    value: Result<Value, String>,
}

impl SecretVersion {
    /// The keys of `node_id`, or why this version does not have them.
    fn backend_of(&self, network: Network, node_id: &PublicKey) -> Result<SeedOnly, CustodyError> {
        let wrong = |why: String| Err(CustodyError::Wrong(why));
        let value = match &self.value {
            Ok(value) => value,
            Err(why) => return wrong(why.clone()),
        };
        if let Some(other) = value.network.filter(|other| *other != network) {
            return wrong(format!("is for network {other}, not {network}"));
        }
        if let Some(other) = value.node_id.filter(|other| other != node_id) {
            return wrong(format!("belongs to node {other}, not {node_id}"));
        }
        let backend = SeedOnly::new(NAME, &value.seed)?;
        match backend.node_id() == *node_id {
            true => Ok(backend),
            false => wrong(format!("gives node id {}, not {node_id}", backend.node_id())),
        }
    }
}

/// Reads the version with the id `version`, or the current one.
async fn read(
    session: &Session,
    secret: &SecretName,
    version: Option<&str>,
    missing: Missing,
) -> Result<SecretVersion, CustodyError> {
    let request = session.secrets_manager().get_secret_value().secret_id(secret.as_str());
    let request = request.set_version_id(version.map(str::to_owned));
    let mut got = missing
        .call(|| request.clone().send())
        .await
        .map_err(|e| error::secrets_manager("GetSecretValue", secret.as_str(), e))?;
    // Moved out of the SDK's answer, so that its copy is overwritten.
    let text = got.secret_string.take().map(Zeroizing::new);
    let bytes = got.secret_binary.take().map(|blob| Zeroizing::new(Blob::into_inner(blob)));
    let answer = |what: &str| error::incomplete(secret.as_str(), what);
    let secret_arn = got.arn.take().ok_or_else(|| answer("its ARN"))?;
    let version_id = got.version_id.take().ok_or_else(|| answer("its version"))?;
    let value = match (text, bytes) {
        (Some(text), _) => Value::from_text(&text),
        (None, Some(bytes)) => Value::from_bytes(&bytes),
        (None, None) => return Err(answer("a value")),
    };
    Ok(SecretVersion { pin: PinnedVersion { secret_arn, version_id }, value })
}

/// Writes the first value of the secret and returns its version id, or None if the secret already has a value to
/// compare.
///
/// The signer sends the seed only after AWS has confirmed that the secret belongs to `account`. That is why it creates
/// a new secret empty.
async fn write(
    session: &Session,
    config: &AwsSecretsManagerCustody,
    account: &AccountId,
    document: &str,
    found: Found,
) -> Result<Option<String>, CustodyError> {
    let (client, name) = (session.secrets_manager(), config.secret.as_str());
    let Some(described) = describe(session, &config.secret, account).await? else {
        let request = client.create_secret().name(name).description(DESCRIPTION);
        let request = request.set_kms_key_id(config.kms_key.as_ref().map(|key| key.as_str().to_owned()));
        let made = request.send().await.map_err(|e| error::secrets_manager("CreateSecret", name, e))?;
        return put(session, name, account, made.arn, document).await.map(Some);
    };
    // The account's administrator may have created an empty secret for us.
    match (has_value(&described), found) {
        (true, Found::Compared) => Ok(None),
        (true, Found::Refused) => {
            Err(CustodyError::Wrong(format!("secret {name} already holds a value; init never replaces one")))
        }
        (false, _) => put(session, name, account, described.arn, document).await.map(Some),
    }
}

/// `None` if the secret does not exist, and has a name under which the signer can create it.
async fn describe(
    session: &Session,
    secret: &SecretName,
    account: &AccountId,
) -> Result<Option<DescribeSecretOutput>, CustodyError> {
    let name = secret.as_str();
    let described = match session.secrets_manager().describe_secret().secret_id(name).send().await {
        Ok(described) => described,
        Err(e) if is_not_found(&e) && secret.region().is_none() => return Ok(None),
        Err(e) => return Err(error::secrets_manager("DescribeSecret", name, e)),
    };
    account
        .check(described.arn.as_deref().ok_or_else(|| error::incomplete(name, "its ARN"))?)
        .map_err(CustodyError::Wrong)?;
    if described.deleted_date.is_some() {
        return Err(CustodyError::Unavailable(format!(
            "secret {name} is marked for deletion: restore it (aws secretsmanager restore-secret --secret-id {name}), \
             or choose another name"
        )));
    }
    Ok(Some(described))
}

fn has_value(secret: &DescribeSecretOutput) -> bool {
    secret.version_ids_to_stages.as_ref().is_some_and(|versions| !versions.is_empty())
}

/// Writes `document` to the secret `arn`, if that belongs to `account`.
async fn put(
    session: &Session,
    name: &str,
    account: &AccountId,
    arn: Option<String>,
    document: &str,
) -> Result<String, CustodyError> {
    let arn = arn.ok_or_else(|| error::incomplete(name, "its ARN"))?;
    account.check(&arn).map_err(CustodyError::Wrong)?;
    let request = session.secrets_manager().put_secret_value().secret_id(arn).secret_string(document);
    // The SDK's own traces contain the bodies of requests.
    let put = Missing::Awaited.call(|| request.clone().send()).with_subscriber(NoSubscriber::new()).await;
    let put = put.map_err(|e| error::secrets_manager("PutSecretValue", name, e))?;
    put.version_id
        .ok_or_else(|| CustodyError::Wrong(format!("secret {name} was written, but the answer lacks its version")))
}

fn refused(read: &PinnedVersion, pinned: Option<&PinnedVersion>, why: &CustodyError) -> CustodyError {
    let CustodyError::Wrong(why) = why else { return why.clone() };
    let PinnedVersion { secret_arn, version_id } = read;
    let back = match pinned {
        Some(pin) if pin.secret_arn == *secret_arn && pin.version_id != *version_id => format!(
            "; version {pinned} is the one in use: make it current again (aws secretsmanager \
             update-secret-version-stage --secret-id {secret_arn} --version-stage AWSCURRENT \
             --move-to-version-id {pinned} --remove-from-version-id {version_id})",
            pinned = pin.version_id
        ),
        Some(pin) if pin.secret_arn != *secret_arn => format!("; the secret in use was {}", pin.secret_arn),
        _ => String::new(),
    };
    CustodyError::Wrong(format!("secret {secret_arn}, version {version_id}: {why}{back}"))
}

fn is_not_found(error: &impl ProvideErrorMetadata) -> bool {
    error.code() == Some("ResourceNotFoundException")
}

fn not_read_back(error: CustodyError, found: Found) -> CustodyError {
    let next = match found {
        Found::Compared => "run this command again",
        Found::Refused => "start over with another secret, because no node uses this seed",
    };
    let and =
        &format!("; the secret was written and could not be read back: fix that or raise timeout_ms, then {next}");
    match error {
        CustodyError::Unavailable(why) => CustodyError::Unavailable(why + and),
        CustodyError::Wrong(why) => CustodyError::Wrong(why + and),
    }
}
