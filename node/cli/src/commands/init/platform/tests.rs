//! What the descriptions on the platforms' pages give. `make aws-test` and `make helm-test` run the result.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands::init::tests::{init, read, settings};

const AWS: &str = include_str!("../../../../../../deploy/aws/machines.toml");
const KUBERNETES: &str = include_str!("../../../../../../deploy/helm/examples/machines.toml");

fn written(description: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("shop.secret"), "whsec_c2hvcA==").unwrap();
    init(&folder, description).unwrap();
    folder
}

/// Returns the settings of a program on a plain machine, without its addresses and paths.
fn on_a_machine(more: &str, program: &str) -> Value {
    let folder = written(&format!(
        "network = 'signet'\noperators = ['alice', 'bob']\nsigners = ['localhost']\n\
         replicas = ['localhost']\nnode.bitcoind = {{ url = 'a:1', cookie_file = '/cookie' }}\n{more}"
    ));
    let places = "network data_dir listen health_listen custody bitcoind tls postgres signer api health";
    without(settings(&folder, &format!("localhost/{program}.toml")), places)
}

fn without(mut settings: Value, keys: &str) -> Value {
    settings.as_object_mut().unwrap().retain(|key, _| !keys.split(' ').any(|other| other == key));
    settings
}

#[test]
fn the_stack_gets_the_protections_of_a_machine_and_no_address() {
    let folder = written(AWS);
    let [signer, node] = ["signer", "node"].map(|program| settings(&folder, &format!("aws/{program}.toml")));
    assert_eq!(signer["approvers"], json!(["alice", "bob"]));
    assert_eq!(node["operators"]["roles"]["monitor"], "read");
    assert!(node["doctor"]["acknowledged"]["standby-fronts"].is_string());
    assert_eq!(without(signer, "health_names"), on_a_machine("monitor = 'localhost'", "signer"));
    assert_eq!(
        without(node, "alias doctor channels"),
        without(on_a_machine("monitor = 'localhost'", "node"), "channels")
    );

    let operator = settings(&folder, "operator-alice/cli.toml");
    assert_eq!(operator["pins"], "cli/pins");
    assert_eq!(operator["endpoints"], json!(["replicas.holdfast.holdfast.internal:9736"]));
    assert_eq!(operator["signers"][1], "signer-2.holdfast.holdfast.internal:9911");
    let monitor: Value = serde_json::from_str(&read(&folder, "monitor.internal/monitor/prometheus.yml")).unwrap();
    let jobs = &monitor["scrape_configs"];
    assert_eq!(jobs[0]["ec2_sd_configs"][0]["filters"][0]["values"], json!(["holdfast-replica"]));
    assert_eq!(jobs[1]["static_configs"][0]["targets"][0], "signer-1.holdfast.holdfast.internal:9912");
    for token in ["node-health.token", "signer-health.token"] {
        assert_eq!(read(&folder, &format!("aws/{token}")), read(&folder, &format!("monitor.internal/monitor/{token}")));
    }
    assert!(!folder.path().join("out/signer-1").exists());
}

#[test]
fn a_new_name_replaces_the_certificate_and_keeps_the_files_that_the_operator_has_added() {
    let folder = written(AWS);
    let before = ["replica", "front"].map(|role| read(&folder, &format!("aws/{role}-aws.pem")));
    fs::write(folder.path().join("out/aws/rds-ca.pem"), "mine").unwrap();
    init(&folder, &AWS.replace("\"replicas\"", "\"replicas-2\"")).unwrap();
    assert_ne!(read(&folder, "aws/replica-aws.pem"), before[0]);
    assert_eq!(read(&folder, "aws/front-aws.pem"), before[1]);
    assert_eq!(read(&folder, "aws/rds-ca.pem"), "mine");
}

#[test]
fn the_chart_gets_roles_and_pins_and_its_values_hold_no_secret() {
    let webhook = "[gateway.webhooks.shop]\nurl = 'https://shop.example'\nsecret_file = 'shop.secret'";
    let folder = written(&format!("gateways = 'gateways'\n{KUBERNETES}\n{webhook}"));
    let text = read(&folder, "kubernetes/values.json");
    assert!(!text.contains("whsec_") && !text.contains("PRIVATE KEY"));
    let values: Value = serde_json::from_str(&text).unwrap();
    let config = |group: &str| toml::from_str::<Value>(values[group]["config"].as_str().unwrap()).unwrap();
    let machine = on_a_machine("gateways = ['localhost']", "node");
    assert_eq!(without(config("replicas"), "alias channels"), without(machine, "channels"));
    assert_eq!(config("replicas")["operators"]["roles"]["gateway"], "invoice");
    assert!(!text.contains(&read(&folder, "kubernetes/health/node-health.token")));
    assert_eq!(config("gateways")["receipts"], true);
    assert_eq!(config("gateways")["pins"], "/run/gateway/pins.toml");
    assert_eq!(config("gateways")["webhooks"]["shop"]["secret_file"], "/run/gateway/webhooks-shop-secret");
    assert_eq!(read(&folder, "kubernetes/gateway-files/webhooks-shop-secret"), "whsec_c2hvcA==");
    assert_eq!(values["signers"], json!(["signer-1.example:9911"]));
    assert_eq!(settings(&folder, "signer-1.example/signer.toml")["approvers"], json!(["alice", "bob"]));
}

#[test]
fn a_description_that_the_platform_cannot_run_is_refused() {
    for (description, says) in [
        (AWS.replace(", \"signer-2\"", ""), "there are two signers"),
        (AWS.replace("\"replicas\"", "['a', 'b']"), "the replicas share a certificate"),
        (AWS.replace("\"holdfast\"", "'My Node'"), "lower-case letters"),
        (format!("{AWS}[node.peers]\nmax_inbound = 9"), "the stack sets node.peers"),
        (format!("{AWS}[node.gossip]\nrapid_sync_ca_file = 'ca.pem'"), "cannot copy ca.pem"),
        (format!("{AWS}[machine.signer-2.signer]\noperators = []"), "both signers get the same settings"),
        (format!("{AWS}[kubernetes]\nrelease = 'a'\nnamespace = 'b'"), "one platform"),
        (format!("monitor = 'monitor.example'\n{KUBERNETES}"), "the cluster's Prometheus"),
        (format!("{KUBERNETES}[node.postgres]\nhost = 'db'"), "remove [node.postgres]"),
    ] {
        let message = init(&tempfile::tempdir().unwrap(), &description).err().unwrap().message;
        assert!(message.contains(says), "{message}");
    }
}
