//! Sets up a signer as the page of each device says, with the configuration that we ship for it, and receives a payment.
//! The wrapper around SoftHSM imitates the device.

#[path = "../../../signer/tests/support/libraries.rs"]
mod libraries;

use std::{fs, path::Path, process::Command};

use bitcoin::Amount;
use holdfast_local::{Deployment, programs::Programs};
use holdfast_softhsm_tests::Scene;
use serde_json::Value;

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_arrives_over_a_yubihsm() {
    assert_eq!(receive_over("yubihsm2", "token").await, (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_arrives_over_a_nitrokey() {
    assert_eq!(receive_over("nitrokey-hsm", "token").await, (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_arrives_over_a_cloudhsm() {
    assert_eq!(receive_over("cloudhsm", "sealed").await, (0, 0));
}

/// Returns the signatures and derivations that an invoice and its payment take. `qualify` counts on them.
async fn receive_over(device: &str, identity: &str) -> (u64, u64) {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false);
    let scene = Scene::install(builder, Programs::find().unwrap()).await.unwrap();
    let controls = scene.token().configuration().parent().unwrap();
    plug_in(&scene, device, controls);
    // Only the payments wait as long as the device would.
    let waits = ["slow-sign", "slow-derive"].map(|control| controls.join(control));
    waits.iter().for_each(|control| fs::write(control, "1").unwrap());
    let report: Value = serde_json::from_str(&scene.signer().run(&["qualify", "--json"]).unwrap()).unwrap();
    assert!(report["identity"] == identity && report["denials"] == serde_json::json!([]), "{report}");
    scene.signer().run(&["init", "--identity", identity]).unwrap();
    scene.start_holdfast().await.unwrap();
    scene.fund_all(1, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_from(scene.alice(), 1_000_000).await.unwrap();

    waits.iter().for_each(|control| fs::remove_file(control).unwrap());
    // The signer's self-tests and gossip use the token too, but not during every payment.
    let count = |calls| fs::metadata(controls.join(calls)).map_or(0, |file| file.len());
    let mut least = (u64::MAX, u64::MAX);
    for _ in 0..5 {
        let before = (count("signatures"), count("derivations"));
        scene.receive(scene.alice(), 1_000_000).await.unwrap();
        least = (least.0.min(count("signatures") - before.0), least.1.min(count("derivations") - before.1));
    }
    least
}

/// Changes only paths in the shipped tables: the library, the PIN, and a root for the library's own files.
fn plug_in(scene: &Scene, device: &str, controls: &Path) {
    let (module, root) = (controls.join("softhsm-device.so"), scene.folder().join("root"));
    let wrapper = format!("{PROJECT}/signer/tests/custody/wrapper.c");
    let softhsm = format!("-DSOFTHSM={:?}", holdfast_local::softhsm::MODULE);
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", &softhsm, &wrapper, "-o"])
            .arg(&module)
            .status()
            .unwrap()
            .success()
    );
    let profile = fs::read_to_string(format!("{PROJECT}/signer/tests/custody/devices/{device}.txt")).unwrap();
    for file in profile.split_whitespace().filter_map(|word| word.strip_prefix('/')).map(|file| root.join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    fs::write(controls.join("profile"), format!("root {}\n{profile}", root.display())).unwrap();

    let shipped = fs::read_to_string(format!("{PROJECT}/deploy/pkcs11/{device}/signer.toml")).unwrap();
    let here = |line: &str| match line.split(' ').next() {
        Some("module") => format!("module = {module:?}\n"),
        Some("pin_file") => format!("pin_file = {:?}\n", scene.token().pin_file()),
        _ => line.replace("\"/", &format!("\"{}/", root.display())) + "\n",
    };
    let tables: String = shipped.split_once("[custody]").unwrap().1.lines().map(here).collect();
    let for_softhsm = libraries::outside_the_system(holdfast_local::softhsm::MODULE);
    let for_softhsm: String = for_softhsm.iter().map(|library| format!("{library:?}, ")).collect();
    let tables = tables.replace("read_paths = [", &format!("read_paths = [{for_softhsm}"));
    let ours = fs::read_to_string(scene.signer().configuration()).unwrap();
    let (before, _) = ours.split_once("[custody]").unwrap();
    fs::write(scene.signer().configuration(), format!("{before}[custody]{tables}")).unwrap();
}
