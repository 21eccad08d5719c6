//! One of two bitcoinds lies about the chain.

use bitcoin::{
    Amount, Block, BlockHash, CompactTarget, OutPoint, Witness,
    consensus::encode::{deserialize_hex, serialize_hex},
};
use holdfast_local::{Bitcoind, Probe};
use holdfast_softhsm_tests::PROMPT;
use lightning_block_sync::{BlockSource, gossip::UtxoSource};
use serde_json::json;

use crate::bitcoinds::{
    network::{COIN, Network, direct, endpoint, spend},
    proxy::{Answer, Proxy},
};

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_false_tip_is_never_followed() {
    let network = Network::start(1).await;
    let honest = network.bitcoind();
    let liar = Proxy::start(&network.bitcoinds()[0], None).await;
    let client = network.client(&[endpoint(&network.bitcoinds()[0], liar.address), direct(honest)]).await;
    let easy: fn(&mut Block) = |block| block.header.bits = CompactTarget::from_consensus(0x2100_ffff);
    let greedy: fn(&mut Block) = |block| block.txdata[0].output[0].value += Amount::ONE_BTC;
    for (forge, is_served, words) in [
        (easy, true, "lacks the work that consensus demands"),
        (greedy, true, "invalid: bad-cb-amount"),
        (|_| {}, false, "withholds its block"),
    ] {
        let height = honest.height().await.unwrap();
        let block = next_block(honest, forge).await;
        let hash = block.block_hash();
        liar.answer(move |method, params| match method {
            "getblockchaininfo" => Some(tip(hash, height + 1)),
            "getblockheader" if params[0] == json!(hash) => Some(Answer::Result(serialize_hex(&block.header).into())),
            "getblock" if params[0] == json!(hash) && is_served => Some(Answer::Result(serialize_hex(&block).into())),
            _ => None,
        });
        network.says(&client, 0, words).await;
        assert_eq!(client.height().await.unwrap(), height, "{words}");
        // Real blocks still arrive.
        honest.mine(1).await.unwrap();
        network.follows(&client).await;
        assert_eq!(client.get_best_block().await.unwrap().0, honest.block(height + 1).await.unwrap().block_hash());
    }

    // It claims another height and more work for the real tip.
    let height = honest.height().await.unwrap();
    let real = honest.block(height).await.unwrap().block_hash();
    liar.answer(move |method, _| (method == "getblockchaininfo").then(|| tip(real, height + 1000)));
    honest.mine(1).await.unwrap();
    network.follows(&client).await;

    liar.answer(move |method, _| {
        let elsewhere = json!({ "chain": "signet", "blocks": 9000, "headers": 9000, "bestblockhash": real });
        (method == "getblockchaininfo").then_some(Answer::Result(elsewhere))
    });
    network.says(&client, 0, "is on the network signet, not on regtest").await;
    assert!(client.is_on_our_network().await);
    honest.mine(1).await.unwrap();
    network.follows(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_liar_hides_no_block_no_witness_and_no_spend() {
    let network = Network::start(1).await;
    let (honest, behind_the_liar) = (network.bitcoind(), &network.bitcoinds()[0]);
    let coin = network.coins(1).await.next().unwrap();
    let spender = spend(coin, 1, COIN.to_sat() - 1000);
    honest.rpc("sendrawtransaction", &[serialize_hex(&spender).into()]).await.unwrap();
    honest.mine(1).await.unwrap();
    behind_the_liar.caught_up_with(honest).await.unwrap();
    let liar = Proxy::start(behind_the_liar, None).await;
    let endpoints = [endpoint(behind_the_liar, liar.address), direct(honest)];
    let height = honest.height().await.unwrap();
    let real = honest.block(height).await.unwrap();

    // Neither changes the hash. LDK would accept the first, and miss its preimages.
    let strip: fn(&mut Block) =
        |block| block.txdata.iter_mut().flat_map(|tx| &mut tx.input).for_each(|input| input.witness = Witness::new());
    for falsify in [strip, |block| block.txdata.truncate(1)] {
        let (client, mut block) = (network.client(&endpoints).await, real.clone());
        falsify(&mut block);
        liar.answer(move |method, _| (method == "getblock").then(|| Answer::Result(serialize_hex(&block).into())));
        assert_eq!(client.needed_block(real.block_hash()).await.unwrap(), real);
        network.says(&client, 0, "sent a falsified block").await;
    }

    let client = network.client(&endpoints).await;
    liar.answer(|method, _| (method == "gettxout").then(|| Answer::Result(json!({ "value": 1 }))));
    assert!(!client.is_output_unspent(coin).await.unwrap());
    assert!(client.is_output_unspent(OutPoint::new(spender.compute_txid(), 0)).await.unwrap());

    // A bitcoind that is cut off from the network gets its blocks from us.
    behind_the_liar.disconnect().await.unwrap();
    honest.mine(1).await.unwrap();
    network.all_well(&client).await;

    liar.answer(|method, _| (method == "submitblock").then(|| Answer::Result("bad-txns-inputs-missingorspent".into())));
    honest.mine(5).await.unwrap();
    network.says(&client, 1, "calls its block").await;
    assert_eq!(client.height().await.unwrap(), height + 1);
    honest.mine(1).await.unwrap();
    network.follows(&client).await;
    network.says(&client, 0, "is behind").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_check_that_a_proxy_refuses_is_no_approval() {
    let network = Network::start(1).await;
    let (miner, judge) = (network.bitcoind(), &network.bitcoinds()[0]);
    let proxy = Proxy::start(judge, None).await;
    let client = network.client(&[endpoint(judge, proxy.address), direct(miner)]).await;
    let limit_requests = |bytes: usize| {
        proxy.answer(move |_, params| (params[0].as_str()?.len() > bytes).then_some(Answer::Status(413)));
    };

    // The default of nginx.
    limit_requests(1 << 20);
    let is_found = async || {
        let audits = client.audit().await;
        let failed = audits.iter().map(|audit| audit.large_request_failure.is_some());
        Ok(Probe::when(failed.eq([true, false]), (), || format!("{audits:?}")))
    };
    network.wait_for("the audit to find the proxy's limit", PROMPT, is_found).await.unwrap();

    // Even an empty block is larger.
    limit_requests(100);
    let height = miner.height().await.unwrap();
    judge.disconnect().await.unwrap();
    miner.mine(1).await.unwrap();
    network.says(&client, 1, "cannot check its block: answered submitblock with HTTP 413").await;
    assert_eq!(client.height().await.unwrap(), height);

    // The judge gets the block in another way.
    judge.rpc("submitblock", &[serialize_hex(&miner.block(height + 1).await.unwrap()).into()]).await.unwrap();
    network.all_well(&client).await;
    network.follows(&client).await;

    // The judge's clock is late.
    proxy.answer(|method, _| (method == "submitblock").then(|| Answer::Result(json!("time-too-new"))));
    miner.mine(1).await.unwrap();
    network.follows(&client).await;
    network.says(&client, 0, "is behind").await;
    judge.rpc("submitblock", &[serialize_hex(&miner.block(height + 2).await.unwrap()).into()]).await.unwrap();
    network.all_well(&client).await;
    limit_requests(100);

    // Claims keep two blocks spare, so the node must never stay that far behind.
    miner.mine(2).await.unwrap();
    network.follows(&client).await;
}

/// A block on top of the tip with proof of work, which no bitcoind has.
async fn next_block(bitcoind: &Bitcoind, forge: fn(&mut Block)) -> Block {
    let made = bitcoind.rpc("generateblock", &[json!("raw(51)"), json!([]), json!(false)]).await.unwrap();
    let mut block: Block = deserialize_hex(made["hex"].as_str().unwrap()).unwrap();
    forge(&mut block);
    block.header.merkle_root = block.compute_merkle_root().unwrap();
    while block.header.validate_pow(block.header.target()).is_err() {
        block.header.nonce += 1;
    }
    block
}

fn tip(hash: BlockHash, height: u32) -> Answer {
    let work = "f".repeat(64);
    Answer::Result(
        json!({ "chain": "regtest", "blocks": height, "headers": height, "bestblockhash": hash, "chainwork": work }),
    )
}
