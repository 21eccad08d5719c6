//! Who may call what, for how long, and how much.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use holdfast_local::{Deployment, Gateway, Probe, web};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    BRIEF, PROMPT, Scene,
    rest::{Lines, Rest, text},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::Code;

use crate::gateways::{REPOSITORY, grpc};

const ROLES: [&str; 5] = ["none", "read", "invoice", "spend", "admin"];

#[tokio::test(flavor = "multi_thread")]
async fn a_token_opens_only_the_calls_of_its_role_and_only_while_it_is_valid() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).admin_gateways().durable(false)).await?;
    let gateway = scene.start_gateway("gateway-1", "").await?;
    let other = scene.start_gateway("gateway-2", "[limits]\ncalls_per_second = 20\nopen_calls = 2\n").await?;
    every_call_with_every_role(&gateway).await?;
    unknown_calls_are_named(&gateway).await?;
    a_refusal_keeps_the_connection(&gateway).await?;
    a_changed_token_is_refused(&gateway).await?;
    an_end_reaches_all_gateways_and_their_streams(&scene, &gateway, &other).await?;
    no_revocation_misses_silently(&scene, &gateway).await?;
    limits_hold(&other).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_may_not_spend_repeats_a_roll_call_only_when_a_client_wants_to() -> Result<()> {
    let builder = Deployment::builder().replicas(1).settings("node.operators.roles.gateway = 'invoice'");
    let scene = Scene::start(builder.durable(false)).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let calls = async |method: &str, outcome: &str| {
        let page = web::get(&scene.replicas()[0].health(), "/metrics").await?.body;
        let name = format!("holdfast_api_requests_total{{method=\"{method}\",outcome=\"{outcome}\"}}");
        anyhow::Ok(web::metric(&page, &name).unwrap_or(0.0))
    };
    let reaches = async |method: &str, outcome: &str, least: f64| {
        let look = async || Ok(Probe::when(calls(method, outcome).await? >= least, (), String::new));
        scene.wait_for(&format!("call {least} of {method}"), PROMPT, look).await
    };
    // One roll call is for payments, and one for withdrawals.
    reaches("AnswerRollCall", "refused", 2.0).await?;
    // The gateway asks for this list as often as it repeats a roll call that has failed.
    reaches("ListRevokedTokens", "ok", calls("ListRevokedTokens", "ok").await? + 3.0).await?;
    assert_eq!(calls("AnswerRollCall", "refused").await?, 2.0);

    Rest::with_role(&gateway, "spend", &[])?.call("POST /v1/transactions", json!({})).await?;
    reaches("AnswerRollCall", "refused", 3.0).await
}

struct Call {
    grpc: String,
    routes: Vec<String>,
    role: usize,
}

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(REPOSITORY).join(file)).unwrap()
}

/// By the first column that is a role, and the names in the other columns.
fn documented_roles(page: &str) -> BTreeMap<String, usize> {
    let mut roles = BTreeMap::new();
    for row in read(page).lines().filter(|line| line.starts_with('|')) {
        let words: Vec<_> = row.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
        let Some(role) =
            row.split('|').find_map(|cell| ROLES.iter().position(|it| cell.trim_matches([' ', '`']) == *it))
        else {
            continue;
        };
        for word in words {
            roles.entry(word.to_owned()).or_insert(role);
        }
    }
    roles
}

/// The roles come from the manual.
fn calls() -> Result<Vec<Call>> {
    let (mut calls, roles) = (Vec::new(), documented_roles("docs/reference/lnd-api.md"));
    let table = read("node/gateway/src/lnd/mod.rs");
    let table = table.split_once("\ncalls! {").and_then(|(_, rest)| rest.split_once("\n}")).context("no table")?.0;
    for (service, entries) in
        table.split('}').collect::<String>().split("\n    \"").filter_map(|it| it.split_once("\" {"))
    {
        for entry in entries.split_terminator(';').filter(|entry| entry.contains('(')) {
            let name = entry.split_whitespace().nth(1).context("no name")?;
            let routes = entry.split('"').skip(1).step_by(2).map(str::to_owned).collect();
            calls.push(Call { grpc: format!("/{service}/{name}"), routes, role: roles[name] });
        }
    }
    let (lnds, roles) = (calls.len(), documented_roles("docs/reference/api.md"));
    let openapi: Value = serde_json::from_str(&read("docs/reference/openapi.json"))?;
    for (path, operations) in openapi["paths"].as_object().context("no paths")? {
        for (verb, operation) in operations.as_object().context("no operations")? {
            let (name, routes) = (text(&operation["operationId"]), vec![format!("{} {path}", verb.to_uppercase())]);
            calls.push(Call { grpc: format!("/holdfast.node.v1.Node/{name}"), routes, role: roles[name] });
        }
    }
    assert!(lnds > 40 && calls.len() > lnds + 50, "only {lnds} of LND's calls, and {} in all", calls.len());
    Ok(calls)
}

/// The requests are broken, so that an admitted call fails too, and changes nothing.
async fn every_call_with_every_role(gateway: &Gateway) -> Result<()> {
    let (nobody, channel, calls) = (Rest::of(gateway)?, gateway.connect().await?, calls()?);
    for (rank, role) in ROLES.into_iter().enumerate() {
        let token = (rank > 0).then(|| gateway.token(role, &[])).transpose()?;
        let rest = token.as_ref().map_or(nobody.clone(), |token| nobody.bearer(token));
        for call in &calls {
            let (code, status) = match rank {
                _ if rank >= call.role => (Code::InvalidArgument, 400),
                0 => (Code::Unauthenticated, 401),
                _ => (Code::PermissionDenied, 403),
            };
            let answer = grpc::call_with_garbage(&channel, &call.grpc, token.as_deref()).await?;
            assert_eq!(answer.code(), code, "{} as {role}: {answer}", call.grpc);
            for route in &call.routes {
                let answer = Lines::of(rest.request(&route.replace(['{', '}'], ""))?.body("{")).await?;
                assert_eq!(answer.status(), status, "{route} as {role}");
            }
        }
    }
    Ok(())
}

async fn unknown_calls_are_named(gateway: &Gateway) -> Result<()> {
    let (token, channel) = (gateway.token("admin", &[])?, gateway.connect().await?);
    for path in
        ["/signrpc.Signer/SignOutputRaw", "/lnrpc.Lightning/BakeMacaroon", "/holdfast.node.v1.Node/SettleBudget"]
    {
        let status = grpc::call_with_garbage(&channel, path, Some(&token)).await?;
        assert!(status.code() == Code::Unimplemented && status.message().contains(path), "{status}");
    }
    let (status, error) = Rest::of(gateway)?.bearer(&token).call("POST /v1/macaroon", json!({})).await?;
    assert!(status == 501 && text(&error["message"]).contains("POST /v1/macaroon"), "{status} {error}");
    Ok(())
}

/// Each body is too large to arrive with its head.
async fn a_refusal_keeps_the_connection(gateway: &Gateway) -> Result<()> {
    let tcp = TcpStream::connect(gateway.address()).await?;
    let mut stream = gateway.tls("http/1.1")?.connect("localhost".try_into()?, tcp).await?;
    for path in ["/v1/invoices", "/v1/macaroon"] {
        let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 500000\r\n\r\n");
        stream.write_all((head + &" ".repeat(500_000)).as_bytes()).await?;
    }
    stream.write_all(b"GET /v1/state HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
    stream.flush().await?;
    let mut answers = String::new();
    stream.read_to_string(&mut answers).await?;
    assert_eq!(answers.split("HTTP/1.1 ").skip(1).map(|it| &it[..3]).collect::<Vec<_>>(), ["401", "501", "200"]);
    Ok(())
}

async fn a_changed_token_is_refused(gateway: &Gateway) -> Result<()> {
    let (rest, token) = (Rest::of(gateway)?, gateway.token("spend", &[])?);
    rest.with_header("grpc-metadata-macaroon", token.clone()).get("/v1/getinfo").await?;
    let promoted = token.replace(&hex::encode("spend"), &hex::encode("admin"));
    assert_ne!(promoted, token);
    for wrong in [&promoted, &token[..token.len() - 2], "00"] {
        assert_eq!(rest.bearer(wrong).call("GET /v1/getinfo", Value::Null).await?.0, 401);
    }
    Ok(())
}

async fn an_end_reaches_all_gateways_and_their_streams(scene: &Scene, one: &Gateway, other: &Gateway) -> Result<()> {
    let mut new = Command::new(&scene.programs().gateway);
    let new = new.args(["token", "new", "shop", "--role", "read", "--config"]).arg(one.configuration()).output()?;
    let (token, hint) = (String::from_utf8(new.stdout)?, String::from_utf8(new.stderr)?);
    let revoked = Rest::of(other)?.bearer(token.trim());
    let subscribe = async |rest: &Rest| {
        let mut stream = rest.open("GET /holdfast/v1/events", Value::Null).await?;
        let first = stream.data().await?;
        ensure!(first["cursor"].is_string(), "{first}");
        Ok(stream)
    };
    let expiring = Rest::with_role(other, "read", &["--expiry", &format!("{}s", BRIEF.as_secs())])?;
    let expiring_stream = subscribe(&expiring).await?;
    let streams = [subscribe(&revoked).await?, expiring_stream];
    // The command would also write into the folder that both gateways share here.
    let token_id = hint.split_whitespace().last().context("no id")?.to_owned();
    scene.leader().await?.1.revoke_token(v1::RevokeTokenRequest { token_id }).await?;
    for (mut stream, why) in streams.into_iter().zip(["was revoked", "has expired"]) {
        let error = stream.data().await?;
        assert!(error["code"] == 16 && stream.data().await.is_err(), "{why}: {error}");
    }
    // A gateway stores nothing.
    other.stop()?;
    other.start().await?;
    for (rest, why) in [(revoked, "was revoked"), (expiring, "has expired")] {
        let (status, error) = rest.call("GET /v1/getinfo", Value::Null).await?;
        assert!(status == 401 && text(&error["message"]).contains(why), "{status} {error}");
    }
    Ok(())
}

async fn no_revocation_misses_silently(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let listed = |name: &str| {
        let list = gateway.command(&["token", "list"]).run()?;
        let line = list.lines().find(|line| line.starts_with(name)).with_context(|| format!("{name} in {list}"))?;
        anyhow::Ok(line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    };
    let expiring = async |count: usize| {
        let is_reported = async || {
            let findings = scene.leader().await?.1.diagnose(v1::DiagnoseRequest {}).await?.into_inner().findings;
            let is_named = findings.iter().any(|it| it.check == "macaroon-expires");
            let counted = gateway.metric("macaroons_expiring").await?;
            // The doctor's finding outlasts the last report by some seconds.
            Ok(Probe::when(counted == count as f64 && (is_named || count == 0), (), || format!("{findings:?}")))
        };
        scene.wait_for(&format!("{count} macaroons to expire soon"), PROMPT, is_reported).await
    };
    let becomes_invalid = async |rest: &Rest| {
        let is_refused = async || {
            let (status, answer) = rest.call("GET /v1/getinfo", Value::Null).await?;
            Ok(Probe::when(status == 401, (), || answer.to_string()))
        };
        scene.wait_for("the gateway to refuse a revoked macaroon", PROMPT, is_refused).await
    };

    let leaked = gateway.command(&["token", "new", "leaked", "--role", "spend", "--expiry", "3d"]).run()?;
    let row = listed("leaked-")?;
    assert_eq!(row[1..3], ["valid", "spend"]);
    let id = &row[0];
    let mistyped = format!("{}{}", &id[..id.len() - 1], if id.ends_with('0') { '1' } else { '0' });
    let said = gateway.command(&["token", "revoke", &mistyped]).run().unwrap_err().to_string();
    assert!(said.contains("status: 65") && said.contains(&format!("Did you mean {id}?")), "{said}");
    let rest = Rest::of(gateway)?.bearer(leaked.trim());
    rest.get("/v1/getinfo").await?;
    expiring(1).await?;

    let file = scene.folder().join("leaked.macaroon");
    fs::write(&file, &leaked)?;
    let said = gateway.command(&["token", "revoke", "--file", &file.display().to_string()]).run()?;
    assert_eq!(said, format!("revoked {id}\n"));
    assert_eq!(listed("leaked-")?[1], "revoked");
    becomes_invalid(&rest).await?;
    expiring(0).await?;

    // A replica that confirms a revocation and drops it leaves only the command's copy.
    let dropped = gateway.command(&["token", "new", "dropped", "--role", "read"]).run()?;
    fs::write(gateway.certificate().with_file_name("revoked").join(&listed("dropped-")?[0]), "")?;
    becomes_invalid(&Rest::of(gateway)?.bearer(dropped.trim())).await
}

async fn limits_hold(gateway: &Gateway) -> Result<()> {
    let (rest, bystander) = (Rest::with_role(gateway, "invoice", &[])?, Rest::with_role(gateway, "read", &[])?);
    let (status, error) = rest.call("POST /v1/invoices", json!({ "memo": "a".repeat(1 << 20) })).await?;
    assert!(status == 400 && text(&error["message"]).contains("1 MiB"), "{status} {error}");

    let events = async || rest.open("GET /holdfast/v1/events", Value::Null).await;
    let streams = [events().await?, events().await?, events().await?];
    assert_eq!(streams.each_ref().map(Lines::status), [200, 200, 429]);
    drop(streams);

    let rest = Rest::with_role(gateway, "read", &[])?;
    let is_too_fast = async || {
        let answers = futures::future::try_join_all((0..40).map(|_| rest.call("GET /v1/getinfo", Value::Null))).await?;
        let is_slowed = |(status, error): &(u16, Value)| *status == 429 && text(&error["message"]).contains("a second");
        Ok(Probe::when(answers.iter().any(is_slowed), (), || "all were served".into()))
    };
    holdfast_local::wait::wait_for("the limit on the rate", PROMPT, is_too_fast).await?;
    bystander.get("/v1/getinfo").await.map(drop)
}
