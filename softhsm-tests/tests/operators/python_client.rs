//! Runs the Python client from proto/README.md, exactly as the page shows it.

use std::{fs, path::Path, process::Command};

use holdfast_local::Deployment;
use holdfast_proto::{
    identity::Role,
    pki::{self, server_name},
};
use holdfast_softhsm_tests::Scene;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_python_client_gets_the_same_invoice_from_the_next_leader() {
    let page = fs::read_to_string(Path::new(REPOSITORY).join("proto/README.md")).unwrap();
    let scene = Scene::start(Deployment::builder().replicas(2).durable(false)).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let python = run(Command::new(Path::new(REPOSITORY).join("deploy/local/scripts/python.sh")).arg("grpc"));

    // The page uses the repository's root and the reader's own folder. Here, one folder is both.
    std::os::unix::fs::symlink(Path::new(REPOSITORY).join("proto"), folder.path().join("proto")).unwrap();
    let certificates = folder.path().join("certs");
    fs::create_dir(&certificates).unwrap();
    let issued = scene.folder().join("pki");
    for (from, to) in [
        ("ca.pem", "ca.pem"),
        ("operator-operator.pem", "operator-me.pem"),
        ("operator-operator.key", "operator-me.key"),
    ] {
        fs::copy(issued.join(from), certificates.join(to)).unwrap();
    }
    let path = format!("{}/bin:{}", python.trim(), std::env::var("PATH").unwrap());
    let command = |program: &str| {
        let mut command = Command::new(program);
        command.current_dir(folder.path()).env("PATH", &path);
        command
    };
    run(command("sh").args(["-ec", block(&page, "sh")]));
    fs::write(folder.path().join("client.py"), block(&page, "python")).unwrap();

    let domain = pki::show(&certificates.join("ca.pem")).unwrap().uri.replace("spiffe://", "");
    let client = || {
        let replicas = scene.replicas().iter().map(|replica| replica.api());
        let name = server_name(&domain, Role::Replica);
        tokio::task::block_in_place(|| run(command("python3").arg("client.py").arg(name).args(replicas)))
    };
    let first = client();
    assert!(first.starts_with("lnbcrt") && first.ends_with("PAYMENT_STATUS_PENDING\n"), "{first}");
    scene.leader().await.unwrap().0.kill().unwrap();
    assert_eq!(client(), first);
}

/// The page's first code block in this language.
fn block<'a>(page: &'a str, language: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
