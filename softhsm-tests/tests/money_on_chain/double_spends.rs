//! A sender takes deposits back: from the mempool, and from a block after the node has spent them.

use anyhow::{Result, ensure};
use bitcoin::{
    Address, Amount, Network, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness, absolute::LockTime,
    consensus::encode::serialize_hex, opcodes::OP_TRUE, transaction::Version,
};
use holdfast_local::Probe;
use holdfast_proto::node::v1::GetBalanceResponse;
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::output_of};
use serde_json::json;

/// The wallet must have too little for the channel, so that its funding needs a new deposit.
pub async fn nothing_counts_on_a_deposit_that_its_sender_took_back(scene: &Scene) -> Result<()> {
    let (bitcoind, alice) = (scene.bitcoind(), scene.alice());
    let sizes = [100_000, 500_000, 3_000_000];
    let mut payments = sizes.map(|sat| (senders_address(), Amount::from_sat(sat))).to_vec();
    payments.push((alice.new_address().await?, Amount::from_sat(200_000)));
    let source = bitcoind.unconfirmed(bitcoind.pay(&payments).await?).await?;
    let [small, medium, large] = sizes.map(|sat| (output_of(&source, sat), sat));
    scene.mine(1).await?;
    let had = scene.balance().await?.onchain_confirmed_sat;
    let ours: Address<_> = scene.ok(&["address"])["address"].as_str().unwrap().parse()?;
    let ours = ours.assume_checked();
    let publish = async |tx: &Transaction| bitcoind.rpc("sendrawtransaction", &[json!(serialize_hex(tx))]).await;

    let replaced = spend(small, &ours, 1000);
    publish(&replaced).await?;
    balance(scene, "the deposit", |now| now.onchain_pending_sat == 99_000).await?;
    publish(&spend(small, &senders_address(), 5000)).await?;
    balance(scene, "the deposit to leave", |now| now.onchain_pending_sat == 0).await?;
    scene.take_over().await?;

    let deposits = [medium, large].map(|coin| spend(coin, &ours, 1000));
    for deposit in &deposits {
        publish(deposit).await?;
    }
    scene.mine(1).await?;
    let coin = format!("{}:0", deposits[0].compute_txid());
    let payee = senders_address().to_string();
    let send = ["wallet", "send", &payee, "50000sat", "--utxo", &coin, "--idempotency-key", "robbed"];
    let sent = scene.ok(&send);
    let peer = format!("{}@{}", alice.node_id(), alice.address());
    let us = format!("{}@{}", scene.node_id().await?, alice.address());
    for (command, field) in [
        (&["channel", "open", &peer, "1500sat"][..], "capacity_sat"),
        (&["channel", "open", &us, "1000000sat"], "node_id"),
        (&["peer", "connect", &us], "node_id"),
        (&["wallet", "bump", sent["txid"].as_str().unwrap(), "--fee-rate", "1"], "fee_rate_sat_per_vb"),
        (&["wallet", "rescan", "1000000"], "from_height"),
    ] {
        let refusal = scene.fails(command);
        ensure!(refusal.contains(&format!("{field}: ")), "{command:?} must blame {field}: {refusal}");
    }
    let channel = scene.ok(&["channel", "open", &peer, "1000000sat"]);

    let tip = bitcoind.rpc("getbestblockhash", &[]).await?;
    bitcoind.rpc("invalidateblock", &[tip]).await?;
    let thefts = [small, medium, large].map(|coin| serialize_hex(&spend(coin, &senders_address(), 5000)));
    bitcoind.rpc("generateblock", &[json!(payee), json!(thefts)]).await?;
    scene.mine(1).await?;
    let is_as_before = |now: &GetBalanceResponse| {
        [now.onchain_confirmed_sat, now.onchain_spendable_sat] == [had; 2]
            && [now.onchain_pending_sat, now.lightning_sat, now.closing_sat] == [0; 3]
    };
    let early = balance(scene, "the coins to be free", is_as_before).await?;
    ensure!(early.failed_send_txids.is_empty(), "two blocks are not final");
    let state = || scene.ok(&["wallet", "withdrawal", "robbed"])["state"].take();
    ensure!(state() == "pending", "two blocks are not final");

    scene.take_over().await?;
    scene.mine(4).await?;
    let ended = async || {
        let channels = scene.channels().await?;
        Ok(Probe::when(channels.is_empty(), (), || format!("{channels:?}")))
    };
    scene.wait_for(&format!("{channel} to end"), PROMPT, ended).await?;
    let late = scene.balance().await?;
    ensure!(is_as_before(&late) && json!(late.failed_send_txids) == json!([sent["txid"]]), "{late:?}");
    let repeated = scene.fails(&send);
    ensure!(repeated.contains("its payee was not paid"), "{repeated}");
    ensure!(state() == "failed");
    let is_reported = async || {
        let query = "SELECT FROM holdfast.events WHERE topic = 'withdrawal' AND event = 'double-spent'";
        let count = scene.postgres().client().await?.query(query, &[]).await?.len();
        Ok(Probe::when(count == 1, (), || format!("{count} events")))
    };
    scene.wait_for("the event of the failure", PROMPT, is_reported).await?;
    let query = "SELECT standing FROM holdfast_public.deposits WHERE address = $1";
    let rows = scene.postgres().client().await?.query(query, &[&ours.to_string()]).await?;
    let standings: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    ensure!(standings == ["gone"; 3], "{standings:?}");
    Ok(())
}

async fn balance(scene: &Scene, what: &str, is_it: impl Fn(&GetBalanceResponse) -> bool) -> Result<GetBalanceResponse> {
    let look = async || {
        let now = scene.balance().await?;
        Ok(Probe::when(is_it(&now), now.clone(), || format!("{now:?}")))
    };
    scene.wait_for(what, PROMPT, look).await
}

/// Anybody can spend from it.
pub fn senders_address() -> Address {
    Address::p2wsh(&senders_script(), Network::Regtest)
}

fn senders_script() -> ScriptBuf {
    ScriptBuf::builder().push_opcode(OP_TRUE).into_script()
}

pub fn spend((previous_output, sat): (OutPoint, u64), to: &Address, fee_sat: u64) -> Transaction {
    let (sequence, witness) = (Sequence::ENABLE_RBF_NO_LOCKTIME, Witness::from_slice(&[senders_script()]));
    Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: vec![TxIn { previous_output, sequence, witness, ..TxIn::default() }],
        output: vec![TxOut { value: Amount::from_sat(sat - fee_sat), script_pubkey: to.script_pubkey() }],
    }
}
