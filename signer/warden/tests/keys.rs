//! The ways of the seed: into a new machine, to its holders, and to a second signer.

use std::fs;

use holdfast_postgres::server::Server;
use holdfast_proto::Message;
use holdfast_sealed::v1::{self, task::What};
use tokio::runtime::{Builder, Runtime};

use crate::{
    attestation::connect,
    site::{IMAGE, Machine, PEOPLE, Site, ok, program, refused},
};

const ANOTHER_NODE: &str = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798";

#[test]
fn shares_leave_encrypted_to_their_holders_and_restore_the_node_on_another_tpm() {
    let site = Site::new();
    let (first, node_id) = site.node("one");
    assert_eq!(ok(first.carry_out(&["backup"])).lines().count(), PEOPLE.len());
    for key_of in ["admin", "ben"] {
        assert!(!site.open_share("out", "ann", key_of).status.success(), "{key_of} reads ann's share");
    }
    assert_eq!(
        fs::read_dir(site.path("one/scratch")).unwrap().filter(|it| it.as_ref().unwrap().path().is_dir()).count(),
        0
    );
    let [ann, ben, _] = PEOPLE.map(|name| ok(site.open_share("out", name, name)));
    refused(first.give_share("ann", &ann), 77, "has a seed");
    drop(first);
    fs::remove_dir_all(site.path("out")).unwrap();
    ok(site.node("other").0.carry_out(&["backup"]));
    let foreign = ok(site.open_share("out", "cat", "cat"));

    let new = site.machine("two");
    refused(new.give_share("ann", &ann[..ann.len() / 2]), 65, "share");
    ok(new.give_share("ann", &ann));
    refused(new.carry_out(&["restore", &node_id]), 65, "one share is given");
    for (holder, share) in [("cat", &foreign), ("ann", &ann), ("ben", &ben), ("ben", &ben)] {
        ok(new.give_share(holder, share));
    }
    ok(new.carry_out(&["restore", &node_id]));
    new.certify();
    assert_eq!(new.running_node(), node_id);
    assert!(ok(new.at_signer(&["policy", "show"])).contains("approvals = 2"), "the new guard has no policy");
}

/// An administrator can prepare a disk whose key they know, and have the TPM open it.
#[test]
fn a_disk_that_this_boot_has_not_created_gets_no_seed() {
    let (site, runtime) = (Site::new(), Runtime::new().unwrap());
    drop(site.machine("one"));
    let machine = site.boot("one", IMAGE, &["generation:1", "state:opened"]);
    refused(machine.call("request", &["init", "--out", "task"]), 77, "has restarted");
    // The warden refuses too, if the operator's own program does not.
    for what in [What::Init(v1::Empty {}), What::Restore(String::new())] {
        machine.request(&["backup"]);
        rewrite(&site, |task| task.what = Some(what));
        site.approve(&["ann", "ben"], "task", &[]);
        refused(machine.call("run", &["task"]), 77, "prepare the disk again");
    }
    refused(machine.call("join", &["task", "release.json"]), 77, "prepare the disk again");
    let give =
        async { connect(&site, &machine, "operator-ann").await.give_share(v1::GiveShareRequest::default()).await };
    assert!(runtime.block_on(give).unwrap_err().message().contains("prepare the disk again"));
}

fn rewrite(site: &Site, change: impl FnOnce(&mut v1::Task)) {
    let request = v1::RunRequest::from_text(&fs::read_to_string(site.path("task")).unwrap()).unwrap();
    let mut task = request.parsed().unwrap().0;
    change(&mut task);
    fs::write(site.path("task"), v1::RunRequest { task: task.encode_to_vec(), ..request }.to_text()).unwrap();
}

#[test]
fn a_second_signer_gets_the_seed_only_with_the_quorum_and_after_its_attestation() {
    let (mut site, runtime) = (Site::new(), Builder::new_current_thread().enable_all().build().unwrap());
    let server = runtime.block_on(Server::start(&[]));
    let schema = ok(site.command(program("holdfast-signer")).args(["guard", "schema"]).output().unwrap());
    runtime.block_on(async {
        server.admin().await.batch_execute("CREATE ROLE holdfast_signer LOGIN").await.unwrap();
        server.admin().await.batch_execute("CREATE DATABASE guard").await.unwrap();
        server.admin_of("guard").await.batch_execute(&schema).await.unwrap();
    });
    site.more = format!(
        "[guard]\nbackend = \"postgres\"\n[guard.postgres]\nhost = \"127.0.0.1\"\nport = {}\ndatabase = \"guard\"\n\
         user = \"holdfast_signer\"\ntls = \"disable\"\ncopies = \"one\"\n",
        server.port
    );
    let (first, node_id) = site.node("one");

    // An administrator writes the task, for machines that `request` would not accept.
    let offer = |new: &Machine<'_>, why: &str| {
        first.request(&["backup"]);
        rewrite(&site, |task| {
            let ask = async {
                connect(&site, new, "operator-admin").await.attest(v1::AttestRequest { nonce: task.id.clone() }).await
            };
            task.what = Some(What::AddSigner(runtime.block_on(ask).unwrap().into_inner()));
        });
        site.approve(&["ann", "ben"], "task", &["--new-machine", &new.fingerprint]);
        refused(first.call("run", &["task", "--out", "keys"]), 77, why);
    };
    offer(&site.boot("odd", "another image", &["generation:1", "state:created"]), "another image");
    offer(&site.boot("odd", IMAGE, &["generation:1", "state:opened"]), "created in this boot");

    let (second, third) = (site.machine("two"), site.machine("three"));
    first.request(&["add-signer", "--new-at", &second.at.to_string(), "--new-machine", &second.fingerprint]);
    for named in [&[][..], &["--new-machine", &third.fingerprint]] {
        refused(site.run("ann", &[&["sealed", "approve", "task", "--yes"], named].concat()), 64, "have not named");
    }
    site.approve(&["ann"], "task", &["--new-machine", &second.fingerprint]);
    refused(first.call("run", &["task", "--out", "keys"]), 77, "1 of 2 approvals");
    assert_eq!(fs::read_dir(site.path("keys")).unwrap().count(), 0);
    site.approve(&["ben"], "task", &["--new-machine", &second.fingerprint]);
    let keys = ok(first.call("run", &["task", "--out", "keys"]));

    refused(third.call("join", &["task", keys.trim()]), 65, "not for this machine");
    let approved = fs::read_to_string(site.path("task")).unwrap();
    // Anybody can encrypt a seed of their own to the new machine, and fill an empty guard for it.
    fs::write(site.path("task"), approved.lines().take(2).collect::<Vec<_>>().join("\n")).unwrap();
    refused(second.call("join", &["task", keys.trim()]), 77, "1 of 2 approvals");
    rewrite(&site, |task| task.node_id = ANOTHER_NODE.into());
    site.approve(&["ann", "ben"], "task", &["--new-machine", &second.fingerprint]);
    refused(second.call("join", &["task", keys.trim()]), 78, "and not of");
    fs::write(site.path("task"), approved).unwrap();
    assert_eq!(ok(second.call("join", &["task", keys.trim()])).trim(), node_id);
    second.certify();
    assert_eq!([first.running_node(), second.running_node()], [node_id.clone(), node_id]);
}
