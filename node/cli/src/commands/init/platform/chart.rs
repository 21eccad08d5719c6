//! The folder `kubernetes`: values for the Helm chart, and a subfolder with the files of each Secret.

use holdfast_ops::token_files::NODE_TOKEN;
use holdfast_proto::identity::Role;
use serde::Deserialize;
use serde_json::json;
use toml::Table;

use super::{Authority, Description, Failure, Files, Platform, credentials, first_problem, group_name, is_label};
use crate::commands::init::{description::GATEWAY, disk::read, settings::visit_files};

/// The description's table `[kubernetes]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chart {
    release: String,
    namespace: String,
}

impl Chart {
    /// Adds the files of the Secret that the pods find in `/run/gateway`, and returns the settings that name them.
    fn gateway(
        &self,
        description: &Description,
        authority: &Authority<'_>,
        files: &mut Files,
    ) -> Result<Table, Failure> {
        for file in authority.gateway_files()? {
            let name = file.file_name().unwrap_or_default().display();
            files.push((format!("kubernetes/gateway-files/{name}"), read(&file)?));
        }
        let mut settings = description.hosted_settings(self, "gateway");
        visit_files(&mut settings, &mut |key, path| {
            if !description.machine_files.contains(path) {
                let name = key.trim_end_matches("_file").replace('/', "-");
                files.push((format!("kubernetes/gateway-files/{name}"), read(&description.directory.join(&*path))?));
                *path = format!("/run/gateway/{name}");
            }
            Ok::<_, Failure>(())
        })?;
        // The keys do not exist yet, so the operator adds this file to the Secret.
        settings.entry("pins").or_insert("/run/gateway/pins.toml".into());
        Ok(settings)
    }
}

impl Platform for Chart {
    fn name(&self) -> &'static str {
        "kubernetes"
    }

    /// The chart sets single keys through the environment, so a description may add others to these tables.
    fn sets(&self, program: &str) -> Option<&'static [&'static str]> {
        match program {
            "node" => Some(&["network", "instance", "signer", "fronts", "api", "health"]),
            "front" => Some(&["instance", "replicas", "health"]),
            "gateway" => Some(&["replicas", "api", "health", "pins"]),
            _ => None,
        }
    }

    fn host(&self, program: &str, _: usize) -> String {
        let service = if program == "gateway" { "gateways" } else { "replicas" };
        format!("{}-{service}.{}.svc", self.release, self.namespace)
    }

    fn check(&self, description: &Description) -> Result<(), String> {
        let Description { gateways, monitor, .. } = description;
        first_problem(&[
            (
                !is_label(&self.release) || !is_label(&self.namespace),
                "`release` and `namespace` become parts of host names: use lower-case letters, digits and hyphens",
            ),
            (
                !gateways.is_group() && !gateways.names().is_empty(),
                "the gateways are pods: write `gateways = \"gateways\"`",
            ),
            (monitor.is_some(), "a monitor cannot reach the pods: remove `monitor`, and use the cluster's Prometheus"),
            (
                description.has_key("node", "postgres") || description.has_key("node", "bitcoind"),
                "your values name the replicas' Postgres and bitcoind: remove [node.postgres] and [[node.bitcoind]]",
            ),
        ])
    }

    fn files(&self, description: &Description, authority: &Authority<'_>) -> Result<Files, Failure> {
        let trusted = authority.trusted()?;
        let mut files: Files = vec![("kubernetes/authority/ca.crt".into(), trusted.clone().into())];
        files.push((format!("kubernetes/health/{NODE_TOKEN}"), read(&authority.secret(NODE_TOKEN)?)?));
        let mut identities = vec![
            ("replica", Role::Replica, group_name(&description.replicas)),
            ("front", Role::Front, group_name(&description.fronts)),
        ];
        let mut values = json!({
            "network": description.network,
            "signers": description.signer_endpoints(),
            "tls": { "certManager": { "domain": description.domain } },
            "replicas": { "config": description.hosted_settings(self, "node").to_string() },
            "fronts": { "config": description.hosted_settings(self, "front").to_string() },
            "gateways": { "enabled": description.gateways.is_group() },
        });
        if description.gateways.is_group() {
            identities.push(("gateway", Role::Operator, GATEWAY));
            values["gateways"]["config"] = self.gateway(description, authority, &mut files)?.to_string().into();
        }
        for (secret, role, name) in identities {
            let [certificate, key] = credentials(authority, role, name)?;
            for (file, content) in [("tls.crt", certificate), ("tls.key", key), ("ca.crt", trusted.clone().into())] {
                files.push((format!("kubernetes/{secret}-tls/{file}"), content));
            }
        }
        files.push(("kubernetes/values.json".into(), format!("{values:#}\n").into()));
        Ok(files)
    }

    fn advice(&self, _: &Description, folder: &str) -> String {
        format!(
            "once the signers run, install the chart as {} with {folder}/values.json: docs/how-to/kubernetes.md",
            self.release
        )
    }
}
