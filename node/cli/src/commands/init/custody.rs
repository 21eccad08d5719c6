//! Reads `[signer.custody]` with the signer's own parser, and says what each backend needs on a new machine.

use std::path::Path;

use holdfast_custody_config::{CustodyConfig, VaultCustody, VaultLogin};
use holdfast_input::config::Document;
use serde::Deserialize;
use toml::Value;

use super::{description::Description, parsers::without_line, settings::DATA_DIR};

impl Description {
    /// Describes each table that its signer would refuse. The first signer of a new node must also be able to create keys.
    pub fn custody_mistakes(&self, is_new: bool) -> Vec<String> {
        let mistake = |(index, host): (usize, &String)| {
            let why = match self.custody(host) {
                Ok(Some(custody)) if is_new && index == 0 => custody.check_for_making().err()?,
                parsed => parsed.err()?,
            };
            Some(format!("[signer.custody] of {host}: {why}. `holdfast-signer config` explains each key"))
        };
        self.signers.iter().enumerate().filter_map(mistake).collect()
    }

    /// Lists what the operator must do before `install.sh` can create the keys on the first signer.
    pub fn before_creating_keys(&self, host: &str) -> Vec<String> {
        match self.custody(host).ok().flatten() {
            None | Some(CustodyConfig::File(_)) => vec![],
            Some(CustodyConfig::Pkcs11(token)) => vec![
                format!(
                    "prepare the PKCS#11 token {}, with the PIN in {}: docs/how-to/custody/pkcs11.md",
                    token.token,
                    token.pin_file.display()
                ),
                "run `sudo ./install.sh --no-keys`, `holdfast-signer qualify`, and then `holdfast-signer init`. That makes a \
                 choice for life: a node key that is born in a token can never leave it, so no backup in shares has it, and \
                 the node cannot change its custody. With `--identity sealed`, the key derives from the seed instead: \
                 choose that if the token cannot be cloned"
                    .into(),
            ],
            Some(CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_)) => vec![
                aws_role(),
                "run `sudo ./install.sh --no-keys`, and then `holdfast-signer init` with credentials of InitRole"
                    .into(),
            ],
            Some(CustodyConfig::Vault(vault)) => vec![vault_login(&vault), vault_sealing(&vault)],
        }
    }

    /// Lists what the operator must do before `install.sh` can join a further signer to the `first`.
    pub fn before_joining(&self, host: &str, first: &str) -> Vec<String> {
        let sealed = match self.custody(first).ok().flatten() {
            Some(CustodyConfig::File(file)) => file.path.display().to_string(),
            _ => self.sealed_seed(first),
        };
        let copy_seed = format!("copy {sealed} from {first} into the folder");
        match self.custody(host).ok().flatten() {
            // `install.sh` puts a seed only into the data directory.
            Some(CustodyConfig::File(file)) if file.path != Path::new(&self.sealed_seed(host)) => {
                vec![format!("copy {sealed} from {first} to {}, for the user holdfast-signer", file.path.display())]
            }
            None | Some(CustodyConfig::File(_)) => vec![copy_seed],
            Some(CustodyConfig::Pkcs11(token)) => vec![
                format!(
                    "connect the PKCS#11 token of {first}, or a clone that has its keys, with the PIN in {}",
                    token.pin_file.display()
                ),
                copy_seed,
            ],
            Some(CustodyConfig::AwsKms(_)) => vec![aws_role(), copy_seed],
            Some(CustodyConfig::AwsSecretsManager(_)) => vec![aws_role()],
            Some(CustodyConfig::Vault(vault)) => vec![vault_login(&vault), copy_seed],
        }
    }

    /// Lists what the operator must do and know before `install.sh` moves the seed. `old` names the earlier settings.
    pub fn before_moving(&self, host: &str, old: &str) -> Vec<String> {
        let access = match self.custody(host).ok().flatten() {
            Some(CustodyConfig::Pkcs11(token)) => {
                format!("prepare the PKCS#11 token {}, with the PIN in {}", token.token, token.pin_file.display())
            }
            Some(CustodyConfig::Vault(vault)) => format!("{}; {}", vault_login(&vault), vault_sealing(&vault)),
            _ => "give the machine access to the new one".into(),
        };
        vec![
            format!(
                "the custody has changed, so the seed must move: {access}, and keep the old custody. A node key that was born \
                 in a PKCS#11 token cannot move"
            ),
            format!(
                "without install.sh, move it with `holdfast-signer rewrap --in-place --from {old}.toml --to signer.toml`"
            ),
            format!("once the seed has moved, delete signer.old-* from {host}'s folder"),
        ]
    }

    fn sealed_seed(&self, host: &str) -> String {
        let own = self.own(host, "signer");
        format!("{}/seed.sealed", own.get("data_dir").and_then(Value::as_str).unwrap_or(DATA_DIR))
    }

    /// Returns `None` if the description leaves the choice to `init`.
    fn custody(&self, host: &str) -> Result<Option<CustodyConfig>, String> {
        #[derive(Deserialize)]
        struct Signer {
            custody: Option<CustodyConfig>,
        }

        let text = self.own(host, "signer").to_string();
        let signer = Document::new(&text, &[]).and_then(|mut document| document.read::<Signer>());
        signer.map(|signer| signer.custody).map_err(|why| without_line(&why).to_owned())
    }
}

fn vault_login(VaultCustody { mount, key, login, .. }: &VaultCustody) -> String {
    let uses = match login {
        VaultLogin::AppRole { .. } => ", and give its secret id unlimited uses",
        VaultLogin::Token { .. } | VaultLogin::Certificate { .. } => "",
    };
    format!("in Vault, allow the login `update` on {mount}/decrypt/{key}{uses} (docs/how-to/custody/vault.md)")
}

fn vault_sealing(VaultCustody { mount, key, .. }: &VaultCustody) -> String {
    format!("create that key, and until it has sealed the seed, also allow `update` on {mount}/datakey/plaintext/{key}")
}

fn aws_role() -> String {
    "give the machine the role SignerRole: docs/how-to/custody/aws.md".into()
}
