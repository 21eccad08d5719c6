//! HTLCs that stay in flight, transactions in the mempool, and a ledger of who spent which output.

use std::collections::{HashMap, HashSet};

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, OutPoint, Transaction, TxOut, Txid};
use holdfast_local::{Bitcoind, Counterparty, Deployment, Probe, operator::Client, wait::is_unanswered};
use holdfast_proto::node::v1;
use ldk_node::lightning_types::payment::{PaymentHash, PaymentPreimage};

use crate::{PROMPT, Scene, secret};

/// A payment that its receiver neither claims nor fails until the test says so.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    pub preimage: PaymentPreimage,
    pub hash: PaymentHash,
    pub amount_sat: u64,
}

impl Scene {
    /// `from` pays `to`, which holds the payment.
    pub async fn hold(&self, from: &Counterparty, to: &Counterparty, amount_sat: u64) -> Result<Held> {
        let held = Held::new(amount_sat);
        let invoice = to.hold_invoice(amount_sat * 1000, held.hash).await?;
        from.pay(&invoice).await?;
        self.held_by(to, held).await
    }

    /// We pay `to`, which holds the payment.
    pub async fn hold_ours(&self, to: &Counterparty, amount_sat: u64) -> Result<Held> {
        let held = Held::new(amount_sat);
        let invoice = to.hold_invoice(amount_sat * 1000, held.hash).await?;
        let (_, mut client) = self.leader().await?;
        let request = v1::PayInvoiceRequest { wait: Some(Default::default()), ..self.ordered(&invoice).await? };
        self.explain(client.pay_invoice(request).await.map_err(Into::into))?;
        self.held_by(to, held).await
    }

    /// The same with the `holdfast` command, which signs an order.
    pub async fn hold_ordered(&self, to: &Counterparty, amount_sat: u64) -> Result<Held> {
        let held = Held::new(amount_sat);
        // It exits with an error, because the payment is still pending.
        self.cli(&["pay", &to.hold_invoice(amount_sat * 1000, held.hash).await?, "--wait", "1s"]);
        self.held_by(to, held).await
    }

    /// We forward a payment. `to` claims it, but `from` halts before we can claim it there.
    pub async fn half_settled(&self, from: &Counterparty, to: &Counterparty, amount_sat: u64) -> Result<Held> {
        let held = self.hold(from, to, amount_sat).await?;
        self.in_flight(1).await?;
        from.halt().await?;
        to.claim(held.preimage, held.amount_sat * 1000).await?;
        let settled = async || {
            let pending = self.channel_with(to).await?.pending_htlc_count;
            Ok(Probe::when(pending == 0, (), || format!("{pending} payments in flight")))
        };
        self.wait_for("the receiver's part of the payment to settle", PROMPT, settled).await?;
        Ok(held)
    }

    async fn held_by(&self, to: &Counterparty, held: Held) -> Result<Held> {
        let arrived = async || Ok(Probe::when(to.holds(held.hash), (), || format!("{:?}", to.events().last())));
        self.wait_for("a payment to be held", PROMPT, arrived).await?;
        Ok(held)
    }

    /// Waits until each of our channels has this number of HTLCs in flight.
    pub async fn in_flight(&self, htlcs: i32) -> Result<()> {
        let committed = async || {
            let channels = self.channels().await?;
            let pending: Vec<i32> = channels.iter().map(|channel| channel.pending_htlc_count).collect();
            Ok(Probe::when(pending.iter().all(|pending| *pending == htlcs), (), || format!("{pending:?}")))
        };
        self.wait_for("HTLCs in flight", PROMPT, committed).await
    }

    pub async fn utxos(&self) -> Result<Vec<v1::Utxo>> {
        let ask = async |mut client: Client| client.list_utxos(v1::ListUtxosRequest::default()).await;
        Ok(self.explain(self.operator().ask("our coins", PROMPT, ask).await)?.utxos)
    }

    /// Our channel with `peer`.
    pub async fn channel_with(&self, peer: &Counterparty) -> Result<v1::Channel> {
        let peer = peer.node_id().to_string();
        let channels = self.channels().await?;
        channels.into_iter().find(|channel| channel.counterparty == peer).context("a channel with the peer")
    }

    /// Force-closes from our side. The answer comes after the commit, so the next leader knows about it.
    pub async fn force_close(&self, channel: &v1::Channel) -> Result<()> {
        let (_, mut client) = self.leader().await?;
        let channel_id = channel.channel_id.clone();
        let request = v1::CloseChannelRequest { channel_id, force: true, ..Default::default() };
        self.explain(client.close_channel(request).await.map_err(Into::into))?;
        Ok(())
    }

    /// Force-closes the channel with `peer`, and returns our commitment. A running peer would race it with its own.
    pub async fn publish_commitment(&self, peer: &Counterparty) -> Result<Transaction> {
        let channel = self.channel_with(peer).await?;
        let was_running = peer.is_running();
        peer.halt().await?;
        self.force_close(&channel).await?;
        let ours = self.winning_spender("our commitment", outpoint(&channel.funding_outpoint)?).await?;
        if was_running {
            peer.resume().await?;
        }
        Ok(ours)
    }

    /// Like [`Self::unconfirmed_spender`], and keeps others from replacing it.
    pub async fn winning_spender(&self, what: &str, outpoint: OutPoint) -> Result<Transaction> {
        let tx = self.unconfirmed_spender(what, outpoint).await?;
        let bonus = [tx.compute_txid().to_string().into(), 0.into(), 1_000_000.into()];
        self.bitcoind().rpc("prioritisetransaction", &bonus).await?;
        Ok(tx)
    }

    /// Waits until the mempool has this transaction, and returns it.
    pub async fn unconfirmed(&self, txid: Txid) -> Result<Transaction> {
        self.explain(self.bitcoind().has_unconfirmed(&[txid]).await)?;
        self.explain(self.bitcoind().unconfirmed(txid).await)
    }

    /// Waits for a transaction in the mempool that pays `address`, and returns it.
    pub async fn unconfirmed_payment(&self, address: &Address) -> Result<Transaction> {
        let script = address.script_pubkey();
        let pays = |tx: &Transaction| tx.output.iter().any(|output| output.script_pubkey == script);
        self.first_unconfirmed(&format!("a payment to {address}"), pays).await
    }

    /// Waits for a transaction in the mempool that spends `outpoint`, and returns it.
    pub async fn unconfirmed_spender(&self, what: &str, outpoint: OutPoint) -> Result<Transaction> {
        self.first_unconfirmed(what, |tx| tx.input.iter().any(|input| input.previous_output == outpoint)).await
    }

    async fn first_unconfirmed(&self, what: &str, is_it: impl Fn(&Transaction) -> bool) -> Result<Transaction> {
        let find = async || {
            let mempool = mempool(self.bitcoind()).await?;
            let found = mempool.iter().find(|tx| is_it(tx)).cloned();
            Ok(Probe::some(found, || format!("{} other transactions in the mempool", mempool.len())))
        };
        self.wait_for(what, PROMPT, find).await
    }

    /// Mines `step` blocks at a time until the wallet has swept all closed channels, every coin is confirmed, and
    /// `enough` agrees.
    pub async fn mine_until_swept(&self, step: u32, enough: impl Fn(&v1::GetBalanceResponse) -> bool) -> Result<()> {
        /// More than an HTLC's expiry and the delay of its output together.
        const MOST_BLOCKS: u32 = 1000;
        self.mine(step).await?;
        let swept = async || {
            let balance = self.balance().await?;
            let done = balance.closing_sat == 0 && balance.onchain_pending_sat == 0 && enough(&balance);
            Ok(Probe::when(done, (), || format!("{balance:?}")))
        };
        self.mine_until("our coins to be in the wallet", step, MOST_BLOCKS, swept).await
    }

    /// The same until a channel's balance has moved to the wallet, for at most `fees_sat`.
    pub async fn mine_until_recovered(&self, step: u32, before: &v1::GetBalanceResponse, fees_sat: i64) -> Result<()> {
        let total = |balance: &v1::GetBalanceResponse| balance.onchain_confirmed_sat + balance.lightning_sat;
        let enough = |now: &v1::GetBalanceResponse| {
            now.lightning_sat < before.lightning_sat && total(now) + fees_sat >= total(before)
        };
        self.mine_until_swept(step, enough).await
    }
}

impl Held {
    pub fn new(amount_sat: u64) -> Self {
        let (preimage, hash) = secret();
        Self { preimage: PaymentPreimage(preimage), hash: PaymentHash(hash), amount_sat }
    }
}

pub async fn mempool(bitcoind: &Bitcoind) -> Result<Vec<Transaction>> {
    let mut all = Vec::new();
    for txid in bitcoind.mempool().await? {
        // It may have been confirmed or replaced since it was listed.
        match bitcoind.unconfirmed(txid).await {
            Ok(tx) => all.push(tx),
            Err(error) if is_unanswered(&error) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(all)
}

/// The output of `amount_sat`.
pub fn output_of(tx: &Transaction, amount_sat: u64) -> OutPoint {
    let vout = tx.output.iter().position(|output| output.value.to_sat() == amount_sat);
    let vout = vout.unwrap_or_else(|| panic!("no output of {amount_sat} sat: {:?}", tx.output));
    OutPoint { txid: tx.compute_txid(), vout: vout as u32 }
}

pub fn outpoint(text: &str) -> Result<OutPoint> {
    text.parse().with_context(|| format!("{text:?} is not an outpoint (txid:vout)"))
}

/// Every transaction in the best chain, and which of them are ours.
pub struct Ledger {
    transactions: HashMap<Txid, (u32, Transaction)>,
    spenders: HashMap<OutPoint, Txid>,
    ours: HashSet<Txid>,
}

impl Ledger {
    /// Reads the whole chain. Ours are the transactions after block `since` that created `coins`, and their ancestors,
    /// for example second-level HTLC transactions. `commitments` belong to both sides, and `theirs` to a peer.
    pub async fn read(
        deployment: &Deployment,
        commitments: &[&Transaction],
        theirs: &[&Transaction],
        coins: &[v1::Utxo],
        since: u32,
    ) -> Result<Self> {
        let bitcoind = deployment.bitcoind();
        let mut ledger = Self { transactions: HashMap::new(), spenders: HashMap::new(), ours: HashSet::new() };
        for height in 1..=bitcoind.height().await? {
            for tx in bitcoind.block(height).await?.txdata {
                let txid = tx.compute_txid();
                ledger.spenders.extend(tx.input.iter().map(|input| (input.previous_output, txid)));
                ledger.transactions.insert(txid, (height, tx));
            }
        }
        let others: HashSet<Txid> = commitments.iter().chain(theirs).map(|tx| tx.compute_txid()).collect();
        let unconfirmed: Vec<_> = coins.iter().filter(|coin| coin.block_height.is_none()).collect();
        ensure!(unconfirmed.is_empty(), "the wallet has unconfirmed coins: {unconfirmed:?}");
        let mut ahead = coins.iter().map(|coin| Ok(outpoint(&coin.outpoint)?.txid)).collect::<Result<Vec<_>>>()?;
        while let Some(txid) = ahead.pop() {
            let (height, tx) =
                ledger.transactions.get(&txid).context("the block chain has no transaction of one of our coins")?;
            if *height > since && !others.contains(&txid) && ledger.ours.insert(txid) {
                ahead.extend(tx.input.iter().map(|input| input.previous_output.txid));
            }
        }
        Ok(ledger)
    }

    /// The transaction that spent an output, and whether it is ours.
    pub fn spender(&self, outpoint: OutPoint) -> Option<(&Transaction, bool)> {
        let txid = self.spenders.get(&outpoint)?;
        Some((&self.transactions[txid].1, self.ours.contains(txid)))
    }

    /// The fees of all our transactions, in satoshi.
    pub fn our_fees(&self) -> Result<i64> {
        self.ours.iter().map(|txid| self.fee(&self.transactions[txid].1)).sum()
    }

    pub fn fee(&self, tx: &Transaction) -> Result<i64> {
        let value = |outpoint: &OutPoint| -> Result<u64> {
            let (_, from) =
                self.transactions.get(&outpoint.txid).context("the chain does not have the transaction of an input")?;
            Ok(from.output[outpoint.vout as usize].value.to_sat())
        };
        let spent: u64 = tx.input.iter().map(|input| value(&input.previous_output)).sum::<Result<u64>>()?;
        let made: u64 = tx.output.iter().map(|output| output.value.to_sat()).sum();
        ensure!(spent >= made, "a transaction pays out more than it spends");
        Ok((spent - made).try_into()?)
    }

    /// The outputs of a commitment, and who spent each: we (`Some(true)`), someone else (`Some(false)`) or nobody yet.
    pub fn outputs(&self, commitment: &Transaction) -> Vec<(TxOut, Option<bool>)> {
        let txid = commitment.compute_txid();
        let taken = |vout| self.spender(OutPoint { txid, vout }).map(|(_, ours)| ours);
        (0..).zip(&commitment.output).map(|(vout, output)| (output.clone(), taken(vout))).collect()
    }
}

/// The value of an anchor (BOLT 3).
pub const ANCHOR_SAT: u64 = 330;
