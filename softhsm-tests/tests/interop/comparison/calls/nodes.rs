//! Holdfast and an LND in the same position. Each has a channel with the hub, and they have one with each other, so that each
//! can forward to the other. Nothing here is timed.

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::Amount;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_softhsm_tests::{rest::text, secret};
use serde_json::json;

use super::table::{Facts, Inputs, Needs, PAYMENT_MSAT, WITHDRAWAL_KEY, WITHDRAWAL_SAT};
use crate::{
    comparison::contest::{Build, Node, coin, fill, until_funded, until_paid},
    peer::{Peer, json::list},
    stage::{CAPACITY_SAT, Stage, hash},
};

/// Payments in flight while a node ages. Forwards may take only a part of a channel's slots.
const WORKERS: usize = 16;
const WATCHTOWER_RESERVE: Amount = Amount::from_sat(5_000_000);
const DEPOSIT: Amount = Amount::from_sat(100_000);
/// The deposits form a chain in the mempool, whose length bitcoind limits.
const DEPOSITS_PER_BLOCK: u32 = 20;

#[derive(Clone, Copy, Debug)]
pub struct History {
    /// A node sends this many, receives this many, and forwards this many.
    pub payments: u32,
    pub deposits: u32,
}

impl History {
    pub fn new(payments: u32, deposits: u32) -> Result<Self> {
        // Forwards drain the hub's half of each channel. Half of that is left for their fees and the channel's reserves.
        let most = CAPACITY_SAT * 250 / PAYMENT_MSAT;
        ensure!(u64::from(payments) <= most, "COUNT must be at most {most}, is {payments}");
        Ok(Self { payments, deposits })
    }
}

pub struct Nodes<'a> {
    pub ours: Node<'a>,
    pub lnd: Node<'a>,
    stage: &'a Stage,
    lnd_peer: &'a dyn Peer,
    lnd_id: String,
}

impl<'a> Nodes<'a> {
    /// Takes the precautions of a node in production, funds LND's wallet, opens the channel between the two, and makes the
    /// withdrawal that the table looks up.
    pub async fn connect(build: &'a Build, lnd_peer: &'a dyn Peer) -> Result<Self> {
        let stage = &build.stage;
        // Until it has both, the signer keeps looking for them, which would count as idle cost.
        stage.signer().run(&["backup", "--kept-elsewhere"])?;
        stage.fill_reserve(WATCHTOWER_RESERVE).await?;
        let ours = Node::holdfast(build).await?;
        let lnd = Node::lnd("LND", stage, lnd_peer, None).await?;
        let coins = vec![coin(&lnd_peer.new_address()?, Amount::from_sat(5_000_000))?; 6];
        stage.bitcoind().pay(&coins).await?;
        let (address, amount) = (stage.peer.new_address()?, format!("{WITHDRAWAL_SAT}sat"));
        stage.ok(&["wallet", "send", &address, &amount, "--idempotency-key", WITHDRAWAL_KEY]);
        stage.mine(1).await?;
        until_funded(lnd_peer, stage.bitcoind().height().await?).await?;
        let nodes = Self { ours, lnd, stage, lnd_peer, lnd_id: lnd_peer.info()?.node_id };
        nodes.open_channel().await?;
        Ok(nodes)
    }

    async fn open_channel(&self) -> Result<()> {
        let Self { stage, lnd_peer, lnd_id, .. } = self;
        lnd_peer.connect(&stage.our_id, &stage.leader().await?.0.peer_address())?;
        stage
            .until("LND to open a channel", async || lnd_peer.open(&stage.our_id, CAPACITY_SAT, true), |()| true)
            .await?;
        stage.our_funding().await?;
        self.mine(6).await?;
        let usable =
            async || Ok(stage.channels().await?.into_iter().find(|it| it.counterparty == *lnd_id && it.usable));
        let channel = stage.until_some("our channel with LND", usable).await?;
        stage
            .until("LND's channels", async || lnd_peer.channels(), |all| all.iter().filter(|it| it.usable).count() == 2)
            .await?;
        for node_id in [&stage.our_id, lnd_id] {
            stage.knows_policy(&*stage.peer, &channel.short_channel_id, node_id).await?;
        }
        stage.we_know(&channel.short_channel_id).await?;
        // A default node refuses a push. Without a fee limit, LND cannot pay through the hub.
        fill(&self.lnd.rest, &self.ours.rest).await
    }

    /// Gives both nodes this history, on top of the one that they have.
    pub async fn add(&self, history: History) -> Result<()> {
        for number in 1..=history.deposits {
            let mut coins = Vec::new();
            for node in [&self.ours, &self.lnd] {
                coins.push(coin(text(&node.rest.get("/v1/newaddress").await?["address"]), DEPOSIT)?);
            }
            self.stage.bitcoind().pay(&coins).await?;
            if number.is_multiple_of(DEPOSITS_PER_BLOCK) || number == history.deposits {
                self.mine(1).await?;
            }
        }
        for (node, node_id, other) in
            [(&self.ours, &self.stage.our_id, &self.lnd), (&self.lnd, &self.lnd_id, &self.ours)]
        {
            let through =
                json!({ "last_hop_pubkey": BASE64_STANDARD.encode(hex::decode(node_id)?), "fee_limit_sat": 10 });
            let direct = json!({});
            let payments = async |_| {
                until_paid("a received payment", &node.hub, &node.rest, PAYMENT_MSAT, &direct).await?;
                until_paid("a sent payment", &node.rest, &node.hub, PAYMENT_MSAT, &direct).await?;
                until_paid("a forward", &node.hub, &other.rest, PAYMENT_MSAT, &through).await
            };
            let all = stream::iter(0..history.payments).map(payments).buffer_unordered(WORKERS);
            all.try_collect::<()>().await.with_context(|| node.name.to_owned())?;
        }
        Ok(())
    }

    /// Mines blocks, and waits until all nodes have them.
    pub async fn mine(&self, blocks: u32) -> Result<()> {
        self.stage.mine(blocks).await?;
        until_funded(self.lnd_peer, self.stage.bitcoind().height().await?).await
    }

    /// Call it after [`Self::add`], while the node's newest invoice is a paid one.
    pub async fn facts(&self, node: &Node<'_>, history: History) -> Result<Facts> {
        let info = node.rest.get("/v1/getinfo").await?;
        let invoices = node.rest.get("/v1/invoices?reversed=true&num_max_invoices=1").await?;
        let payments = node.rest.get("/v1/payments?reversed=true&max_payments=1").await?;
        let channels = node.rest.get("/v1/channels").await?;
        let common = list(&channels["channels"]).iter().find(|it| it["remote_pubkey"] != self.stage.peer_id);
        let sent_invoice = text(&payments["payments"][0]["payment_request"]).to_owned();
        Ok(Facts {
            node_id: text(&info["identity_pubkey"]).to_owned(),
            hub_id: self.stage.peer_id.clone(),
            chan_id: text(&common.context("the channel between the nodes has closed")?["chan_id"]).to_owned(),
            received_hash: hash(text(&invoices["invoices"][0]["payment_request"]))?,
            sent_hash: hash(&sent_invoice)?,
            sent_invoice,
            address: self.stage.peer.new_address()?,
            payments: history.payments,
            deposits: history.deposits,
        })
    }

    /// Prepares one call. The command and the gateway sign their own orders, but a client of the leader has to bring one.
    pub async fn inputs(&self, needs: Needs, with_order: bool) -> Result<Inputs> {
        let stage = self.stage;
        let mut inputs = Inputs { key: hex::encode(secret().0), ..Inputs::default() };
        match needs {
            Needs::Nothing => {}
            Needs::Invoice => {
                // A payer answers before its channel has removed the HTLC, and the next payment would wait for that.
                stage
                    .until("no HTLC", async || stage.peer.channels(), |all| all.iter().all(|it| it.htlcs == 0))
                    .await?;
                inputs.payee = stage.peer.invoice(PAYMENT_MSAT)?;
                if with_order {
                    inputs.order = stage.ordered(&inputs.payee).await?.order;
                }
            }
            Needs::Address => {
                inputs.payee = stage.peer.new_address()?;
                if with_order {
                    let amount = format!("{WITHDRAWAL_SAT}sat");
                    let signed = stage.ok(&[
                        "order",
                        "sign",
                        "payout",
                        &inputs.payee,
                        &amount,
                        "--idempotency-key",
                        &inputs.key,
                    ]);
                    inputs.order = BASE64_STANDARD.decode(text(&signed["order"]))?;
                }
            }
        }
        Ok(inputs)
    }
}
