//! Operators trust a machine only if its own TPM vouches for the release, for this request, and for this connection.

use std::{fs, time::Duration};

use holdfast_proto::{
    error::Error,
    identity::Role,
    pki,
    tls::{self, Credentials},
};
use holdfast_sealed::{
    quote::{Distrust, Release},
    v1::{
        self,
        warden_client::WardenClient,
        warden_server::{Warden, WardenServer},
    },
};
use tokio::{net::TcpListener, runtime::Runtime};
use tokio_stream::Empty;
use tonic::{Request, Response, Status, transport::Channel};

use crate::site::{IMAGE, Machine, Site, ok, program, refused};

pub async fn connect(site: &Site, machine: &Machine<'_>, who: &str) -> WardenClient<Channel> {
    let [certificate, key] = ["pem", "key"].map(|end| site.path(&format!("{who}.{end}")));
    let credentials = Credentials::load(&certificate, &key, &site.path("ca.pem")).unwrap();
    let reached = tls::reach_uncertified(&machine.at.to_string(), &credentials, Duration::from_secs(30)).await;
    WardenClient::new(reached.unwrap().0)
}

#[test]
fn another_machine_image_generation_or_boot_is_not_trusted() {
    let site = Site::new();
    let mut one = site.machine("one");
    assert_eq!(one.state()["signer"], "has no seed yet");
    let other = site.boot("other", "another image", &["generation:1", "state:created"]);
    refused(other.call("attest", &[]), 77, "another image");
    let own = std::mem::replace(&mut one.fingerprint, other.fingerprint.clone());
    refused(one.call("attest", &[]), 77, "another TPM");
    drop((one, other));

    let withdrawn = site.boot("one", IMAGE, &["generation:1", "state:opened"]);
    assert_eq!(withdrawn.fingerprint, own, "a machine keeps its fingerprint");
    ok(withdrawn.call("attest", &[]));
    site.release("release.json", IMAGE, 2);
    refused(withdrawn.call("attest", &[]), 77, "another image");
    drop(withdrawn);
    let with_more = site.boot("one", IMAGE, &["an add-on", "generation:2", "state:opened"]);
    refused(with_more.call("attest", &[]), 77, "measured something");
}

#[test]
fn no_byte_of_an_attestation_can_be_changed_and_none_answers_twice() {
    let (site, runtime) = (Site::new(), Runtime::new().unwrap());
    let machine = site.machine("one");
    let ask =
        async { connect(&site, &machine, "operator-ann").await.attest(v1::AttestRequest { nonce: vec![1; 32] }).await };
    let genuine = runtime.block_on(ask).unwrap().into_inner();
    let release: Release = serde_json::from_slice(&fs::read(site.path("release.json")).unwrap()).unwrap();
    let verify = |it: &v1::Attestation, nonce| it.verify(&[nonce; 32], &machine.fingerprint, &release);
    assert!(verify(&genuine, 1).unwrap().is_new);
    assert_eq!(verify(&genuine, 2), Err(Distrust::Forged));
    let fields: [fn(&mut v1::Attestation) -> &mut Vec<u8>; 5] =
        [|it| &mut it.state, |it| &mut it.key, |it| &mut it.quote, |it| &mut it.signature, |it| &mut it.pcrs];
    for field in fields {
        for at in 0..field(&mut genuine.clone()).len() {
            let (mut flipped, mut short) = (genuine.clone(), genuine.clone());
            field(&mut flipped)[at] ^= 1;
            field(&mut short).truncate(at);
            assert!(verify(&flipped, 1).is_err() && verify(&short, 1).is_err(), "byte {at}");
        }
    }
}

/// Passes requests for quotes on to the real machine.
struct Between(WardenClient<Channel>);

type Outputs = Empty<Result<v1::Output, Status>>;

#[tonic::async_trait]
impl Warden for Between {
    type ShowStream = Outputs;
    type JoinStream = Outputs;
    type RunStream = Outputs;

    async fn attest(&self, request: Request<v1::AttestRequest>) -> Result<Response<v1::Attestation>, Status> {
        self.0.clone().attest(request.into_inner()).await
    }

    async fn give_share(&self, _: Request<v1::GiveShareRequest>) -> Result<Response<v1::Done>, Status> {
        Ok(Response::new(v1::Done {}))
    }

    async fn set_certificate(&self, _: Request<v1::SetCertificateRequest>) -> Result<Response<v1::Done>, Status> {
        Ok(Response::new(v1::Done {}))
    }

    async fn show(&self, _: Request<v1::ShowRequest>) -> Result<Response<Outputs>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<Outputs>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    async fn run(&self, _: Request<v1::RunRequest>) -> Result<Response<Outputs>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }
}

#[test]
fn an_administrator_between_a_holder_and_the_machine_gets_no_share() {
    let (site, runtime) = (Site::new(), Runtime::new().unwrap());
    let mut machine = site.machine("one");
    let (credentials, _) = tls::serve_uncertified(&site.path("operator-admin.key"), &site.path("ca.pem")).unwrap();
    machine.at = runtime.block_on(async {
        let between = WardenServer::new(Between(connect(&site, &machine, "operator-admin").await));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(tls::server().add_service(between).serve_with_incoming(tls::incoming(listener, credentials)));
        at
    });
    refused(machine.give_share("ann", "a share"), 77, "somebody is in between");
}

#[test]
fn only_operators_get_in_and_only_the_listed_ones_change_anything() {
    let (site, runtime) = (Site::new(), Runtime::new().unwrap());
    let machine = site.machine("one");
    refused(machine.call_as("ann", "certify", &["--dir", "ca", "one"]), 77, "not among the image's `operators`");
    refused(machine.call_as("ann", "show", &["log"]), 77, "not among");
    ok(site.run("admin", &["pki", "init", "--dir", "foreign", "--domain", "sealed.test"]));
    refused(machine.call("certify", &["--dir", "foreign", "one"]), 65, "not issued by the CA");
    ok(site.run("admin", &["pki", "issue", "--dir", "foreign", "--out", "foreign", "operator", "admin"]));
    let foreign =
        ["--cert", "foreign/operator-admin.pem", "--key", "foreign/operator-admin.key", "--ca", "foreign/ca.pem"];
    refused(machine.call("attest", &foreign), 78, "refused our certificate");

    pki::issue(&site.path("ca"), Role::Replica, "a", &site.path(""), pki::LEAF_LIFETIME).unwrap();
    let ask =
        async { connect(&site, &machine, "replica-a").await.attest(v1::AttestRequest { nonce: vec![1; 32] }).await };
    let error = Error::from(runtime.block_on(ask).unwrap_err());
    assert!(matches!(&error, Error::Refused { rule, .. } if rule.name() == "identity"), "{error}");
}

#[test]
fn no_image_is_built_in_which_one_person_is_enough() {
    let site = Site::new();
    let good = site.configuration("one", "0.0.0.0:9911".parse().unwrap());
    let check = |text: &str| {
        fs::write(site.path("checked.toml"), text).unwrap();
        site.command(program("holdfast-warden")).args(["check", "--config", "checked.toml"]).output().unwrap()
    };
    ok(check(&good));
    let value_of = |key: &str| good.split_once(&format!("{key} = ")).unwrap().1.lines().next().unwrap();
    for (old, new, why) in [
        ("approvals = 2", "approvals = 1", "at least 2"),
        ("approvals = 2", "approvals = 4", "approvals"),
        ("threshold = 2", "threshold = 1", "at least 2"),
        (":9911", ":9912", "not the warden's"),
        ("[\"admin\"]", "[]", "nobody could run"),
        ("threshold = 2", "threshold = 4", "at most the number"),
        (value_of("approval_keys.ben"), value_of("approval_keys.ann"), "shares a key"),
        (value_of("holders.ben"), value_of("holders.ann"), "shares a key"),
        (value_of("holders.ben"), "\"age1typo\"", "holders.ben"),
        (&good[good.find("[sealed]").unwrap()..], "", "no table [sealed]"),
    ] {
        refused(check(&good.replace(old, new)), 78, why);
    }
}
