//! The folder `aws`, which `deploy/aws/upload.sh` uploads for the CloudFormation stack.

use holdfast_ops::token_files::{NODE_TOKEN, SIGNER_TOKEN};
use holdfast_proto::identity::Role;
use serde::Deserialize;
use serde_json::{Value, json};
use toml::toml;

use super::{Authority, Description, Failure, Files, Platform, credentials, first_problem, group_name, is_label};
use crate::commands::init::{disk::read, settings::merge};

/// `upload.sh` recognises a folder from `init` by this line.
const HEADER: &str = "# Written by `holdfast init`. Change its description rather than this file.";

/// The description's table `[aws]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stack {
    stack: String,
    region: String,
}

impl Stack {
    /// Returns Prometheus' `ec2_sd_configs` for the replicas or the fronts, whose instances have no names in DNS.
    pub fn discovery(&self, program: &str, port: u16) -> Value {
        let tag = format!("{}-{}", self.stack, if program == "node" { "replica" } else { program });
        let filters = json!([
            { "name": "tag:Name", "values": [tag] },
            { "name": "instance-state-name", "values": ["running"] },
        ]);
        json!([{ "region": self.region, "port": port, "filters": filters }])
    }
}

impl Platform for Stack {
    fn name(&self) -> &'static str {
        "aws"
    }

    /// `deploy/aws/boot/settings.sh` appends these keys, and TOML allows each only once.
    fn sets(&self, program: &str) -> Option<&'static [&'static str]> {
        match program {
            "signer" => Some(&["network", "data_dir", "listen", "health_listen", "custody", "guard", "bitcoind"]),
            "node" => {
                Some(&["network", "instance", "postgres", "signer", "bitcoind", "peers", "fronts", "api", "health"])
            }
            "front" => Some(&["instance", "replicas", "health"]),
            _ => None,
        }
    }

    fn host(&self, program: &str, index: usize) -> String {
        match program {
            "signer" => format!("signer-{}.{}.holdfast.internal", index + 1, self.stack),
            _ => format!("replicas.{}.holdfast.internal", self.stack),
        }
    }

    fn check(&self, description: &Description) -> Result<(), String> {
        first_problem(&[
            (
                !is_label(&self.stack) || !is_label(&self.region),
                "`stack` and `region` become parts of host names: use lower-case letters, digits and hyphens",
            ),
            (description.signers.len() != 2, "there are two signers: write `signers = [\"signer-1\", \"signer-2\"]`"),
            (description.guard.is_some(), "the guard is in RDS: remove [guard]"),
            (
                description.machine.values().any(|tables| tables.contains_key("signer")),
                "both signers get the same settings: move theirs from [machine] to [signer]",
            ),
        ])?;
        for (program, keys) in description.tables() {
            if let Some(key) = self.sets(program).unwrap_or_default().iter().find(|key| keys.contains_key(**key)) {
                return Err(format!("the stack sets {program}.{key} from its parameters: remove it here"));
            }
        }
        Ok(())
    }

    fn files(&self, description: &Description, authority: &Authority<'_>) -> Result<Files, Failure> {
        let mut files: Files = vec![("aws/ca.pem".into(), authority.trusted()?.into())];
        // The files keep their names when a certificate gets another, so that the folder never has two for one role.
        let mut identities = vec![
            ("replica-aws", Role::Replica, group_name(&description.replicas)),
            ("front-aws", Role::Front, group_name(&description.fronts)),
        ];
        for (file, name) in ["signer-1", "signer-2"].into_iter().zip(&description.signers) {
            identities.push((file, Role::Signer, name.as_str()));
        }
        for (file, role, name) in identities {
            let [certificate, key] = credentials(authority, role, name)?;
            files.extend([(format!("aws/{file}.pem"), certificate), (format!("aws/{file}.key"), key)]);
        }
        for token in [NODE_TOKEN, SIGNER_TOKEN] {
            files.push((format!("aws/{token}"), read(&authority.secret(token)?)?));
        }

        let mut signer = description.hosted_settings(self, "signer");
        if !description.has_key("signer", "health_names") {
            signer.insert("health_names".into(), vec![self.host("signer", 0), self.host("signer", 1)].into());
        }
        let mut node = toml! {
            [doctor.acknowledged]
            standby-fronts = "a load balancer sends the fronts to the leader"
        };
        merge(&mut node, &description.hosted_settings(self, "node"));
        let front = description.hosted_settings(self, "front");
        for (program, settings) in [("signer", signer), ("node", node), ("front", front)] {
            files.push((format!("aws/{program}.toml"), format!("{HEADER}\n\n{settings}").into()));
        }
        Ok(files)
    }

    fn advice(&self, description: &Description, folder: &str) -> String {
        format!(
            "before the steps above, upload {folder}, and deploy the stack {} with Network={}: docs/how-to/aws.md",
            self.stack, description.network
        )
    }
}
