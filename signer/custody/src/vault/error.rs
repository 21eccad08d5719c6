//! Turns Vault's answers into errors that say what to do. Vault has no error codes, so its texts tell refusals apart.
//!
//! The text of an unavailable server continues the sentence "Vault at ADDRESS".

use holdfast_custody_config::{VaultCustody, VaultLogin};
use holdfast_input::value::printable;
use holdfast_signer_keys::error::CustodyError;
use hyper::StatusCode;

use super::session::Answer;

/// The error of a failed login.
pub fn of_login(login: &VaultLogin, answer: &Answer) -> CustodyError {
    let error = classify(answer, |said| match (login, answer.status) {
        (VaultLogin::AppRole { .. }, StatusCode::BAD_REQUEST) if said.contains("CIDR") => {
            "Vault refuses the login from this address: add the address that Vault sees to the role's \
             secret_id_bound_cidrs, or create a secret id whose cidr_list has it"
                .into()
        }
        (VaultLogin::AppRole { secret_id_file, .. }, StatusCode::BAD_REQUEST) => format!(
            "Vault refuses the secret id in {}: it is spent, expired or revoked, or `role_id` is wrong. Create one with \
             unlimited uses, and save it without quotes",
            secret_id_file.display()
        ),
        (
            VaultLogin::Certificate { certificate_file, .. },
            StatusCode::BAD_REQUEST | StatusCode::INTERNAL_SERVER_ERROR,
        ) => format!(
            "Vault refuses the certificate {}: check its expiry and its role, and that no proxy ends TLS before Vault",
            certificate_file.display()
        ),
        (VaultLogin::AppRole { .. }, _) => "Vault denies the login: check `login.mount` and `namespace`, and whether \
             failed logins have locked the role (vault read sys/locked-users)"
            .into(),
        _ => "Vault denies the login: check `login.mount` and `namespace`, and the role's token_bound_cidrs".into(),
    });
    // A lock ends by itself, and further logins do not prolong it.
    let may_be_locked = matches!(login, VaultLogin::AppRole { .. }) && answer.status == StatusCode::FORBIDDEN;
    if may_be_locked { for_now(error) } else { error }
}

/// The error of a failed request to `path` of the Transit engine.
pub fn of_transit(config: &VaultCustody, path: &str, answer: &Answer) -> CustodyError {
    let VaultCustody { mount, key, .. } = config;
    let error = classify(answer, |said| match answer.status {
        StatusCode::FORBIDDEN => {
            let ended = match &config.login {
                VaultLogin::Token { token_file } => format!(
                    "the token in {} has expired or is revoked: replace it, or wait for Vault Agent",
                    token_file.display()
                ),
                _ => "the token of the login has ended too early: raise the role's token_ttl and token_num_uses".into(),
            };
            if said.contains("invalid token") {
                return ended;
            }
            // OpenBao has this one answer for all three causes, and Vault for the first two.
            format!(
                "Vault's policy does not allow this: give the login \"update\" on {path}. If it has that, either the \
                 role's token_bound_cidrs lack the address that Vault sees, or {ended}"
            )
        }
        StatusCode::NOT_FOUND => format!("Vault has no Transit engine at {mount}: check `mount` and `namespace`"),
        _ if said.contains("too old") => format!(
            "the version of key {key} that sealed the seed is retired or trimmed: lower the key's \
             min_decryption_version. If Vault refuses that, run `holdfast-signer recover` with the seed's shares"
        ),
        _ if said.contains("key not found") => format!(
            "Vault has no key {key} at {mount}: create it for a new node. If it was deleted, restore Vault, or run \
             `holdfast-signer recover` with a new key and the seed's shares"
        ),
        _ if said.contains("authentication failed") || said.contains("invalid ciphertext") => format!(
            "key {key} did not seal this seed: check that this is the right Vault, and that nobody has replaced the key \
             or changed the file"
        ),
        _ => format!("Vault refuses {path}: the key must be for encryption, such as aes256-gcm96, and not derived"),
    });
    // After a boot or an outage, Vault Agent may need minutes to replace an expired token. Tokens have no lockout.
    let may_be_replaced = matches!(config.login, VaultLogin::Token { .. }) && answer.status == StatusCode::FORBIDDEN;
    if may_be_replaced { for_now(error) } else { error }
}

/// Turns a refusal into an error after which the signer is started again.
fn for_now(error: CustodyError) -> CustodyError {
    match error {
        CustodyError::Wrong(why) => CustodyError::Unavailable(format!("refuses for now: {why}")),
        other => other,
    }
}

/// Tells an answer that may pass from a refusal. `advise` explains a refusal, and gets Vault's own words.
fn classify(answer: &Answer, advise: impl FnOnce(&str) -> String) -> CustodyError {
    let errors = answer.body["errors"].as_array().into_iter().flatten().filter_map(|error| error.as_str());
    let said = errors.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    let status = answer.status.as_u16();
    let quoted = format!("{status} {}", printable(&said));
    let quoted = quoted.trim_end();
    let refusal = || CustodyError::Wrong(format!("{} ({quoted})", advise(&said)));
    CustodyError::Unavailable(match status {
        503 if said.contains("sealed") => "is sealed: unseal it".into(),
        300..400 => "is a standby that does not forward: list the active server in `addresses` too".into(),
        // Vault reports an expired or unfit certificate as a fault of its own.
        500 if said.contains("failed to verify client's certificate") => return refusal(),
        // A timeout, a server that lags, a quota, and the standbys of replication.
        408 | 412 | 429 | 472 | 473 | 500.. => format!("cannot serve now ({quoted})"),
        _ => return refusal(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_a_refusal_stops_the_restarts() {
        let may_pass = |status: u16| {
            let answer = Answer { status: status.try_into().unwrap(), body: Value::Null };
            matches!(classify(&answer, |_| String::new()), CustodyError::Unavailable(_))
        };
        assert!([307, 408, 412, 429, 473, 500, 502, 503].into_iter().all(may_pass));
        assert!(![400, 401, 403, 404].into_iter().any(may_pass));
    }

    fn config(login: &str) -> VaultCustody {
        toml::from_str(&format!("addresses = ['https://one']\nkey = 'k'\nlogin = {{ {login} }}")).unwrap()
    }

    fn answer(status: StatusCode, said: &str) -> Answer {
        Answer { status, body: json!({ "errors": [said] }) }
    }

    const APPROLE: &str = "method = 'approle', role_id = 'r', secret_id_file = 's'";

    #[test]
    fn a_denied_token_file_and_a_locked_role_are_tried_again() {
        let from_file = config("method = 'token', token_file = 't'");
        for said in ["permission denied", "permission denied, invalid token"] {
            let denied = answer(StatusCode::FORBIDDEN, said);
            let error = of_transit(&from_file, "transit/decrypt/k", &denied);
            assert!(matches!(&error, CustodyError::Unavailable(why) if why.contains("has expired")), "{error}");
            assert!(matches!(of_transit(&config(APPROLE), "transit/decrypt/k", &denied), CustodyError::Wrong(_)));
            assert!(matches!(of_login(&config(APPROLE).login, &denied), CustodyError::Unavailable(_)));
        }
        let no_engine = answer(StatusCode::NOT_FOUND, "no handler for route");
        assert!(matches!(of_transit(&from_file, "transit/decrypt/k", &no_engine), CustodyError::Wrong(_)));
    }
}
