//! Customers of the TypeScript back end receive at Lightning addresses.

use std::fs;

use anyhow::Result;
use holdfast_local::{ports::Port, process::Launch};
use serde_json::{Value, json};

use super::{Exchange, Program};
use crate::gateways::installed;

const WALLET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateways/examples/wallet.js");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make examples-test"]
async fn two_lnurl_libraries_pay_the_right_customer_once() -> Result<()> {
    let libraries = installed("npm.sh", "lnurl");
    let exchange = Exchange::start("typescript").await?;
    let Exchange { scene, gateway, backend, examples, folder, .. } = &exchange;
    fs::write(folder.join("lnurl.token"), gateway.token("invoice", &["--scope", "lnurl"])?)?;
    let port = Port::lease()?;
    let mut launch = Launch::new("node", [format!("{examples}/typescript/dist/lnurl.js")]);
    launch.arguments.extend([folder.display().to_string(), gateway.address(), port.number().to_string()]);
    // Three invoices a minute.
    launch.arguments.extend(["exchange.example".into(), "3".into()]);
    let server = Program::new("lnurl", launch, port, scene, gateway)?;
    server.start().await?;
    for (name, customer, status) in [("ann", "1", 200), ("ben.b", "2", 200), ("ann", "2", 400), ("Eve", "3", 400)] {
        let request = json!({ "name": name, "customer": customer });
        assert_eq!(backend.rest.call("POST /names", request).await?.0, status, "{name}");
    }

    let get = async |path: &str| server.rest.call(&format!("GET /.well-known/lnurlp/{path}"), Value::Null).await;
    for (path, status) in [
        ("eve", 404),
        ("eve/invoice?amount=1000", 404),
        ("ann/invoice", 400),
        ("ann/invoice?amount=0", 400),
        ("ann/invoice?amount=1e4", 400),
        ("ann/invoice?amount=1000000001", 400),
    ] {
        let (found, answer) = get(path).await?;
        assert_eq!((found, &answer["status"]), (status, &json!("ERROR")), "{path}");
    }
    assert_eq!(get("Ann").await?, get("ann").await?);
    let origin = format!("http://{}", server.port.address());
    let mut invoices = Vec::new();
    for (library, name, sat) in [("lightning-tools", "ann", "21000"), ("lnurl-pay", "ben.b", "34000")] {
        let wallet = Launch::new("node", [WALLET, library, name, sat, &origin]);
        invoices.push(wallet.env("NODE_PATH", format!("{libraries}/node_modules")).run()?);
    }
    // The limit is for all names together, and the refused requests have not used it up.
    assert_eq!(get("ann/invoice?amount=1000").await?.0, 200);
    assert_eq!(get("ben.b/invoice?amount=1000").await?.0, 429);
    assert_eq!(scene.payments().await?.len(), 3);

    for invoice in &invoices {
        scene.settle(scene.alice(), invoice.trim()).await?;
    }
    exchange.has_balance("1", 21_000).await?;
    exchange.has_balance("2", 34_000).await?;
    // Events come in order, so the repeats of those two have arrived before this deposit is credited.
    let last = exchange.ask("POST /invoices", json!({ "customer": "3", "amount_msat": "1000" }), "invoice").await?;
    scene.settle(scene.alice(), &last).await?;
    for (customer, sat) in [("3", 1), ("1", 21_000), ("2", 34_000)] {
        exchange.has_balance(customer, sat).await?;
    }
    Ok(())
}
