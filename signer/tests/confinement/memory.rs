//! A signer erases the passphrase or PIN from its memory once the keys are open.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use holdfast_proto::signer::v1;
use memchr::memmem;

use crate::support::{PIN, Site};

const PASSPHRASE: &str = "correct horse battery staple";

#[test]
fn a_running_signer_keeps_neither_passphrase_nor_pin() {
    let site = Site::with_tokens_in("softhsm", &["t"]);
    site.secret("file.pass", PASSPHRASE.as_bytes());
    site.token("token", "t");
    for (name, secret) in [("file", PASSPHRASE), ("token", PIN)] {
        let (id, signer) = (site.init(name), site.run(name));
        let memory = memory(signer.0.id());
        let is_in = |needle: &[u8]| memory.iter().any(|region| memmem::find(region, needle).is_some());
        assert!(is_in(&id.serialize()), "the search misses the node id, which is in memory");
        assert!(!is_in(secret.as_bytes()), "the secret that opens {name} is still in memory");
    }
}

/// Buffers of gRPC and TLS contain copies, until they are freed with the connection.
#[test]
fn replica_secrets_stay_in_one_locked_page_each() {
    let site = Site::new();
    site.init("file");
    let signer = site.run("file");
    site.announce("file", 1).unwrap();
    let request = v1::GetReplicaSecretsRequest { term: 1 };
    let secrets = site.ask("file", async |mut signer| signer.get_replica_secrets(request).await).unwrap();
    let secrets = [&secrets.inbound_payment_key, &secrets.peer_storage_key, &secrets.receive_auth_key];
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let memory = memory(signer.0.id());
        let count =
            |secret: &Vec<u8>| memory.iter().map(|region| memmem::find_iter(region, secret).count()).sum::<usize>();
        let copies = secrets.map(count);
        if copies == [1; 3] {
            break;
        }
        assert!(Instant::now() < deadline, "copies in the signer's memory: {copies:?}");
    }
}

/// Every region of memory that the process itself can read.
fn memory(pid: u32) -> Vec<Vec<u8>> {
    assert!(rustix::process::geteuid().is_root(), "reading the signer's memory needs root");
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let regions = maps.lines().filter_map(|line| {
        let (range, rest) = line.split_once(' ')?;
        let (from, to) = range.split_once('-')?;
        let [from, to] = [from, to].map(|address| u64::from_str_radix(address, 16).unwrap());
        let mut bytes = vec![0; usize::try_from(to - from).unwrap()];
        // The kernel's own pages cannot be read, and a region may have gone since it was listed.
        (rest.starts_with('r') && memory.read_exact_at(&mut bytes, from).is_ok()).then_some(bytes)
    });
    regions.collect()
}
