//! Compares the ledger with bitcoind and the peers' books. It takes no amount from our node.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, Amount, Network, ScriptBuf, Transaction, Txid};
use holdfast_local::{Counterparty, Probe};
use holdfast_proto::node::v1::{self, LedgerEntryKind as Kind};
use holdfast_softhsm_tests::{PROMPT, Scene, coins::scan, ledger::Entries, onchain::ANCHOR_SAT};
use ldk_node::{ChannelDetails, Event};
use serde_json::{Value, json};

/// More than a sweep costs in these histories.
pub const SWEEP_MSAT: i64 = 5_000_000;
/// The account of the payments that a restore has found.
const UNKNOWN: &str = "channel:unknown";
/// The node reports no difference up to this.
const DUST_MSAT: i64 = 547_000;

pub struct Judge<'a> {
    scene: &'a Scene,
    /// The ledger before the first step.
    before: Entries,
    descriptors: Value,
    /// What the payers have reported. [`Self::lightning`] adds what the payees have.
    pub totals: Lightning,
    pub forwarded_msat: u64,
    /// What the channels' accounts must lack: payments from before the first step, and those that a restore has lost.
    forgotten: Lightning,
    /// The part of that from before the first step.
    earlier: Lightning,
    /// Each payment that a peer may receive, and each withdrawal that was ordered.
    pub payments_msat: Vec<u64>,
    pub withdrawals_sat: Vec<u64>,
    /// The deposits that are in the mempool or in a block, in satoshi.
    pub deposits: Vec<(Txid, u64)>,
    pub closes: usize,
    /// The accounts of the channels that a restore has closed, our last share according to the peer, and the cost of
    /// the commitment.
    pub given_up: Vec<(String, i64, i64)>,
    /// The same accounts, by how many millisatoshi our share had grown since the backup, and the height of the restore.
    pub unbooked: Vec<(String, i64, u32)>,
}

#[derive(Clone, Copy, Default)]
pub struct Lightning {
    pub received_msat: u64,
    pub earned_msat: u64,
    sent_msat: u64,
}

impl<'a> Judge<'a> {
    pub async fn new(scene: &'a Scene) -> Result<Self> {
        scene.balances().await?;
        let (ours, payments_msat) = (scene.ok(&["wallet", "descriptors"]), peers_received_msat(scene));
        let earlier = Lightning { sent_msat: payments_msat.iter().sum(), ..Lightning::default() };
        Ok(Self {
            scene,
            before: scene.entries().await?,
            descriptors: Value::from_iter(
                ["receive", "receive_taproot", "change"].map(|key| json!({ "desc": ours[key], "range": 300 })),
            ),
            totals: Lightning::default(),
            forwarded_msat: 0,
            forgotten: earlier,
            earlier,
            payments_msat,
            withdrawals_sat: vec![],
            deposits: vec![],
            closes: 0,
            given_up: vec![],
            unbooked: vec![],
        })
    }

    /// Waits until the ledger shows what bitcoind and the peers show.
    pub async fn agrees(&self) -> Result<Entries> {
        let agrees = async || {
            let entries = self.scene.entries().await?;
            let wrong: Vec<_> = self.figures(&entries).await?.into_iter().filter(|(_, is, must)| is != must).collect();
            Ok(Probe::when(wrong.is_empty(), entries.clone(), || {
                format!("(what, is, must be) {wrong:?} in\n{}", lines(&entries))
            }))
        };
        self.scene.wait_for("the ledger to agree with bitcoind and the peers", PROMPT, agrees).await
    }

    /// The same for the wallet alone. Returns its value in millisatoshi.
    pub async fn wallet_agrees(&self) -> Result<i64> {
        let agrees = async || {
            let (is, must) = (self.scene.entries().await?.balance_msat("wallet"), self.wallet_msat().await?);
            Ok(Probe::when(is == must, must, || format!("the wallet has {is} msat, must have {must}")))
        };
        self.scene.wait_for("the ledger to agree with bitcoind", PROMPT, agrees).await
    }

    /// The node must book what each given-up channel has moved in lost commits. It must report what it has not found
    /// again of that, for a day and unless it is dust, and no other difference in a close.
    pub async fn explains_the_closes(&self) -> Result<()> {
        let reported_msat = self.scene.ledger_is_equal().await?.unexplained_close_msat;
        let unknown = of_unknown(&self.scene.entries().await?);
        self.has_passed_on(&unknown)?;
        let height = self.scene.bitcoind().height().await?;
        // Each remainder, and the height of the newest restore whose channel had settled when it last changed.
        let (mut remainders, mut restored) = (BTreeMap::<&str, (i64, u32)>::new(), 0u32);
        for entry in &unknown.0 {
            if let Some((.., at)) = self.unbooked.iter().find(|(account, ..)| is_of(entry, account)) {
                restored = restored.max(*at);
            } else if matches!(entry.kind(), Kind::Lost | Kind::Recovery) {
                let remainder = remainders.entry(&entry.reference).or_default();
                *remainder = (remainder.0 + entry.change_msat, restored);
            }
        }
        let (mut least_msat, mut most_msat) = (0, 0);
        for (msat, restored) in remainders.into_values().filter(|(msat, _)| msat.abs() > DUST_MSAT) {
            least_msat += if height < restored + 144 { msat.abs() } else { 0 };
            most_msat += msat.abs();
        }
        let expected = least_msat..=most_msat;
        println!("closes differ by {reported_msat} msat");
        ensure!(expected.contains(&reported_msat), "closes must differ by {expected:?} msat");
        Ok(())
    }

    /// The unknown channel must be empty, and have got from each channel what the peer says that it has moved.
    fn has_passed_on(&self, unknown: &Entries) -> Result<()> {
        let all = lines(unknown);
        ensure!(unknown.balance_msat(UNKNOWN) == 0, "the unknown channel has money:\n{all}");
        for (account, grown_msat, _) in &self.unbooked {
            let passed_msat = unknown.balance_msat(account);
            // A commitment rounds our share to satoshi, and gives dust to the miners.
            let is_right =
                (passed_msat - grown_msat).abs() <= 1000 || passed_msat.abs().max(grown_msat.abs()) <= DUST_MSAT;
            ensure!(is_right, "{account} has grown by {grown_msat} msat, and got {passed_msat}:\n{all}");
        }
        Ok(())
    }

    /// Fails if the unknown channel has anything but lost payments, each once, what given-up channels have passed on,
    /// and remainders.
    fn has_found_only_the_lost(&self, entries: &Entries) -> Result<()> {
        let unknown = of_unknown(entries);
        let all = lines(&unknown);
        for entry in &unknown.0 {
            let is_same = |other: &&v1::LedgerEntry| other.kind == entry.kind && other.reference == entry.reference;
            let is_allowed = match entry.kind() {
                Kind::Received | Kind::Sent | Kind::RoutingFee => entries.0.iter().filter(is_same).count() == 1,
                Kind::Lost => is_of(entry, "outside"),
                Kind::Recovery => {
                    is_of(entry, "outside") || self.unbooked.iter().any(|(account, ..)| is_of(entry, account))
                }
                _ => false,
            };
            ensure!(is_allowed, "no restore explains {entry:?}:\n{all}");
        }
        // The payees are our peers, so they get all that we pay.
        let paid_msat = -unknown.change_msat(Kind::Sent) - unknown.change_msat(Kind::RoutingFee);
        let lost = self.forgotten.minus(self.earlier);
        let is_lost = (0..=lost.received_msat.cast_signed()).contains(&unknown.change_msat(Kind::Received))
            && (0..=lost.sent_msat.cast_signed()).contains(&paid_msat);
        ensure!(is_lost, "the node has found more than was lost:\n{all}");
        Ok(())
    }

    /// Once all channels are closed and swept, the wallet has all the money, and only dust is lost.
    pub async fn finds_all_in_the_wallet(&self) -> Result<()> {
        let entries = self.agrees().await?;
        let all = lines(&entries);
        ensure!(entries.balance_msat("outside") == -entries.balance_msat("wallet"), "a channel has money:\n{all}");
        for (account, share_msat, cost_msat) in &self.given_up {
            let claims = entries.0.iter().filter(|entry| entry.kind() == Kind::Claim).cloned().collect();
            let claimed_msat = -Entries(claims).balance_msat(account);
            let is_whole = (0..cost_msat + 1000).contains(&(share_msat - claimed_msat));
            ensure!(is_whole, "{account} had {share_msat} msat, and has paid {claimed_msat}:\n{all}");
        }
        // Only the unknown channel has the remainder of a restore.
        self.has_passed_on(&of_unknown(&entries))?;
        let of = |kind| entries.0.iter().filter(move |entry| entry.kind() == kind && !is_of(entry, UNKNOWN));
        // A share below the dust limit has no output.
        let is_dust = of(Kind::Lost).all(|entry| entry.amount_msat < 546_000);
        ensure!(is_dust && of(Kind::Lost).count() <= self.closes, "more than dust is lost:\n{all}");
        for kind in [Kind::Penalty, Kind::Recovery, Kind::Opening] {
            ensure!(of(kind).count() == 0, "the history has a {kind:?}:\n{all}");
        }
        for kind in [Kind::Received, Kind::Deposit, Kind::Withdrawal] {
            ensure!(entries.change_msat(kind) != self.before.change_msat(kind), "the history has no {kind:?}");
        }
        Ok(())
    }

    /// The payments that the ledger must have.
    pub fn lightning(&self) -> Lightning {
        self.all_lightning().minus(self.forgotten)
    }

    /// Notes that the database is back at the moment when [`Self::lightning`] returned `then`.
    pub fn forget_since(&mut self, then: Lightning) {
        self.forgotten = self.all_lightning().minus(then);
    }

    fn all_lightning(&self) -> Lightning {
        let sent_msat = peers_received_msat(self.scene).iter().sum::<u64>().saturating_sub(self.forwarded_msat);
        Lightning { sent_msat, ..self.totals }
    }

    /// What the ledger says, and what it must say. Fails if anything was paid twice, because no wait undoes that.
    async fn figures(&self, entries: &Entries) -> Result<Vec<(String, i64, i64)>> {
        self.has_found_only_the_lost(entries)?;
        let mut all = vec![("wallet".into(), entries.balance_msat("wallet"), self.wallet_msat().await?)];
        for (account, msat) in shares_msat(self.scene) {
            all.push((account.clone(), entries.balance_msat(&account), msat));
        }
        let lightning = self.lightning();
        let mempool = self.scene.bitcoind().mempool().await?;
        let deposited: u64 = self.deposits.iter().filter(|(txid, _)| !mempool.contains(txid)).map(|(_, sat)| sat).sum();
        let withdrawn = self.coins_sat(json!([format!("addr({})", elsewhere())])).await?;
        for (kind, msat) in [
            (Kind::Received, lightning.received_msat.cast_signed()),
            (Kind::Sent, -lightning.sent_msat.cast_signed()),
            (Kind::ForwardFee, lightning.earned_msat.cast_signed()),
            (Kind::Deposit, deposited.cast_signed() * 1000),
            (Kind::Withdrawal, -withdrawn.iter().sum::<u64>().cast_signed() * 1000),
        ] {
            let earlier_msat = self.before.change_msat(kind) + of_unknown(entries).change_msat(kind);
            all.push((format!("{kind:?}"), entries.change_msat(kind) - earlier_msat, msat));
        }
        let twice = (
            surplus(&withdrawn, &self.withdrawals_sat),
            surplus(&peers_received_msat(self.scene), &self.payments_msat),
        );
        ensure!(twice == (None, None), "a withdrawal (sat) or a payment (msat) was made twice: {twice:?}");
        Ok(all)
    }

    async fn wallet_msat(&self) -> Result<i64> {
        Ok(self.coins_sat(self.descriptors.clone()).await?.iter().sum::<u64>().cast_signed() * 1000)
    }

    /// The confirmed coins of these descriptors, according to bitcoind.
    async fn coins_sat(&self, descriptors: Value) -> Result<Vec<u64>> {
        let found = scan(self.scene.bitcoind(), descriptors).await?;
        let sat = |coin: &Value| Ok(Amount::from_btc(coin["amount"].as_f64().context("an amount")?)?.to_sat());
        found["unspents"].as_array().context("coins")?.iter().map(sat).collect()
    }
}

impl Lightning {
    /// Saturates, because a payee may report a payment a moment after its payer.
    fn minus(self, other: Self) -> Self {
        Self {
            received_msat: self.received_msat.saturating_sub(other.received_msat),
            earned_msat: self.earned_msat.saturating_sub(other.earned_msat),
            sent_msat: self.sent_msat.saturating_sub(other.sent_msat),
        }
    }
}

/// The account of each open channel, and our share of it according to the peer.
pub fn shares_msat(scene: &Scene) -> Vec<(String, i64)> {
    let share = |channel: ChannelDetails| {
        // Each side can send what it has beyond its reserve and, if it is the funder, the anchors.
        let anchors_sat = |is_funder| if is_funder { 2 * ANCHOR_SAT } else { 0 };
        let ours_msat = if channel.inbound_capacity_msat > 0 {
            let kept_sat = channel.counterparty_unspendable_punishment_reserve + anchors_sat(!channel.is_outbound);
            channel.inbound_capacity_msat + kept_sat * 1000
        } else {
            let kept_sat = channel.unspendable_punishment_reserve.unwrap_or(0) + anchors_sat(channel.is_outbound);
            (channel.channel_value_sats - kept_sat) * 1000 - channel.outbound_capacity_msat
        };
        (format!("channel:{}", channel.channel_id), ours_msat.cast_signed())
    };
    scene.counterparties().iter().flat_map(Counterparty::channels).map(share).collect()
}

/// What a commitment takes from the channel's funder: its fee and its anchors.
pub fn commitment_cost_msat(capacity_sat: i64, commitment: &Transaction) -> i64 {
    let values = commitment.output.iter().map(|output| output.value.to_sat());
    (capacity_sat - values.filter(|sat| *sat != ANCHOR_SAT).sum::<u64>().cast_signed()) * 1000
}

/// Where all withdrawals go. Nobody spends from it.
pub fn elsewhere() -> Address {
    Address::p2wsh(&ScriptBuf::from_bytes(b"withdrawals".to_vec()), Network::Regtest)
}

/// The entries of the unknown channel.
fn of_unknown(entries: &Entries) -> Entries {
    Entries(entries.0.iter().filter(|entry| is_of(entry, UNKNOWN)).cloned().collect())
}

fn is_of(entry: &v1::LedgerEntry, account: &str) -> bool {
    entry.from_account == account || entry.to_account == account
}

fn peers_received_msat(scene: &Scene) -> Vec<u64> {
    let amount = |event| if let Event::PaymentReceived { amount_msat, .. } = event { Some(amount_msat) } else { None };
    scene.counterparties().iter().flat_map(Counterparty::events).filter_map(amount).collect()
}

/// An amount that was paid more often than it was ordered.
fn surplus(paid: &[u64], ordered: &[u64]) -> Option<u64> {
    let count = |all: &[u64], amount: &u64| all.iter().filter(|one| *one == amount).count();
    paid.iter().find(|amount| count(paid, amount) > count(ordered, amount)).copied()
}

fn lines(entries: &Entries) -> String {
    let line = |entry: &v1::LedgerEntry| {
        let (kind, msat, reversal) = (entry.kind(), entry.amount_msat, if entry.reversal { " reversal" } else { "" });
        format!(
            "{kind:?}{reversal} {msat}: {:.16} -> {:.16} {:.8}",
            entry.from_account, entry.to_account, entry.reference
        )
    };
    entries.0.iter().map(line).collect::<Vec<_>>().join("\n")
}
