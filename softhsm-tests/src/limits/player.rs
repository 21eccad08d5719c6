//! Plays a history, and shows each round to the judge.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use fastrand::Rng;
use futures::future::try_join_all;
use holdfast_local::{Client, Probe, market::Market};
use holdfast_proto::node::{
    duration, signed,
    v1::{self, PaymentStatus},
};
use ldk_node::lightning_invoice::Bolt11Invoice;
use tokio::task::block_in_place;
use tonic::Code;

use super::{
    Partner, View,
    judge::{self, Ended, Judge},
    plan::{Burst, Event, Funders, Plan, Round, Side, Size},
    wire::Wire,
};
use crate::{PROMPT, Scene, cli, onchain::outpoint, secret, seeds};

/// Enough for a payee to give up the parts of an incomplete payment, which takes LDK up to four minutes.
const SETTLE: Duration = Duration::from_secs(300);
/// LDK reconsiders a channel's rate once a minute.
const TICK: Duration = Duration::from_secs(70);
/// What a drained side has left to send.
const LEFT_MSAT: u64 = 60_000_000;

/// Plays the history of a seed. The node and the partner have coins, and no channel. Returns how many rounds it has played.
///
/// With a `length` of 1, there is one spike. A longer history has two, and that many more rounds before and after each. A
/// `length` of 0 is like 1, but after the spike it leaves out the rounds that fill a channel, which take the most time.
pub async fn play(
    scene: &Scene,
    mut market: Market<'_>,
    partner: &dyn Partner,
    (seed, length): (u64, u64),
) -> Result<usize> {
    let mut random = Rng::with_seed(seed);
    let delay = Duration::from_millis(random.u64(5..=50));
    let (funders, tolerated_by_peer) = (Funders::of(seed), partner.tolerated_crossings());
    let mut player = Player {
        scene,
        partner,
        wire: Wire::to(partner.port(), delay).await?,
        plan: Plan { random, funders, tolerated_by_peer, is_rise_due: false },
        floor: 2,
        began: Instant::now(),
        payments: Vec::new(),
        judged_closes: BTreeSet::new(),
        tally: Tally::default(),
    };
    player.tell(&format!("{funders:?}, with a delay of {delay:?}"));
    player.connect().await?;
    let more_rounds = length.saturating_sub(1);
    let rounds = player.plan.each_limit(more_rounds);
    player.play_all(&rounds).await?;
    for floor in if length <= 1 { vec![170] } else { vec![player.plan.random.u64(10..=90), 170] } {
        player.spike(&mut market, floor).await?;
        let mut rounds = player.plan.each_limit(more_rounds);
        rounds.retain(|round| length > 0 || round.filling.is_none());
        player.play_all(&rounds).await?;
    }
    player.check_closes_between_rounds().await?;
    player.tell(&format!("{:?}", player.tally));
    scene.check_journal(&[])?;
    Ok(player.tally.rounds)
}

struct Player<'a> {
    scene: &'a Scene,
    partner: &'a dyn Partner,
    wire: Wire,
    plan: Plan,
    /// What mempools demand, in sat/vB.
    floor: u64,
    began: Instant,
    /// Those of this round.
    payments: Vec<Payment>,
    /// The ids of the channels that have closed in earlier rounds.
    judged_closes: BTreeSet<String>,
    tally: Tally,
}

struct Payment {
    payer: Side,
    amount_msat: u64,
    invoice: String,
    hash: String,
    /// The preimage of a payment that its payee holds, and whether the payee will claim it.
    held: Option<([u8; 32], bool)>,
    is_paid: Option<bool>,
    /// Whether it was under way when somebody asked for a close.
    met_close: bool,
}

/// Shows how near the limits a history has come.
#[derive(Debug, Default)]
struct Tally {
    rounds: usize,
    paid: usize,
    failed: usize,
    /// How many of our payments have succeeded that were too large for dust.
    withdrawals: usize,
    most_htlcs: i32,
    highest_sat_per_vb: i32,
    excused_force_closes: usize,
}

impl Player<'_> {
    async fn play_all(&mut self, rounds: &[Round]) -> Result<()> {
        let before = self.tally.withdrawals;
        for round in rounds {
            self.play(round).await?;
        }
        // The judge accepts any failed payment, so a node that sends nothing would satisfy it.
        ensure!(self.tally.withdrawals > before, "no withdrawal has succeeded at a floor of {} sat/vB", self.floor);
        Ok(())
    }

    /// Raises the mempool's floor, and plays rounds while the rise of our rate is due.
    async fn spike(&mut self, market: &mut Market<'_>, floor: u64) -> Result<()> {
        self.play(&Round::IDLE).await?;
        self.tell(&format!("a spike to {floor} sat/vB"));
        self.floor = floor;
        market.spike(floor * 3 / 2, floor).await?;
        // The floor outlasts the strangers' transactions, and our rate needs some blocks to reach it.
        market.ease(1).await?;
        for _ in 0..7 {
            market.mine(1).await?;
            self.mine(0).await?;
        }
        self.plan.is_rise_due = true;
        let began = Instant::now();
        while began.elapsed() < TICK && self.awaiting_rise().await?.next().is_some() {
            let round = self.plan.any();
            // A new leader would begin a new minute.
            let event = if round.event == Event::Takeover { Event::Nothing } else { round.event };
            self.play(&Round { event, ..round }).await?;
        }
        self.play(&Round::IDLE).await?;
        let has_risen = async || {
            let lagging = self.awaiting_rise().await?.find(|channel| channel.outbound_msat > 200_000_000);
            Ok(Probe::when(lagging.is_none(), (), || format!("{lagging:?}")))
        };
        self.scene.wait_for("our idle channels that have money to pay the floor", 2 * TICK, has_risen).await?;
        // A channel that could not pay for the rise follows whenever it gets money.
        self.plan.is_rise_due = self.awaiting_rise().await?.next().is_some();
        Ok(())
    }

    /// Returns the channels that we have funded, and that pay less than the floor.
    async fn awaiting_rise(&self) -> Result<impl Iterator<Item = v1::Channel> + use<>> {
        let (channels, floor) = (self.scene.channels().await?, signed(self.floor * 250));
        Ok(channels.into_iter().filter(move |it| it.initiator && i64::from(it.fee_rate_sat_per_kw) < floor))
    }

    async fn play(&mut self, round: &Round) -> Result<()> {
        self.open_channels().await?;
        let mut judge = Judge::new(&self.scene.channels().await?, &self.scene.ledger_is_equal().await?)?;
        self.check_closes_between_rounds().await?;
        let connections = self.wire.connections();
        self.tell(&format!("{round:?}"));
        self.shift_balances(round.drained, &judge).await?;
        if let Some(filling) = round.filling {
            self.begin(&[filling], usize::MAX).await?;
        }
        self.begin(&round.crossing, round.after_pieces).await?;
        for channel in self.scene.channels().await? {
            self.tally.most_htlcs = self.tally.most_htlcs.max(channel.pending_htlc_count);
            self.tally.highest_sat_per_vb = self.tally.highest_sat_per_vb.max(channel.fee_rate_sat_per_kw / 250);
        }
        self.happen(round.event, &mut judge).await?;
        self.settle(&judge).await?;
        self.check_link(&judge).await?;

        let (mut ended, closed) = (Vec::new(), self.closed().await?);
        for payment in std::mem::take(&mut self.payments) {
            let (payer, amount_msat, is_paid) = (payment.payer, payment.amount_msat, payment.is_paid == Some(true));
            ended.push(Ended { payer, amount_msat, is_paid, is_claimed: self.is_claimed(&payment).await? });
        }
        judge.check_books(&ended, &self.scene.channels().await?, &closed, &self.scene.ledger_is_equal().await?)?;
        judge.check_connections(self.wire.connections() - connections)?;
        let paid = ended.iter().filter(|payment| payment.is_paid).count();
        let is_withdrawal = |it: &&Ended| it.is_paid && it.payer == Side::We && it.amount_msat >= 1_000_000;
        self.tally.withdrawals += ended.iter().filter(is_withdrawal).count();
        self.tally.paid += paid;
        self.tally.failed += ended.len() - paid;
        self.tally.excused_force_closes += judge.check_closes(&closed)?;
        self.tally.rounds += 1;
        self.judged_closes.extend(closed.into_iter().map(|channel| channel.channel_id));
        Ok(())
    }

    /// A round's judge knows only the channels that were open when it began. But our rate often rises between two rounds.
    async fn check_closes_between_rounds(&self) -> Result<()> {
        for channel in self.closed().await? {
            let is_judged = self.judged_closes.contains(&channel.channel_id);
            ensure!(is_judged, "a channel has closed between rounds: {}", channel.close_reason);
        }
        Ok(())
    }

    /// Opens the channels that the history begins with, and replaces those that have closed.
    async fn open_channels(&mut self) -> Result<()> {
        let mut present: Vec<_> = self.scene.channels().await?.iter().map(|channel| channel.initiator).collect();
        for (number, funder) in self.plan.funders.sides().iter().enumerate() {
            match present.iter().position(|is_ours| *is_ours == (*funder == Side::We)) {
                Some(found) => drop(present.remove(found)),
                // Only a large channel has the money to reach the limits on fees.
                None if number == 0 => self.open(*funder, 10_000_000).await?,
                None => self.open(*funder, 1_000_000).await?,
            }
        }
        Ok(())
    }

    async fn open(&self, funder: Side, capacity_sat: u64) -> Result<()> {
        self.tell(&format!("{funder:?} open {capacity_sat} sat"));
        if funder == Side::We {
            // The command signs an order.
            let (node_id, capacity) = (self.partner.node_id().to_string(), format!("{capacity_sat}sat"));
            cli::answer(self.scene.begin(&["channel", "open", &node_id, &capacity])?)?;
        } else {
            let node_id = self.scene.node_id().await?;
            block_in_place(|| self.partner.open(node_id, capacity_sat, self.floor * 3 / 2))?;
        }
        let funding = async || {
            let pending = self.scene.channels().await?.into_iter().find(|it| it.state() == v1::ChannelState::Pending);
            Ok(Probe::some(pending.and_then(|it| outpoint(&it.funding_outpoint).ok()), || "none".into()))
        };
        self.scene.confirm(&[self.scene.wait_for("the new channel's funding", PROMPT, funding).await?.txid]).await?;
        self.mine(6).await?;
        self.comes_to_rest(&Judge::default()).await
    }

    /// Pays until `drained` has little left, or else until the side with less has at least a quarter.
    async fn shift_balances(&mut self, drained: Option<Side>, judge: &Judge) -> Result<()> {
        for _ in 0..30 {
            let channels = self.scene.channels().await?;
            let sum = |side: fn(&v1::Channel) -> i64| channels.iter().map(side).sum::<i64>().unsigned_abs();
            let (ours, theirs) = (sum(|it| it.local_msat), sum(|it| it.remote_msat));
            let payer = drained.unwrap_or(if ours > theirs { Side::We } else { Side::Peer });
            let most_msat = self.most_msat(payer).await?;
            let amount_msat = match drained {
                Some(_) => most_msat.saturating_sub(LEFT_MSAT),
                None if ours.min(theirs) * 4 >= ours + theirs => 0,
                None => most_msat.min(ours.abs_diff(theirs) / 2),
            };
            if amount_msat < 1_000_000 || !self.pays(payer, amount_msat, judge).await? {
                break;
            }
        }
        Ok(())
    }

    /// What this side says that it can send.
    async fn most_msat(&self, payer: Side) -> Result<u64> {
        Ok(match payer {
            Side::We => self.scene.balance().await?.lightning_outbound_msat.unsigned_abs(),
            Side::Peer => self.views()?.iter().map(|view| view.sendable_msat).max().unwrap_or(0),
        })
    }

    /// Makes one payment alone, and returns whether it has succeeded.
    async fn pays(&mut self, payer: Side, amount_msat: u64, judge: &Judge) -> Result<bool> {
        let payment = self.invoice(payer, amount_msat, false).await?;
        self.launch(&payment).await?;
        self.payments.push(payment);
        self.settle(judge).await?;
        Ok(self.payments.last().is_some_and(|payment| payment.is_paid == Some(true)))
    }

    /// Begins these payments together, and waits until nothing more passes the wire.
    async fn begin(&mut self, bursts: &[Burst], passing_pieces: usize) -> Result<()> {
        let mut payments = Vec::new();
        for Burst { payer, count, size, is_held } in bursts {
            for _ in 0..*count {
                let amount_msat = match size {
                    Size::Dust => self.plan.random.u64(1_000..=353_999),
                    Size::Ordinary => self.plan.random.u64(10_000_000..=20_000_000),
                    Size::Most => self.most_msat(*payer).await?.max(1_000),
                };
                payments.push(self.invoice(*payer, amount_msat, *is_held).await?);
            }
        }
        self.wire.stall_after(passing_pieces);
        try_join_all(payments.iter().map(|payment| self.launch(payment))).await?;
        self.payments.extend(payments);
        self.wire.falls_quiet().await
    }

    async fn invoice(&mut self, payer: Side, amount_msat: u64, is_held: bool) -> Result<Payment> {
        let (preimage, hash) = secret();
        let invoice = match payer {
            Side::We => block_in_place(|| self.partner.invoice(amount_msat, is_held.then_some(hash)))?,
            Side::Peer => {
                let request = v1::CreateInvoiceRequest {
                    amount_msat: Some(signed(amount_msat)),
                    payment_hash: if is_held { hex::encode(hash) } else { String::new() },
                    ..Default::default()
                };
                self.scene.leader().await?.1.create_invoice(request).await?.into_inner().invoice
            }
        };
        let parsed: Bolt11Invoice = invoice.parse().map_err(|error| anyhow!("{invoice}: {error:?}"))?;
        let held = is_held.then(|| (preimage, self.plan.random.u8(..4) > 0));
        Ok(Payment {
            payer,
            amount_msat,
            hash: parsed.payment_hash().to_string(),
            invoice,
            held,
            is_paid: None,
            met_close: false,
        })
    }

    async fn launch(&self, payment: &Payment) -> Result<()> {
        if payment.payer == Side::Peer {
            return block_in_place(|| self.partner.begin_payment(&payment.invoice, &payment.hash));
        }
        let request = v1::PayInvoiceRequest {
            wait: Some(duration(Duration::from_millis(1))),
            // A payment that waited for a slot any longer would cross payments that the plan has not counted.
            retry_for: Some(duration(Duration::from_secs(1))),
            ..self.scene.ordered(&payment.invoice).await?
        };
        let pay = async |mut client: Client| client.pay_invoice(request.clone()).await;
        self.scene.operator().ask("our payment to begin", SETTLE, pay).await.map(drop)
    }

    /// The wire may have stalled. It works again when this returns.
    async fn happen(&mut self, event: Event, judge: &mut Judge) -> Result<()> {
        match event {
            Event::Nothing => {}
            Event::Takeover => {
                // Otherwise, what waits on the wire would still reach the peer.
                self.wire.cut();
                self.scene.take_over().await?;
                self.wire.mend();
                self.connect().await?;
            }
            Event::Close(closer) => {
                let channel = self.plan.random.choice(self.scene.channels().await?).context("a channel")?;
                judge.close_was_asked(&channel);
                self.payments.iter_mut().for_each(|payment| payment.met_close = true);
                self.close(closer, &channel).await?;
                self.wire.falls_quiet().await?;
            }
            Event::Absence(blocks) => {
                self.wire.cut();
                let height = self.scene.bitcoind().height().await?;
                for mined in (0..blocks).step_by(6) {
                    let (step, channels) = (6.min(blocks - mined), self.scene.channels().await?);
                    block_in_place(|| judge.peer_misses(height + mined + step, &channels, self.partner))?;
                    self.mine(step).await?;
                    judge.check_closes(&self.closed().await?)?;
                }
                self.wire.mend();
                self.connect().await?;
            }
        }
        self.wire.mend();
        Ok(())
    }

    async fn close(&self, closer: Side, channel: &v1::Channel) -> Result<()> {
        if closer == Side::Peer {
            return block_in_place(|| self.partner.begin_close(outpoint(&channel.funding_outpoint)?));
        }
        let request = v1::CloseChannelRequest { channel_id: channel.channel_id.clone(), ..Default::default() };
        match self.scene.leader().await?.1.close_channel(request).await {
            // The node begins no close while one of its HTLCs is unsigned, or if its balance cannot pay the floor.
            Err(status) if matches!(status.code(), Code::Unavailable | Code::InvalidArgument) => {
                self.tell(status.message())
            }
            answer => drop(answer?),
        }
        Ok(())
    }

    /// Releases the held payments, and waits until all payments have ended and both sides are at rest.
    async fn settle(&mut self, judge: &Judge) -> Result<()> {
        let scene = self.scene;
        let have_ended = async || {
            let (open, closed) = (scene.channels().await?, self.closed().await?);
            let forced = judge.check_closes(&closed)?;
            let in_channels: i32 = open.iter().map(|channel| channel.pending_htlc_count).sum();
            let may_be_lost =
                self.partner.loses_answers_at_close() && in_channels == 0 && judge.has_asked_close(&closed);
            let mut pending = 0;
            for index in 0..self.payments.len() {
                let payment = &self.payments[index];
                let is_paid = match payment.is_paid {
                    None if may_be_lost && payment.met_close && payment.payer == Side::Peer => {
                        self.decide(payment).await?
                    }
                    None => self.look(payment).await?,
                    known => known,
                };
                self.payments[index].is_paid = is_paid;
                pending += usize::from(is_paid.is_none());
            }
            if pending > 0 && forced > 0 && in_channels == 0 {
                // Only the chain can end these, and no other HTLC can expire meanwhile.
                self.mine(6).await?;
            }
            Ok(Probe::when(pending == 0, (), || {
                format!("{pending} payments, and {in_channels} HTLCs in open channels")
            }))
        };
        scene.wait_for("every payment to end", SETTLE, have_ended).await?;
        self.comes_to_rest(judge).await
    }

    /// Returns whether a payment has succeeded, once it has ended. Until then, lets its payee release it.
    async fn look(&self, payment: &Payment) -> Result<Option<bool>> {
        let is_paid = match payment.payer {
            Side::Peer => self.partner.has_paid(&payment.hash)?,
            Side::We => match self.our_status(payment).await? {
                PaymentStatus::Succeeded => Some(true),
                PaymentStatus::Failed => Some(false),
                _ => None,
            },
        };
        let Some((preimage, claims)) = payment.held.filter(|_| is_paid.is_none()) else { return Ok(is_paid) };
        if payment.payer == Side::We {
            block_in_place(|| self.partner.release(preimage, payment.amount_msat, claims))?;
        } else if self.our_status(payment).await? == PaymentStatus::Held {
            let (mut client, payment_hash) = (self.scene.leader().await?.1, payment.hash.clone());
            match claims {
                true => self.scene.claim_held(&payment_hash, &hex::encode(preimage)).await?,
                false => drop(client.cancel_invoice(v1::CancelInvoiceRequest { payment_hash }).await?),
            }
        }
        Ok(None)
    }

    /// Like [`Self::look`], for a deposit whose payer may never learn the outcome. Our invoice then decides it.
    async fn decide(&self, deposit: &Payment) -> Result<Option<bool>> {
        if let Some(is_paid) = self.partner.has_paid(&deposit.hash)? {
            return Ok(Some(is_paid));
        }
        Ok(match self.our_status(deposit).await? {
            PaymentStatus::Succeeded => Some(true),
            PaymentStatus::Failed => Some(false),
            _ => {
                let request = v1::CancelInvoiceRequest { payment_hash: deposit.hash.clone() };
                // The next look sees whether a payment through another channel has come first.
                let _ = self.scene.leader().await?.1.cancel_invoice(request).await;
                None
            }
        })
    }

    async fn is_claimed(&self, payment: &Payment) -> Result<bool> {
        let look = async || {
            let is_claimed = match payment.payer {
                Side::We => block_in_place(|| self.partner.has_claimed(&payment.hash))?,
                Side::Peer => self.our_status(payment).await? == PaymentStatus::Succeeded,
            };
            // A payer can have the preimage before the payee reports the payment.
            Ok(Probe::when(is_claimed || payment.is_paid != Some(true), is_claimed, || "it is unpaid".into()))
        };
        self.scene.wait_for(&format!("the payee to report {}", payment.hash), PROMPT, look).await
    }

    /// A payment counts as succeeded from our claim on, because nobody mines its confirmations while we wait for it.
    async fn our_status(&self, payment: &Payment) -> Result<PaymentStatus> {
        let request = v1::GetPaymentRequest { payment_id: payment.hash.clone(), ..Default::default() };
        let ask = async |mut client: Client| client.get_payment(request.clone()).await;
        let ours = self.scene.operator().ask("a payment", PROMPT, ask).await?;
        let is_claimed = ours.preimage_released && ours.status() != PaymentStatus::Failed;
        Ok(if is_claimed { PaymentStatus::Succeeded } else { ours.status() })
    }

    async fn comes_to_rest(&self, judge: &Judge) -> Result<()> {
        let is_at_rest = async || {
            judge.check_closes(&self.closed().await?)?;
            let (open, views) = (self.scene.channels().await?, self.views()?);
            if open.iter().any(|ours| views.iter().all(|view| view.funding.to_string() != ours.funding_outpoint))
                && open.iter().all(|channel| channel.pending_htlc_count == 0)
                && judge.has_excuse()
            {
                // We may learn of the peer's force-close only from a block.
                self.mine(1).await?;
            }
            let ask = async |mut client: Client| client.check_ledger(v1::CheckLedgerRequest {}).await;
            let ledger = self.scene.operator().ask("the ledger", PROMPT, ask).await?;
            Ok(judge::unrest(&open, &views, &ledger)?.map_or(Probe::Ready(()), Probe::Waiting))
        };
        self.scene.wait_for("both sides to agree on usable channels without HTLCs", SETTLE, is_at_rest).await
    }

    /// A link can look usable and still carry nothing. The side with more money can always pay one satoshi.
    async fn check_link(&mut self, judge: &Judge) -> Result<()> {
        let channels = self.scene.channels().await?;
        let lead_msat: i64 = channels.iter().map(|channel| channel.outbound_msat - channel.inbound_msat).sum();
        let payer = if lead_msat > 0 { Side::We } else { Side::Peer };
        ensure!(channels.is_empty() || self.pays(payer, 1_000, judge).await?, "{payer:?} cannot pay one satoshi");
        Ok(())
    }

    async fn closed(&self) -> Result<Vec<v1::Channel>> {
        let request = v1::ListChannelsRequest { closed: true, ..Default::default() };
        let ask = async |mut client: Client| client.list_channels(request.clone()).await;
        Ok(self.scene.operator().ask("our closed channels", PROMPT, ask).await?.channels)
    }

    fn views(&self) -> Result<Vec<View>> {
        block_in_place(|| self.partner.channels())
    }

    async fn connect(&self) -> Result<()> {
        let connects = async || self.scene.connect_to(self.partner.node_id(), self.wire.address()).await;
        self.scene.wait_for("a connection to the peer", PROMPT, async || connects().await.map(Probe::Ready)).await
    }

    async fn mine(&self, blocks: u32) -> Result<()> {
        self.scene.mine(blocks).await?;
        let tip = self.scene.bitcoind().height().await?;
        let has_tip = async || {
            let height = block_in_place(|| self.partner.height())?;
            Ok(Probe::when(height >= tip, (), || format!("block {height} of {tip}")))
        };
        self.scene.wait_for("the peer to reach the tip", SETTLE, has_tip).await
    }

    fn tell(&self, what: &str) {
        seeds::tell(self.began, what);
    }
}
