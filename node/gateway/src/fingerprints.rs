//! The settings that must be the same on every gateway, which each reports to the leader for the doctor.
//!
//! The leader must learn nothing about the key for tokens, or about a webhook's secret and URL. So they enter only as MACs.

use aws_lc_rs::hmac;
use holdfast_input::config::Fingerprints;

use crate::{config::GatewayConfig, serve::certificate::Certificate, token::TokenKey, webhook::Webhook};

/// The settings that cannot change while the gateway runs.
pub fn at_start(config: &GatewayConfig, key: &TokenKey, webhooks: &[Webhook]) -> Fingerprints {
    let mut all = Fingerprints::default();
    all.add("pins", config.pins.is_some());
    all.add("receipts", config.receipts);
    all.add("deposit_confirmations", config.deposit_confirmations);
    all.add("api.token_key", hex::encode(hmac::sign(&key.derive("holdfast fingerprint"), &[])));
    all.add_set("webhooks", webhooks.iter().map(Webhook::fingerprint));
    all
}

/// Adds the certificate that clients get now.
pub fn current(at_start: &Fingerprints, certificate: &Certificate) -> Fingerprints {
    let mut all = at_start.clone();
    all.add_set("api.certificate", certificate.own().map(hex::encode));
    all
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::Path};

    use holdfast_input::config::{self, Config, documented_as_same};

    use super::*;
    use crate::config::COMMENTED_DEFAULT;

    /// Two of each file that a gateway reads.
    fn write_files(folder: &Path) {
        for (set, digit) in [("a", "1"), ("b", "2")] {
            let issued = rcgen::generate_simple_self_signed(["gateway.example".to_owned()]).unwrap();
            for (name, content) in [
                ("cert", issued.cert.pem()),
                ("key", issued.signing_key.serialize_pem()),
                ("token", digit.repeat(64)),
                ("secret", format!("whsec_{}", digit.repeat(32))),
            ] {
                let file = folder.join(format!("{set}.{name}"));
                fs::write(&file, content).unwrap();
                fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            }
        }
    }

    fn with(folder: &Path, changes: &[(&str, &str)]) -> Fingerprints {
        let mut keys = std::collections::BTreeMap::from([
            ("api.certificate", "a.cert"),
            ("api.key", "a.key"),
            ("api.token_key", "a.token"),
            ("webhooks.shop.url", "http://shop.example/a"),
            ("webhooks.shop.secret_file", "a.secret"),
            ("webhooks.shop.topics", "payment,deposit"),
        ]);
        keys.extend(changes.iter().copied());
        let variable = |(key, value): (&str, &str)| {
            let name = format!("HOLDFAST_GATEWAY__{}", key.replace('.', "__").to_uppercase());
            let is_file = value.starts_with("a.") || value.starts_with("b.");
            let value = if is_file { folder.join(value).display().to_string() } else { value.to_owned() };
            GatewayConfig::variable(&name, &value).unwrap()
        };
        let variables: Vec<_> = keys.into_iter().map(variable).collect();
        let config: GatewayConfig = config::parse(COMMENTED_DEFAULT, folder, &variables).unwrap();
        let webhooks = config.webhooks.iter().map(|(name, webhook)| Webhook::new(name, webhook).unwrap());
        let key = TokenKey::load(&config.api.token_key).unwrap();
        current(&at_start(&config, &key, &Vec::from_iter(webhooks)), &Certificate::load(&config.api).unwrap())
    }

    #[test]
    fn exactly_the_settings_that_are_documented_as_the_same_are_compared() {
        let folder = tempfile::tempdir().unwrap();
        write_files(folder.path());
        let pins = ("pins", "pins.toml");
        let changes: [(&[_], &[_]); 10] = [
            (&[], &[("api.certificate", "b.cert"), ("api.key", "b.key")]),
            (&[], &[("api.token_key", "b.token")]),
            (&[pins], &[("deposit_confirmations", "6"), pins]),
            (&[], &[pins]),
            (&[pins], &[("receipts", "true"), pins]),
            (&[], &[("webhooks.shop.ca_file", "a.cert")]),
            (&[], &[("webhooks.shop.scope", "shop")]),
            (&[], &[("webhooks.shop.secret_file", "b.secret")]),
            (&[], &[("webhooks.shop.topics", "payment")]),
            (&[], &[("webhooks.shop.url", "http://shop.example/b")]),
        ];
        for (one, other) in changes {
            let before = with(folder.path(), one);
            let differences = before.differences(&with(folder.path(), other));
            assert!(matches!(differences[..], [name] if other[0].0.starts_with(name)), "{other:?}: {differences:?}");
        }
        let documented = Vec::from_iter(documented_as_same(COMMENTED_DEFAULT).into_keys());
        assert_eq!(documented, changes.map(|(_, other)| other[0].0));
        let reordered = with(folder.path(), &[("webhooks.shop.topics", "deposit,payment")]);
        assert_eq!(reordered, with(folder.path(), &[]));
    }
}
