//! The files and ports that a confined signer needs at start to reach AWS.

use std::{env, path::PathBuf};

use holdfast_custody_config::aws::AwsAccess;
use holdfast_signer_harden::Allowed;

/// HTTPS, and HTTP for the credentials of instances and containers, on link-local addresses.
const PORTS: [u16; 2] = [443, 80];

/// Environment variables with URLs, which may name other ports.
const URLS: [&str; 12] = [
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_KMS",
    "AWS_ENDPOINT_URL_SECRETS_MANAGER",
    "AWS_ENDPOINT_URL_STS",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "ALL_PROXY",
    "all_proxy",
];

/// Environment variables that name files. The file of a web identity token is replaced while the signer runs.
const FILES: [&str; 7] = [
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// Allows what the SDK's credentials chain needs, until the signer is sealed. Files, programs and ports that only a
/// profile names must be listed in `[confinement]`.
pub fn allow_start(allowed: &mut Allowed, access: &AwsAccess) {
    PORTS.into_iter().for_each(|port| allowed.connect_at_start(port));
    let urls = URLS.into_iter().filter_map(|name| env::var(name).ok()).chain(access.endpoint.clone());
    urls.filter_map(|url| port(&url)).for_each(|port| allowed.connect_at_start(port));
    for file in FILES.into_iter().filter_map(path_in) {
        allowed.read_replaceable(&file);
        // It may be a link to another folder.
        allowed.read.insert(file);
    }
    if let Some(home) = env::var_os("HOME") {
        // The two files may be links to another folder.
        allowed.read.extend([".aws", ".aws/config", ".aws/credentials"].map(|name| PathBuf::from(&home).join(name)));
    }
    // Fedora's certificates of public authorities.
    allowed.read.insert("/etc/pki".into());
}

/// The path in an environment variable. As for the SDK, `~` is the home directory.
pub fn path_in(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env::var_os(variable).filter(|value| !value.is_empty())?);
    match (path.strip_prefix("~"), env::var_os("HOME")) {
        (Ok(rest), Some(home)) => Some(PathBuf::from(home).join(rest)),
        _ => Some(path),
    }
}

/// The port, if the URL names one.
fn port(url: &str) -> Option<u16> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next()?;
    authority.rsplit_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_explicit_ports_count() {
        for (url, given) in [
            ("http://127.0.0.1:5000", Some(5000)),
            ("https://vpce-1.kms.eu-central-1.vpce.amazonaws.com", None),
            ("http://user:secret@proxy:3128/", Some(3128)),
            ("http://[fd00:ec2::254]", None),
            ("http://[::1]:1338/path:7", Some(1338)),
            ("proxy:8080", Some(8080)),
        ] {
            assert_eq!(port(url), given, "{url}");
        }
    }
}
