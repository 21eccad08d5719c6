//! Judges what only the leader knows: its standbys and its money.

use std::time::Duration;

use holdfast_doctor::Check;
use holdfast_onchain::withdrawals::stranded::StrandedWithdrawal;
use holdfast_payments::forwarding::{burn_limit::StrandedBalance, slots::SlotUsage};
use holdfast_proto::node::v1::{
    self, Finding,
    FindingSeverity::{Note, Outage, Risk},
};
use holdfast_requests::quarantine::Suspect;

use super::burn;

/// `has_standby`, `balance`, `lost_channels` and `addresses_left` are absent if they did not arrive in time.
pub(super) struct Facts {
    pub has_standby: Option<bool>,
    pub database_behind: Option<String>,
    /// Whether only a payment from the wallet has proved that.
    pub has_only_unknown_payment: bool,
    pub is_loss_undecided: bool,
    /// Whether the wallet gives out no address, because a snapshot has lost the newest ones.
    pub needs_newest_address: bool,
    /// Whether the node waits for its peers after a long absence.
    pub is_listening: bool,
    pub difference_msat: i64,
    pub balance: Option<v1::GetBalanceResponse>,
    pub lost_channels: Option<usize>,
    pub without_policy: Vec<String>,
    /// The channels whose next step the signers refuse.
    pub stopped: Vec<String>,
    /// The channels whose next step the peer refuses.
    pub refused: Vec<String>,
    /// The channels whose peer keeps reporting an internal error.
    pub failing: Vec<String>,
    /// The channels whose HTLCs keep the rate of our commitments from rising.
    pub holding_rate: Vec<String>,
    /// The channels whose funder cannot pay for another HTLC.
    pub drained: Vec<String>,
    pub slots: Vec<SlotUsage>,
    pub stranded_balances: Vec<StrandedBalance>,
    /// The hashes of the payments that only a takeover can fail.
    pub stuck_payments: Vec<String>,
    /// The hash and the amount in millisatoshi of each payment to us whose payer has taken a part back.
    pub partly_collected: Vec<([u8; 32], u64)>,
    /// The channels whose monitors the leader could not read, and has archived.
    pub unreadable_monitors: Vec<String>,
    pub gossip_age: Option<Duration>,
    /// How many more addresses the node gives out if nobody pays to a recent one.
    pub addresses_left: Option<u32>,
    pub quarantine: v1::Quarantine,
    pub waiting_withdrawals: usize,
    pub stranded_withdrawals: Vec<StrandedWithdrawal>,
}

/// Judges how long the current commit has waited, and how long the leader's queries have waited for a locked table.
pub(super) fn judge_waits(commit: Option<Duration>, queries: Option<Duration>) -> Option<Finding> {
    let finding = match (commit, queries) {
        (_, Some(waited)) if waited > STUCK => format!(
            "another session has locked a table for {} s, as VACUUM FULL does: find it in pg_locks, and end it",
            waited.as_secs()
        ),
        (Some(waited), _) if waited > STUCK => format!("a commit has waited for {} s", waited.as_secs()),
        _ => return None,
    };
    Some(COMMIT.found("postgres", finding))
}

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let behind = if facts.has_only_unknown_payment { UNKNOWN_PAYMENT } else { BEHIND };
    let mut all: Vec<_> = facts.database_behind.iter().map(|why| behind.found("postgres", why)).collect();
    if facts.is_listening && facts.database_behind.is_none() {
        all.push(LISTENING.found("leader", "the node was away for long, and some peers have not answered yet"));
    }
    if facts.is_loss_undecided && facts.database_behind.is_none() {
        all.push(
            UNDECIDED.found("postgres", "lost commits may have carried out requests that the signers do not know"),
        );
    }
    if facts.needs_newest_address {
        all.push(ADDRESSES_LOST.found("wallet", "a snapshot has lost the addresses that were given out since"));
    }
    for v1::QuarantineEntry { name, crash, .. } in &facts.quarantine.entries {
        all.push(match name.parse() {
            Ok(Suspect::All) => CRASHING
                .found("replicas", format!("leaders keep crashing, and no cause was found. The last crash: {crash}")),
            _ => SET_ASIDE.found(name, format!("it is set aside, because it crashed leaders. The last crash: {crash}")),
        });
    }
    if facts.quarantine.searching {
        all.push(CRASHING.found("replicas", "leaders keep crashing, and this one is looking for the cause"));
    }
    if facts.has_standby == Some(false) {
        all.push(STANDBY.found("replicas", "no standby is ready to take over"));
    }
    if facts.gossip_age > Some(SILENT) {
        all.push(GRAPH.found("replicas", "the network graph is empty, or has had no news for a day"));
    }
    if facts.difference_msat != 0 {
        all.push(LEDGER.found("ledger", format!("it differs from the money by {}msat", facts.difference_msat)));
    }
    if let Some(count @ 1..) = facts.lost_channels {
        all.push(LOST.found("channels", format!("still open, although the guard or Postgres has lost them: {count}")));
    }
    if !facts.stopped.is_empty() {
        all.push(STOPPED.found("channels", format!("the signers refuse a step of {}", facts.stopped.join(", "))));
    }
    if !facts.refused.is_empty() {
        all.push(
            REFUSED.found("channels", format!("the peer keeps refusing an update of {}", facts.refused.join(", "))),
        );
    }
    if !facts.failing.is_empty() {
        let channels = facts.failing.join(", ");
        all.push(FAILING.found("channels", format!("the peer keeps reporting an internal error in {channels}")));
    }
    if !facts.holding_rate.is_empty() {
        let channels = facts.holding_rate.join(", ");
        all.push(RATE_HELD.found("channels", format!("a higher fee rate waits for the HTLCs of {channels}")));
    }
    if !facts.drained.is_empty() {
        let channels = facts.drained.join(", ");
        all.push(DRAINED.found("channels", format!("the peer cannot pay the fee for another HTLC in {channels}")));
    }
    for SlotUsage { channel, direction, used, slots } in facts.slots.iter().filter(|usage| usage.ratio() >= NEARLY_FULL)
    {
        all.push(FULL.found(
            &format!("channel {}", hex::encode(channel)),
            format!("{used} of its {slots} {direction} HTLC slots are in use"),
        ));
    }
    all.extend(facts.stranded_balances.iter().map(burn::judge));
    if !facts.stuck_payments.is_empty() {
        let hashes = facts.stuck_payments.join(", ");
        all.push(STUCK_PAYMENTS.found("payments", format!("pending without an HTLC since a channel closed: {hashes}")));
    }
    for (hash, amount_msat) in &facts.partly_collected {
        let what = format!("the payer has taken back a part of the {amount_msat} msat of {}", hex::encode(hash));
        all.push(PARTLY_COLLECTED.found("payments", what));
    }
    if !facts.unreadable_monitors.is_empty() {
        let channels = facts.unreadable_monitors.join(", ");
        all.push(
            UNREADABLE
                .found("channels", format!("the leader has archived the unreadable channel monitors of {channels}")),
        );
    }
    if !facts.without_policy.is_empty() {
        all.push(
            ONE_WAY.found("channels", format!("the peer has sent no policy for {}", facts.without_policy.join(", "))),
        );
    }
    if let Some(left @ ..=FEW_ADDRESSES) = facts.addresses_left {
        let check = if left == 0 { NO_ADDRESSES } else { ADDRESSES };
        all.push(
            check.found("wallet", format!("nobody has paid to its newest addresses, so it gives out only {left} more")),
        );
    }
    if facts.waiting_withdrawals > 0 {
        all.push(
            WAITING.found("wallet", format!("waiting for approval, or for a block: {}", facts.waiting_withdrawals)),
        );
    }
    for StrandedWithdrawal { key, coin, .. } in &facts.stranded_withdrawals {
        let finding = format!("the lost withdrawal {key:?} spends {coin}, whose transaction the wallet lacks");
        all.push(STRANDED.found("wallet", finding));
    }
    let Some(balance) = &facts.balance else {
        all.push(UNCHECKED.found("wallet", "the leader did not tell its balance in time"));
        return all;
    };
    if balance.reserve_missing_sat > 0 {
        all.push(RESERVE.found(
            "wallet",
            format!("its confirmed UTXOs lack {}sat of the wallet reserve", balance.reserve_missing_sat),
        ));
    }
    if let Some(newest) = balance.dropped_send_txids.last() {
        let count = balance.dropped_send_txids.len();
        let command = format!("holdfast wallet bump {newest} --chain --fee-rate RATE");
        let others = if count > 1 { ", and the same for each that `holdfast balance` then still lists" } else { "" };
        let finding = format!("the mempool lacks {count} of its transactions: run `{command}`{others}");
        all.push(DROPPED.found("wallet", finding));
    }
    if balance.underfunded_claim_count > 0 {
        all.push(
            CLAIMS.found("wallet", format!("claims that bid less than they need: {}", balance.underfunded_claim_count)),
        );
    }
    all
}

const SILENT: Duration = Duration::from_secs(24 * 3600);
const STUCK: Duration = Duration::from_secs(5);
/// As in the alert HoldfastChannelSlotsFull.
const NEARLY_FULL: f64 = 0.75;
/// Half of the addresses that may be unpaid in a row.
const FEW_ADDRESSES: u32 = 5_000;

const COMMIT: Check = Check {
    name: "postgres-commit",
    severity: Outage,
    risk: "payments wait",
    remedy: "the leader's log says why, for example a full disk or a missing standby",
};
const CRASHING: Check = Check {
    name: "leader-crashes",
    severity: Outage,
    risk: "payments wait, while the leader still watches the chain",
    remedy: "read the last leader's log, and report the crash: docs/how-to/alerts.md#see-what-is-in-quarantine",
};
const SET_ASIDE: Check = Check {
    name: "quarantine",
    severity: Risk,
    risk: "its payments wait, and a peer's channels close if an HTLC expires",
    remedy: "report the crash. `holdfast quarantine release NAME` takes it back: docs/how-to/alerts.md#see-what-is-in-quarantine",
};
const BEHIND: Check = Check {
    name: "database-behind",
    severity: Outage,
    risk: "the node moves no money until you decide",
    remedy: "put back a newer copy, or accept the loss: docs/how-to/recover.md",
};
const UNKNOWN_PAYMENT: Check = Check {
    remedy: "put back the machine's newest disk. Without one, accept the loss, and run `holdfast-signer guard \
        mark-restored` first only if the guard is from the same snapshot: docs/how-to/recover.md",
    ..BEHIND
};
const LISTENING: Check = Check {
    name: "listening",
    severity: Outage,
    risk: "payments and withdrawals wait, because a peer may still prove that this node is an old copy",
    remedy: "wait up to a minute: docs/how-to/recover.md#after-a-long-outage",
};
const UNDECIDED: Check = Check {
    name: "database-undecided",
    severity: Outage,
    risk: "new withdrawals and payments without an order wait, and lookups of unknown payments fail",
    remedy: "compare your books, and run `holdfast database decide --rest --failed`: docs/how-to/recover.md",
};
const ADDRESSES_LOST: Check = Check {
    name: "addresses-lost",
    severity: Risk,
    risk: "the node gives out no deposit address",
    remedy: "name the newest one in your books, with `holdfast database accept-loss --newest-address ADDRESS`: \
        docs/how-to/recover.md",
};
const LOST: Check = Check {
    name: "channels-lost",
    severity: Risk,
    risk: "they carry no payments, and your balances wait until their peers close them",
    remedy: "run `holdfast recover`: docs/how-to/recover.md",
};
const STOPPED: Check = Check {
    name: "channels-stopped",
    severity: Outage,
    risk: "they carry no payments, and close when an HTLC expires",
    remedy: "`holdfast channel list` shows why: docs/how-to/limits.md#a-channel-is-stuck",
};
const REFUSED: Check = Check {
    name: "channels-refused",
    severity: Risk,
    risk: "they carry no payments, and close when an HTLC expires",
    remedy: "the leader's log has the peer's warning: docs/reference/fees.md#if-a-peer-refuses-our-rate",
};
const FAILING: Check = Check {
    name: "channels-failing",
    severity: Risk,
    risk: "each error interrupts the payments with that peer, and a channel closes when an HTLC expires",
    remedy: "ask the peer's operator to look for `failing link` in LND's log. If the errors go on, force-close",
};
const RATE_HELD: Check = Check {
    name: "channels-rate-held",
    severity: Note,
    risk: "the commitments of all channels that you opened keep their old rate, so a force-close needs more of the \
     wallet reserve",
    remedy: "settle hold invoices, or wait until the HTLCs end: docs/reference/fees.md#the-peers-limit",
};
const DRAINED: Check = Check {
    name: "channels-funder-drained",
    severity: Risk,
    risk: "you can send only a few hundred sat at a time through such a channel, whatever your balance",
    remedy: "wait until fees fall, or close it: docs/how-to/channels.md#what-a-channel-can-send",
};
const FULL: Check = Check {
    name: "channel-slots",
    severity: Risk,
    risk: "when all are in use, payments through this channel fail",
    remedy: "settle hold invoices sooner, open another channel, or turn forwarding off: docs/how-to/channels.md#htlc-slots",
};
const STUCK_PAYMENTS: Check = Check {
    name: "payments-stuck",
    severity: Risk,
    risk: "they stay pending for as long as this replica leads, so you cannot refund them",
    remedy: "run `holdfast leader handover`. The next leader fails them",
};
const PARTLY_COLLECTED: Check = Check {
    name: "payment-partly-collected",
    severity: Risk,
    risk: "the node has the other parts, but the payment stays unpaid, so nobody credits them",
    remedy: "credit or refund them by hand: the ledger has the missing part as `lost`. This finding ends after about four weeks",
};
const UNREADABLE: Check = Check {
    name: "channel-monitor-unreadable",
    severity: Note,
    risk: "none for these channels, which never held your money. But the same damage could stop the node in another",
    remedy: "check the disks of Postgres, and report the leader's log: docs/how-to/recover.md#a-stored-record-is-damaged",
};
const ONE_WAY: Check = Check {
    name: "channels-one-way",
    severity: Note,
    risk: "you can pay over such a channel, but payers find no route through it",
    remedy: "close it, and open another. LND causes this if a reorganisation moves a new channel",
};
const WAITING: Check = Check {
    name: "withdrawals-waiting",
    severity: Note,
    risk: "they leave by themselves, so a repetition with a new idempotency key pays twice",
    remedy: "see `holdfast wallet withdrawals --open`",
};
const ADDRESSES: Check = Check {
    name: "addresses-unpaid",
    severity: Risk,
    risk: "new customers get no deposit address",
    remedy: "take an address for yourself with `holdfast address`, and pay a small amount to it: docs/how-to/wallet.md",
};
const NO_ADDRESSES: Check = Check {
    remedy: "pay a small amount to the first of `holdfast wallet addresses`, which counts as a deposit of its owner: \
        docs/how-to/wallet.md",
    ..ADDRESSES
};
const STANDBY: Check = Check {
    name: "replica-single",
    severity: Risk,
    risk: "payments stop if the leader dies",
    remedy: "start another replica. If one runs, its /readyz says what it lacks",
};
const GRAPH: Check = Check {
    name: "graph-stale",
    severity: Risk,
    risk: "payments to anybody but your peers find no route",
    remedy: "connect to a public node. The leader's log says if bitcoind cannot check channels: docs/how-to/payments.md#tune-routing",
};
const LEDGER: Check = Check {
    name: "ledger",
    severity: Risk,
    risk: "a payment may be missing from your books",
    remedy: "run `holdfast ledger check`: docs/reference/ledger.md",
};
const RESERVE: Check = Check {
    name: "reserve",
    severity: Risk,
    risk: "if fees are high when channels close, you may lose their HTLCs",
    remedy: "fund the wallet: docs/how-to/wallet.md",
};
const DROPPED: Check = Check {
    name: "withdrawals-dropped",
    severity: Risk,
    risk: "their payees have a txid and no money, and their change cannot pay others",
    remedy: "bump them to the rate of `holdfast wallet quote --blocks 2`, and never send them again: docs/how-to/wallet.md",
};
const STRANDED: Check = Check {
    name: "withdrawals-lost",
    severity: Risk,
    risk: "its payee may be unpaid, and each repeat answers that it may be sent",
    remedy: "once a replacement of that transaction has six confirmations, check on the chain that the payee is unpaid, \
        and use a new key: docs/reference/known-limits.md#lost-data",
};
const CLAIMS: Check = Check {
    name: "claims",
    severity: Outage,
    risk: "they may miss their deadlines, and you lose their HTLCs",
    remedy: "fund the wallet now: docs/reference/fees.md",
};
const UNCHECKED: Check = Check {
    name: "reserve-unchecked",
    severity: Note,
    risk: "the wallet reserve may be too small",
    remedy: "fix the outages, and ask again",
};

#[cfg(test)]
mod tests {
    use super::{super::testing::checks, *};

    #[test]
    fn each_fault_of_the_leader_has_its_finding() {
        type Break = fn(&mut Facts);
        fn inbound(used: usize) -> Vec<SlotUsage> {
            vec![SlotUsage { channel: [1; 32], direction: "inbound", used, slots: 64 }]
        }
        fn entry(name: &str) -> v1::QuarantineEntry {
            v1::QuarantineEntry { name: name.into(), ..Default::default() }
        }
        fn stranded() -> StrandedWithdrawal {
            StrandedWithdrawal { key: "payout".into(), coin: bitcoin::OutPoint::null(), asked_s: 0 }
        }
        fn limited() -> StrandedBalance {
            StrandedBalance { channel: [1; 32], receivable_sat: 0, stranded_sat: 1 }
        }
        let rows: [(Break, &str); _] = [
            (|it| it.gossip_age = Some(2 * SILENT), "graph-stale"),
            (|it| it.quarantine.entries.push(entry("strangers")), "quarantine"),
            (|it| it.quarantine.entries.push(entry("all")), "leader-crashes"),
            (|it| it.quarantine.searching = true, "leader-crashes"),
            (|it| it.slots = inbound(47), ""),
            (|it| it.slots = inbound(48), "channel-slots"),
            (|it| it.stranded_balances = vec![limited()], "channel-burn-limit"),
            (|it| it.stuck_payments = vec!["ab".into()], "payments-stuck"),
            (|it| it.partly_collected = vec![([7; 32], 5000)], "payment-partly-collected"),
            (|it| it.unreadable_monitors = vec!["ab".into()], "channel-monitor-unreadable"),
            (|it| it.stopped = vec!["ab".into()], "channels-stopped"),
            (|it| it.refused = vec!["ab".into()], "channels-refused"),
            (|it| it.failing = vec!["ab".into()], "channels-failing"),
            (|it| it.holding_rate = vec!["ab".into()], "channels-rate-held"),
            (|it| it.drained = vec!["ab".into()], "channels-funder-drained"),
            (|it| it.addresses_left = Some(5_000), "addresses-unpaid"),
            (|it| it.addresses_left = Some(0), "addresses-unpaid"),
            (|it| it.waiting_withdrawals = 1, "withdrawals-waiting"),
            (|it| it.stranded_withdrawals = vec![stranded()], "withdrawals-lost"),
            (|it| it.without_policy = vec!["ab".into()], "channels-one-way"),
            (|it| it.lost_channels = Some(1), "channels-lost"),
            (|it| it.has_standby = None, ""),
            (|it| it.has_standby = Some(false), "replica-single"),
            (|it| it.database_behind = Some("lost commits".into()), "database-behind"),
            (|it| it.is_loss_undecided = true, "database-undecided"),
            (|it| it.needs_newest_address = true, "addresses-lost"),
            (|it| it.is_listening = true, "listening"),
            (|it| it.difference_msat = 1, "ledger"),
            (|it| it.balance = None, "reserve-unchecked"),
            (|it| it.balance.as_mut().unwrap().reserve_missing_sat = 1, "reserve"),
            (|it| it.balance.as_mut().unwrap().dropped_send_txids = vec!["ab".into()], "withdrawals-dropped"),
            (|it| it.balance.as_mut().unwrap().underfunded_claim_count = 1, "claims"),
        ];
        for (damage, check) in rows {
            let balance = Some(Default::default());
            let mut facts = Facts {
                has_standby: Some(true),
                database_behind: None,
                has_only_unknown_payment: false,
                is_loss_undecided: false,
                needs_newest_address: false,
                is_listening: false,
                difference_msat: 0,
                balance,
                lost_channels: Some(0),
                without_policy: vec![],
                stopped: vec![],
                refused: vec![],
                failing: vec![],
                holding_rate: vec![],
                drained: vec![],
                slots: vec![],
                stranded_balances: vec![],
                stuck_payments: vec![],
                partly_collected: vec![],
                unreadable_monitors: vec![],
                gossip_age: Some(SILENT),
                addresses_left: Some(5_001),
                quarantine: Default::default(),
                waiting_withdrawals: 0,
                stranded_withdrawals: vec![],
            };
            damage(&mut facts);
            assert_eq!(checks(&judge(&facts)), check);
        }
    }

    #[test]
    fn p10_a_long_wait_for_postgres_is_found_even_if_no_commit_has_begun() {
        assert_eq!(judge_waits(Some(STUCK), Some(STUCK)), None);
        let long = Some(Duration::from_secs(6));
        for found in [judge_waits(long, None), judge_waits(None, long)] {
            assert_eq!(checks(found.as_slice()), "postgres-commit");
        }
    }
}
