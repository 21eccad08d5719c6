//! `holdfast order list`, `approve` and `reject`. They ask the signers, and describe the very bytes that a vote signs.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
};

use bitcoin::{
    Address, Network, Script,
    bech32::{ByteIterExt, Fe32},
    hashes::Hash,
};
use holdfast_ops::exit::Exit;
use holdfast_orders::payee::Payee;
use holdfast_proto::{
    Message,
    node::timestamp,
    quorum::{Ballot, VOTED_AT_ONCE, digest, request_id},
    signer::v1::{self, change::What as Change, order::What},
    signers::Signers,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    commands::{
        policy,
        signer::{Addresses, failure},
    },
    confirm::confirm,
    failure::Failure,
    output::Output,
    settings::Connection,
    shown::{pairs, printable},
    values::Hex32,
};

#[derive(Debug, clap::Args)]
pub struct Vote {
    /// The id from `holdfast order list`
    id: Hex32,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    signers: Addresses,
}

impl Vote {
    pub async fn cast(self, ballot: Ballot, connection: Connection) -> Result<Output, Failure> {
        let (signers, credentials) = self.signers.find(connection, false).await?;
        let key = credentials.approval_key().ok_or_else(policy::no_key)?;
        let request = requests(&signers).await?.into_iter().find(|it| it.id.eq_ignore_ascii_case(&self.id.0));
        let request = request.ok_or_else(|| {
            Failure::new(Exit::Data, "no order with this id waits").hint(
                "`holdfast order list` shows those that do. A batch's id changes until all its payees have arrived",
            )
        })?;
        let reject = ballot == Ballot::Reject;
        if !self.yes && io::stdin().is_terminal() {
            confirm(&format!("{}{} this?", request.text(), if reject { "Reject" } else { "Approve" }))?;
        } else if !self.yes && !reject {
            return Err(Failure::new(Exit::Usage, format!("not confirmed:\n{}", request.text()))
                .hint("pass --yes to approve this"));
        }
        for digests in request.digests.chunks(VOTED_AT_ONCE) {
            let vote = Some(ballot.sign(key, digests).map_err(|why| Failure::new(Exit::Config, why))?);
            let cast = v1::CastVoteRequest { digests: digests.iter().map(|it| it.to_vec()).collect(), reject, vote };
            signers.on_any(cast, async |mut c, cast| c.cast_vote(cast).await).await.map_err(failure)?;
        }
        let vote = if reject { "rejected" } else { "approved" };
        let text = format!("you have {vote} order {}\n{}", request.id, request.contents());
        Ok(Output::ok(json!({ "id": request.id, "vote": vote, "items": request.items }), text))
    }
}

pub async fn list(signers: Addresses, connection: Connection) -> Result<Output, Failure> {
    let requests = requests(&signers.find(connection, false).await?.0).await?;
    let text = Vec::from_iter(requests.iter().map(Request::text)).join("\n");
    Ok(Output::ok(json!({ "orders": requests }), if text.is_empty() { "no order waits".into() } else { text }))
}

/// The orders with one id, such as those for the payees of one transaction.
#[derive(Serialize)]
struct Request {
    id: String,
    items: Vec<Item>,
    total_sat: u64,
    node_id: String,
    ordered_by: String,
    approved_by: Vec<String>,
    /// How many more approvals the quorum needs, and who can give them. A tier may need fewer.
    missing_approvals: usize,
    missing_from: Vec<String>,
    /// How a new policy differs from the present one.
    policy_changes: Vec<String>,
    due_time: Option<String>,
    expire_time: String,
    #[serde(skip)]
    digests: Vec<[u8; 32]>,
}

/// One thing that an order permits.
#[derive(Serialize)]
struct Item {
    kind: &'static str,
    amount_sat: Option<u64>,
    subject: String,
}

async fn requests(signers: &Signers) -> Result<Vec<Request>, Failure> {
    let answer = policy::get(signers).await?;
    let network = answer.network.parse().unwrap_or(Network::Bitcoin);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for waiting in answer.waiting {
        let order = v1::Order::decode(waiting.order.as_slice()).unwrap_or_default();
        groups.entry(order.id.clone()).or_default().push((order, waiting));
    }
    let policy = answer.policy.unwrap_or_default();
    let mut requests: Vec<_> = groups.values().map(|orders| Request::of(orders, &policy, network)).collect();
    requests.sort_by(|a, b| a.expire_time.cmp(&b.expire_time));
    Ok(requests)
}

impl Request {
    fn of(orders: &[(v1::Order, v1::WaitingOrder)], policy: &v1::Policy, network: Network) -> Self {
        let states = || orders.iter().map(|(_, waiting)| waiting);
        let digests: Vec<_> = states().map(|it| digest(&it.order)).collect();
        let items = orders.iter().flat_map(|(order, it)| items(order, it.order.len(), network));
        // Each payee of a batch orders a share of its one fee.
        let (fees, mut items): (Vec<_>, Vec<_>) = items.partition(|item| item.kind == "fee");
        let amount_sat = fees.iter().filter_map(|fee| fee.amount_sat).reduce(u64::saturating_add);
        items.extend(fees.into_iter().next().map(|fee| Item { amount_sat, ..fee }));
        let mut approved_by = distinct(states().flat_map(|it| it.approved_by.clone()));
        approved_by.retain(|name| states().all(|it| it.approved_by.contains(name)));
        let time = |s: u64| timestamp(s.min(1 << 36) * 1000).to_string();
        let due = states().try_fold(0, |latest, it| Some(it.due?.max(latest)));
        let quorum = policy.quorum.clone().filter(|_| due.is_none()).unwrap_or_default();
        let (given, missing_from): (Vec<_>, _) = quorum.of.into_iter().partition(|name| approved_by.contains(name));
        let changes = |(order, _): &(v1::Order, _)| match v1::Change::decode(order.change.as_slice()).ok()?.what? {
            Change::Policy(next) => Some(policy::File::from(next).changes_from(&policy.clone().into())),
            _ => None,
        };
        Self {
            missing_approvals: (quorum.approvals as usize).saturating_sub(given.len()),
            missing_from,
            policy_changes: orders.iter().filter_map(changes).flatten().collect(),
            id: request_id(digests.clone()),
            total_sat: items.iter().filter_map(|item| item.amount_sat).fold(0, u64::saturating_add),
            items,
            node_id: distinct(orders.iter().map(|(order, _)| hex::encode(&order.node_id))).join(" "),
            ordered_by: distinct(states().map(|it| it.ordered_by.clone())).join(" "),
            approved_by,
            due_time: due.map(time),
            expire_time: time(states().map(|it| it.expires).min().unwrap_or(0)),
            digests,
        }
    }

    fn text(&self) -> String {
        let missing = || format!("when {} more of {} approve", self.missing_approvals, self.missing_from.join(", "));
        let head = pairs([
            ("order", self.id.clone()),
            ("node", self.node_id.clone()),
            ("ordered by", self.ordered_by.clone()),
            ("approved by", self.approved_by.join(", ")),
            ("due", self.due_time.clone().unwrap_or_else(missing)),
            ("expires", self.expire_time.clone()),
        ]);
        head + &self.contents()
    }

    fn contents(&self) -> String {
        let line = |Item { kind, amount_sat, subject }: &Item| {
            let changes = format!("replaces the present one\n{}", self.policy_changes.join("\n"));
            let subject = if *kind == "policy" { &changes } else { subject };
            let amount = amount_sat.map_or_else(String::new, |sat| format!(" {sat}sat"));
            format!("  {kind}{amount}: {}\n", subject.trim_end().replace('\n', "\n    "))
        };
        let total =
            (self.items.len() > 1).then(|| format!("  {} items, {}sat in all\n", self.items.len(), self.total_sat));
        self.items.iter().map(line).chain(total).collect()
    }
}

fn distinct(words: impl Iterator<Item = String>) -> Vec<String> {
    words.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// Everything that an order of `size` bytes permits.
fn items(order: &v1::Order, size: usize, network: Network) -> Vec<Item> {
    let v1::Order {
        node_id: _,
        id: _,
        expires: _,
        what,
        funding_sat,
        onchain_fee_sat,
        message_hash,
        invoice,
        change,
        internal,
    } = order;
    let mut items = vec![];
    let mut add = |kind, amount_sat, subject: String| items.push(Item { kind, amount_sat, subject });
    let sat = |msat: u64| Some(msat.div_ceil(1000));
    match what {
        Some(What::Payment(payment)) => {
            let note = if *internal { ", in the node's own books" } else { "" };
            add("payment", sat(payment.amount_msat), payee(&payment.payment_hash, invoice) + note);
        }
        Some(What::Payout(payout)) => {
            let script = Script::from_bytes(&payout.script_pubkey);
            let address = Address::from_script(script, network).map(|address| address.to_string());
            add("payout", Some(payout.amount_sat), address.unwrap_or_else(|_| format!("script {script:x}")));
        }
        Some(What::Offer(payment)) => {
            // Only a refund has a record of type 0.
            let prefix = if payment.offer.first() == Some(&0) { "lnr1" } else { "lno1" };
            let text: String = payment.offer.iter().copied().bytes_to_fes().map(Fe32::to_char).collect();
            let fee_sat = payment.max_fee_msat.unwrap_or(payment.amount_msat).div_ceil(1000);
            add("offer", sat(payment.amount_msat), format!("{prefix}{text}, of which {fee_sat}sat may be fees"));
        }
        Some(What::Push(push)) if push.amount_msat > 0 => {
            add("push", sat(push.amount_msat), "to any peer that the replica chooses".into())
        }
        Some(What::Push(_)) | None => {}
    }
    if *funding_sat > 0 {
        add("channel", Some(*funding_sat), "with any peer that the replica chooses".into());
    }
    if *onchain_fee_sat > 0 {
        add("fee", Some(*onchain_fee_sat), "to miners".into());
    }
    if !message_hash.is_empty() {
        add("message", None, format!("with the SHA-256 {}", hex::encode(message_hash)));
    }
    let known = v1::Change::decode(change.as_slice()).unwrap_or_default();
    let is_known = known.encoded_len() == change.len() && order.encoded_len() == size;
    match known.what {
        Some(Change::Resume(_)) => add("resume", None, "ends the pause".into()),
        Some(Change::Pass(pass)) => add(
            "pass",
            Some(pass.amount_sat),
            format!("{}, an override that can pay anybody: find it in the signers' journal", hex::encode(pass.id)),
        ),
        Some(Change::Limits(v1::SetLimitsRequest { daily_allowance_sat: None })) => {
            add("allowance", None, "5 % of the daily loss limit, without orders".into())
        }
        Some(Change::Limits(limits)) => add("allowance", limits.daily_allowance_sat, "each day, without orders".into()),
        Some(Change::Readmit(identity)) => add("readmit", None, printable(&identity)),
        Some(Change::Remove(name)) => add("remove", None, format!("the approver {}", printable(&name))),
        Some(Change::Policy(policy)) => add("policy", None, format!("\n{}", policy::File::from(policy).text())),
        None => {}
    }
    if !is_known {
        add("unknown", None, "terms that this version cannot show: do not approve it before you upgrade".into());
    }
    items
}

/// Only an invoice with the payment's hash says who is paid. Parsing it verifies the payee's signature.
fn payee(hash: &[u8], invoice: &str) -> String {
    let parsed = invoice.parse::<Payee>().ok().and_then(|payee| Some(payee.bolt11().ok()?.0));
    let Some(invoice) = parsed.filter(|invoice| invoice.payment_hash().as_byte_array() == hash) else {
        return format!("to anybody who knows the preimage of {}", hex::encode(hash));
    };
    let sat = invoice.amount_milli_satoshis().unwrap_or(0) / 1000;
    format!("{sat}sat to node {}, and the rest may be fees; hash {}", invoice.get_payee_pub_key(), hex::encode(hash))
}

#[cfg(test)]
mod tests {
    use holdfast_orders::{Bill, payout};

    use super::*;

    #[test]
    fn an_approver_sees_who_is_missing_and_only_what_a_policy_changes() {
        let of = Vec::from(["ann", "ben", "cem"].map(String::from));
        let present = v1::Policy {
            approvers: of.iter().map(|name| (name.clone(), vec![7])).collect(),
            quorum: Some(v1::Quorum { approvals: 2, of, delay_s: 7200 }),
            rules: [("max_daily_loss_sat".into(), "100".into()), ("max_records_mb".into(), "5".into())].into(),
            ..Default::default()
        };
        let mut next = v1::Policy { rules: [("max_daily_loss_sat".into(), "900".into())].into(), ..present.clone() };
        next.approvers.insert("ben".into(), vec![8]);
        next.quorum.as_mut().unwrap().delay_s = 0;
        let change = v1::Change { what: Some(Change::Policy(next)) }.encode_to_vec();
        let order = v1::Order { change, ..Default::default() };
        let approved_by = vec!["ben".into(), "shop".into()];
        let waiting = v1::WaitingOrder { order: order.encode_to_vec(), approved_by, ..Default::default() };
        let request = Request::of(&[(order, waiting)], &present, Network::Regtest);
        assert!(request.text().contains("when 1 more of ann, cem approve"), "{}", request.text());
        let changes = ["approvers.ben: 07 -> 08", "quorum.delay: 2h -> none", "rules.max_daily_loss_sat: 100 -> 900"];
        assert_eq!(request.contents().lines().skip(1).map(str::trim).collect::<Vec<_>>(), changes);
    }

    #[test]
    fn an_order_hides_nothing_from_its_approver() {
        const ADDRESS: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";
        const OFFER: &str =
            "lno1qcp4256ypqpzwyq2p32x2um5ypmx2cm5dae8x93pqthvwfzadd7jejes8q9lhc4rvjxd022zv5l44g6qah82ru5rdpnpj";
        let order = v1::Order { what: payout(ADDRESS, 5), funding_sat: 6, onchain_fee_sat: 7, ..Default::default() };
        let shown = items(&order, order.encoded_len() + 2, Network::Regtest);
        let amounts: Vec<_> = shown.iter().map(|item| (item.kind, item.amount_sat)).collect();
        assert_eq!(amounts, [("payout", Some(5)), ("channel", Some(6)), ("fee", Some(7)), ("unknown", None)]);
        assert_eq!(shown[0].subject, ADDRESS);

        let order = v1::Order { what: Bill::parse(OFFER).unwrap().order(Some(1000), Some(9000)), ..Default::default() };
        assert_eq!(items(&order, 0, Network::Regtest)[0].subject, format!("{OFFER}, of which 9sat may be fees"));
    }
}
