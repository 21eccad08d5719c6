//! `holdfast channel rebalance`: moves money between two of the node's channels, by paying its own invoices.
//!
//! The replica knows the preimages of those invoices, so the signers lend each payment from the daily allowance until its
//! money is back. A large amount therefore moves in steps. Step N pays under the idempotency key `KEY:N`, so a rerun reads
//! from the node how far an earlier run has come.

use std::{
    io::{self, Write},
    time::{Duration, Instant},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::{
    node::{
        self, Word, default_max_fee_msat, signed,
        v1::{self, PaymentStatus},
    },
    signer::v1::{GetStatusRequest, GetStatusResponse},
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    payment::{Budget, is_of_key},
    signer,
};
use crate::{
    cluster::{Call, Client, Cluster},
    failure::Failure,
    idempotency::{Key, Once, Wait},
    key_files::Spellings,
    names::{self, ChannelName},
    orders::{self, Bill, LIFETIME, terms},
    output::Output,
    shown,
    values::{Amount, duration},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// If the limits leave less room than this, base fees would make the steps expensive.
const LEAST_ROOM_MSAT: u64 = 10_000_000;

#[derive(Debug, clap::Args)]
pub struct Rebalance {
    /// Amount to move, such as 3000000sat
    amount: Amount,
    /// The channel that the money leaves
    #[arg(long, value_name = "CHANNEL_ID")]
    from: ChannelName,
    /// The channel through which it returns
    #[arg(long, value_name = "CHANNEL_ID")]
    to: ChannelName,
    /// Largest step, for routes that carry less [default: half of the free daily allowance]
    #[arg(long, value_name = "AMOUNT")]
    max_step: Option<Amount>,
    #[command(flatten)]
    budget: Budget,
    /// Stop if a step takes longer than this; the step continues either way
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    wait: Duration,
}

impl Rebalance {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let Budget { max_fee, retry_for, label, once } = self.budget;
        let [amount_msat, max_step_msat] =
            [self.amount.msat, self.max_step.map_or(i64::MAX, |step| step.msat)].map(i64::unsigned_abs);
        if amount_msat == 0 || max_step_msat == 0 {
            return Err(Failure::new(Exit::Usage, "the amount and --max-step must be above zero"));
        }
        let (from, to) = (self.from.id(cluster).await?, self.to.id(cluster).await?);
        let (route, has_one_peer) = route(cluster, &from, &to).await?;
        let purpose = format!("rebalance of {amount_msat}msat from {from} to {to}");
        let key = once.stored_key(cluster, &Spellings::new(purpose.clone())).await?;
        let steps =
            Steps { cluster, key, purpose, route, has_one_peer, label, retry_for, max_step_msat, wait: self.wait };
        let max_fee_msat = max_fee.map_or(default_max_fee_msat(amount_msat), |fee| fee.msat.unsigned_abs());
        let mut progress = Progress { amount_msat, max_fee_msat, ..Progress::default() };
        match steps.take_all(&mut progress).await {
            Ok(()) => Ok(Output::ok(progress.json(&steps.key), progress.text())),
            Err(failure) => Err(progress.explain(failure, &steps.key)),
        }
    }
}

/// A route can name only the last peer, so this warns if that peer could choose another channel.
/// Also returns whether both channels have that peer.
async fn route(cluster: &Cluster, from: &str, to: &str) -> Result<(v1::RouteLimits, bool), Failure> {
    if from == to {
        return Err(Failure::new(Exit::Usage, "--from and --to must name different channels"));
    }
    let channels = names::channels(cluster, false).await?;
    let peer_of = |id: &str| {
        let channel = channels.iter().find(|channel| channel.channel_id == id);
        channel.map(|channel| channel.counterparty.clone()).ok_or_else(|| {
            Failure::new(Exit::Data, format!("no open channel has the id {id}"))
                .hint("`holdfast channel list` shows the ids")
        })
    };
    let (first_node_id, last_node_id) = (peer_of(from)?, peer_of(to)?);
    let has_one_peer = first_node_id == last_node_id;
    if channels.iter().filter(|it| it.counterparty == last_node_id).count() > 1 {
        let message = format!("the peer of {to} has several channels, and the money may return through any of them");
        tell(cluster, &message, &json!({ "note": { "message": message } }));
    }
    Ok((v1::RouteLimits { first_channel_ids: vec![from.to_owned()], last_node_id, ..Default::default() }, has_one_peer))
}

/// Makes and finds the payments of one rebalance.
struct Steps<'a> {
    cluster: &'a Cluster,
    key: Key,
    /// The description of each step's invoice begins with this.
    purpose: String,
    route: v1::RouteLimits,
    /// If both channels have the same peer, it may send a step back the way that it came.
    has_one_peer: bool,
    label: String,
    retry_for: Option<Duration>,
    max_step_msat: u64,
    wait: Duration,
}

impl Steps<'_> {
    async fn take_all(&self, progress: &mut Progress) -> Result<(), Failure> {
        let mut number = 0;
        while progress.left_msat() > 0 {
            number += 1;
            match self.earlier(number).await? {
                Some(payment) if payment.status() == PaymentStatus::Succeeded => {
                    self.count(number, progress, &payment).await?;
                }
                Some(_failed) => {}
                None => self.take(number, progress).await?,
            }
        }
        Ok(())
    }

    /// Returns the outcome of the step that an earlier run has begun under this number.
    async fn earlier(&self, number: u32) -> Result<Option<v1::Payment>, Failure> {
        let began = Instant::now();
        let request = v1::GetPaymentRequest { idempotency_key: self.key_of(number), ..Default::default() };
        loop {
            let call = async |mut c: Client| c.get_payment(request.clone()).await;
            let payment = match self.cluster.on_leader(Call::Quick(None), call).await {
                Err(failure) if failure.reason() == Some("NOT_FOUND") => return Ok(None),
                found => found?,
            };
            if matches!(payment.status(), PaymentStatus::Succeeded | PaymentStatus::Failed) {
                return self.must_be_step(number, &payment).await.map(|()| Some(payment));
            }
            if began.elapsed() >= self.wait {
                return Err(under_way(number, &payment));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Another payment under the same key must not count as money that has moved.
    async fn must_be_step(&self, number: u32, payment: &v1::Payment) -> Result<(), Failure> {
        let request = v1::GetInvoiceRequest { payment_hash: payment.payment_id.clone() };
        let call = async |mut c: Client| c.get_invoice(request.clone()).await;
        match self.cluster.on_leader(Call::Quick(None), call).await {
            Ok(invoice) if invoice.description == self.description(number) => Ok(()),
            Err(failure) if failure.reason() != Some("NOT_FOUND") => Err(failure),
            _ => {
                let key = self.key_of(number);
                let message = format!("the key {key} belongs to another payment: give the same amount and channels");
                Err(Failure::new(Exit::Data, message + ", or use a new key"))
            }
        }
    }

    async fn take(&self, number: u32, progress: &mut Progress) -> Result<(), Failure> {
        let before = self.limits().await?;
        let room_msat = room_msat(&before, &self.cluster.credentials().identity().name);
        let step = progress.next_step(room_msat, self.max_step_msat).ok_or_else(|| {
            let message = format!("the signers' limits leave only {} for a step", shown::msat(signed(room_msat)));
            Failure::new(Exit::NoPermission, message)
                .hint("`holdfast signer limits show` has the daily allowance, and your daily order limit")
        })?;
        let payment = match self.pay(number, step).await {
            // The last request of a run that was killed has arrived meanwhile.
            Err(failure) if is_of_key(&failure) => self.earlier(number).await?.ok_or(failure)?,
            paid => paid?,
        };
        let moved_msat = match payment.status() {
            PaymentStatus::Succeeded => self.count(number, progress, &payment).await?,
            PaymentStatus::Failed => return Err(failed(number, &payment)),
            _ => return Err(under_way(number, &payment)),
        };
        self.wait_for_return(number, &payment, &before).await?;
        if moved_msat == 0 {
            let message = format!("step {number} has moved nothing: the peer has returned it through --from");
            return Err(
                Failure::new(Exit::PaymentFailed, message).hint("the peer may choose the other channel next time")
            );
        }
        Ok(())
    }

    async fn pay(&self, number: u32, step: Step) -> Result<v1::Payment, Failure> {
        let Self { cluster, key, .. } = self;
        let amount = Amount { msat: signed(step.amount_msat) };
        let max_fee = Amount { msat: signed(step.max_fee_msat) };
        let invoice = self.invoice(number, amount).await?;
        let idempotency_key = self.key_of(number);
        let order = Bill::parse(&invoice).and_then(|bill| orders::payment(bill, Some(amount), Some(max_fee)));
        let order = order.map(|what| terms::once(&idempotency_key, terms::payment(what, &invoice)));
        let request = v1::PayInvoiceRequest {
            invoice,
            max_fee_msat: Some(max_fee.msat),
            retry_for: self.retry_for.map(node::duration),
            label: self.label.clone(),
            idempotency_key,
            order: orders::sign_terms(cluster, order, LIFETIME).await?,
            route: Some(self.route.clone()),
            ..Default::default()
        };
        let wait = Wait::of(self.wait);
        let call =
            async |mut c: Client| c.pay_invoice(v1::PayInvoiceRequest { wait: wait.left(), ..request.clone() }).await;
        cluster.pay(key, &request.order, call).await
    }

    /// The invoice has a new key, because a rerun may choose another amount for a step that was never paid.
    async fn invoice(&self, number: u32, amount: Amount) -> Result<String, Failure> {
        let request = v1::CreateInvoiceRequest {
            amount_msat: Some(amount.msat),
            description: self.description(number),
            // The order may have to wait for approvers.
            expiry: Some(node::duration(Duration::from_secs(24 * 3600))),
            label: self.label.clone(),
            idempotency_key: Once::default().key()?.to_string(),
            ..Default::default()
        };
        let call = async |mut c: Client| c.create_invoice(request.clone()).await;
        let created = self.cluster.on_leader(Call::Quick(None), call).await?;
        self.cluster.with_pins(|pins| pins.check_new_invoice(&request, &created))?;
        Ok(created.invoice)
    }

    /// A payment succeeds before the signers count its money as back. If they never do, the replica may have kept it.
    async fn wait_for_return(
        &self,
        number: u32,
        payment: &v1::Payment,
        before: &GetStatusResponse,
    ) -> Result<(), Failure> {
        // Other payments may use the allowance meanwhile, so half of the amount is enough proof.
        let kept_sat = (payment.fee_msat() + payment.amount_msat() / 2).unsigned_abs().div_ceil(1000);
        let began = Instant::now();
        while self.limits().await?.spent_today_sat > before.spent_today_sat.saturating_add(kept_sat) {
            if began.elapsed() >= self.wait {
                let message = format!("step {number} has succeeded, but still counts against the daily allowance");
                return Err(Failure::new(Exit::TryAgain, message).hint("see `holdfast signer limits show`"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn limits(&self) -> Result<GetStatusResponse, Failure> {
        let signers = self.cluster.signers().await?;
        let status = signers.on_any(GetStatusRequest {}, async |mut c, request| c.get_status(request).await);
        status.await.map_err(signer::failure)
    }

    /// Returns what the step has moved.
    async fn count(&self, number: u32, progress: &mut Progress, payment: &v1::Payment) -> Result<u64, Failure> {
        let parts = if self.has_one_peer { self.arrived_parts(number, payment).await? } else { Vec::new() };
        let moved_msat = moved_msat(payment, &parts, &self.route.first_channel_ids);
        progress.moved_msat += moved_msat;
        progress.fee_msat += payment.fee_msat().unsigned_abs();
        progress.step_count += 1;
        tell(self.cluster, &progress.text(), &json!({ "progress": progress.json(&self.key) }));
        Ok(moved_msat)
    }

    /// The incoming side of a step succeeds a little later than the outgoing one, and only then has its parts.
    async fn arrived_parts(&self, number: u32, sent: &v1::Payment) -> Result<Vec<v1::PaymentPart>, Failure> {
        let began = Instant::now();
        let (payment_id, direction) = (sent.payment_id.clone(), v1::PaymentDirection::Inbound.into());
        let request = v1::GetPaymentRequest { payment_id, direction, ..Default::default() };
        loop {
            let call = async |mut c: Client| c.get_payment(request.clone()).await;
            let received = self.cluster.on_leader(Call::Quick(None), call).await?;
            if received.status() == PaymentStatus::Succeeded {
                return Ok(received.parts);
            }
            if began.elapsed() >= self.wait {
                return Err(under_way(number, sent));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn key_of(&self, number: u32) -> String {
        format!("{}:{number}", self.key)
    }

    /// It names the step, so that a replica cannot pass off another invoice of the node as this one.
    fn description(&self, number: u32) -> String {
        format!("{}, step {}", self.purpose, self.key_of(number))
    }
}

/// Money that has arrived through the channel that it left has not moved.
fn moved_msat(sent: &v1::Payment, arrived: &[v1::PaymentPart], from: &[String]) -> u64 {
    let returned = arrived.iter().filter(|part| from.contains(&part.channel_id));
    sent.amount_msat().unsigned_abs().saturating_sub(returned.map(|part| part.amount_msat.unsigned_abs()).sum())
}

/// Returns the most that a step may cost with its fee limit. It leaves half of the daily allowance to other payments.
///
/// Money that returns beyond the operator's daily order limit would stay spent. A tier needs no check, because it admits
/// only orders for which it has room.
fn room_msat(status: &GetStatusResponse, operator: &str) -> u64 {
    let own = status.limits.iter().find(|limit| limit.name.strip_prefix("orders-by:") == Some(operator));
    let room_sat = (status.left_without_order_sat() / 2).min(own.map_or(u64::MAX, |limit| limit.left_sat()));
    room_sat.saturating_mul(1000)
}

#[derive(Default)]
struct Progress {
    amount_msat: u64,
    max_fee_msat: u64,
    moved_msat: u64,
    fee_msat: u64,
    step_count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    amount_msat: u64,
    max_fee_msat: u64,
}

impl Progress {
    fn left_msat(&self) -> u64 {
        self.amount_msat.saturating_sub(self.moved_msat)
    }

    /// Divides the rest evenly, because a tiny last step could not pay its base fees. Each step gets its share of what
    /// is left of the fee limit.
    fn next_step(&self, room_msat: u64, max_step_msat: u64) -> Option<Step> {
        let left_msat = self.left_msat();
        // A generous fee limit must not crowd the amount out of the steps, which would then shrink without end.
        let most_fees_msat = left_msat.max(room_msat.saturating_sub(left_msat));
        let fees_msat = self.max_fee_msat.saturating_sub(self.fee_msat).min(most_fees_msat);
        let cost_msat = left_msat.saturating_add(fees_msat);
        if room_msat < cost_msat.min(LEAST_ROOM_MSAT) {
            return None;
        }
        let count = cost_msat.div_ceil(room_msat).max(left_msat.div_ceil(max_step_msat));
        let even_msat = (left_msat / count).max(1);
        // Whole satoshi, so that no fraction is lost if a channel closes.
        let amount_msat = if count > 1 && even_msat >= 1000 { even_msat / 1000 * 1000 } else { even_msat };
        Some(Step { amount_msat, max_fee_msat: fees_msat / count })
    }

    fn text(&self) -> String {
        let [moved, amount, fee] = [self.moved_msat, self.amount_msat, self.fee_msat].map(signed).map(shown::msat);
        format!("moved {moved} of {amount}, for {fee} in fees")
    }

    fn json(&self, key: &Key) -> Value {
        json!({
            "idempotency_key": key.to_string(),
            "moved_msat": self.moved_msat,
            "left_msat": self.left_msat(),
            "fee_msat": self.fee_msat,
            "step_count": self.step_count,
        })
    }

    /// Adds what has moved so far to the failure that has stopped the rebalance.
    fn explain(&self, failure: Failure, key: &Key) -> Failure {
        let next = format!("{}: to continue, repeat the command with `--idempotency-key {key}`", self.text());
        let hint = failure.hint.iter().map(|hint| format!("{hint}\n  ")).chain([next]).collect::<String>();
        failure.hint(hint).fact("progress", self.json(key))
    }
}

fn failed(number: u32, payment: &v1::Payment) -> Failure {
    let failure =
        Failure::new(Exit::PaymentFailed, format!("step {number} has failed: {}", payment.failure_reason().word()));
    let show = format!("`holdfast payment show {}` says why", payment.payment_id);
    failure.hint(format!("{show}; a smaller --max-step or a higher --max-fee may help"))
}

fn under_way(number: u32, payment: &v1::Payment) -> Failure {
    Failure::new(Exit::TryAgain, format!("step {number} is still under way"))
        .hint(format!("`holdfast payment show {}` shows its outcome", payment.payment_id))
}

/// Programs get one line of JSON instead of the text.
fn tell(cluster: &Cluster, text: &str, json: &Value) {
    let line = if cluster.interactive { text.to_owned() } else { json.to_string() };
    // If this cannot be written, there is nowhere left to report it.
    let _ = writeln!(io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use holdfast_proto::signer::v1::Limit;

    use super::*;

    #[test]
    fn steps_fit_their_room_and_add_up_within_the_fee_limit() {
        for (amount_msat, max_fee_msat, room_msat, max_step_msat, step_count) in [
            (3_000_000_000, 30_050_000, 625_000_000, u64::MAX, 5),
            (3_000_000_001, 0, 1_000_000_000, u64::MAX, 4),
            (1_000_000, 5000, 625_000_000, 300_000, 4),
            (1, 50_000, 50_001, u64::MAX, 1),
        ] {
            let mut progress = Progress { amount_msat, max_fee_msat, ..Progress::default() };
            while progress.left_msat() > 0 {
                let step = progress.next_step(room_msat, max_step_msat).unwrap();
                assert!(step.amount_msat + step.max_fee_msat <= room_msat, "{step:?}");
                assert!(step.amount_msat <= max_step_msat, "{step:?}");
                progress.moved_msat += step.amount_msat;
                progress.fee_msat += step.max_fee_msat;
                progress.step_count += 1;
            }
            assert_eq!(progress.step_count, step_count, "{amount_msat}");
            assert_eq!([progress.moved_msat, progress.fee_msat], [amount_msat, max_fee_msat]);
        }
        let large = Progress { amount_msat: 3_000_000_000, ..Progress::default() };
        assert_eq!([0, LEAST_ROOM_MSAT - 1].map(|room_msat| large.next_step(room_msat, u64::MAX)), [None, None]);
    }

    #[test]
    fn a_generous_fee_limit_at_most_doubles_the_steps() {
        for (amount_msat, step_count) in [(100_000_000, 1), (3_000_000_000, 10)] {
            let mut progress = Progress { amount_msat, max_fee_msat: 100_000_000_000, ..Progress::default() };
            for _ in 0..step_count {
                let step = progress.next_step(625_000_000, u64::MAX).unwrap();
                assert!(step.amount_msat + step.max_fee_msat <= 625_000_000, "{step:?}");
                progress.moved_msat += step.amount_msat;
                progress.fee_msat += 1000;
            }
            assert_eq!(progress.moved_msat, amount_msat);
        }
    }

    #[test]
    fn a_part_that_returns_through_the_first_channel_has_not_moved() {
        let part = |channel: &str, amount_msat| v1::PaymentPart {
            channel_id: channel.into(),
            amount_msat,
            ..Default::default()
        };
        let sent = v1::Payment { amount_msat: Some(900), ..Default::default() };
        let moved = |arrived: &[v1::PaymentPart]| moved_msat(&sent, arrived, &["from".into()]);
        assert_eq!(moved(&[part("to", 900)]), 900);
        assert_eq!(moved(&[part("to", 200), part("from", 700)]), 200);
        assert_eq!(moved(&[part("from", 900)]), 0);
    }

    #[test]
    fn a_step_gets_half_of_the_allowance_within_the_operators_own_limit() {
        let limit = Limit { name: "orders-by:shop".into(), limit_sat: 900, used_sat: 800, ..Default::default() };
        let status = GetStatusResponse {
            daily_allowance_sat: 1000,
            spent_today_sat: 200,
            limits: vec![limit],
            ..Default::default()
        };
        assert_eq!(["ann", "shop"].map(|operator| room_msat(&status, operator)), [400_000, 100_000]);
    }
}
