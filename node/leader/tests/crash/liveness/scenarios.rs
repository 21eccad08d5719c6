//! The exchanges that an honest peer would have with our node. An attack happens during one of them.

use bitcoin::{Amount, ScriptBuf};
use holdfast_chain::FeeReports;
use holdfast_lightning::channels::fundings::{NewChannel, Source};
use holdfast_proto::signer::v1::{Push, order::What};
use lightning::{
    chain::transaction::OutPoint,
    ln::{channel_state::ChannelDetails, channelmanager::RecipientOnionFields, script::ShutdownScript},
    types::payment::{PaymentHash, PaymentPreimage},
};

use self::Scenario::*;
use super::{
    cases::{Attack, Case, Choice},
    fields::witness_program,
    interruptions::Interruption,
    payments::{Party, Terms},
    peer::{self, Answer, FUNDINGS, Funding, Peer, Role, USUAL_RATE},
    run::Run,
    states::Progress,
};

const HOSTILE: Party = Party::Peer(Role::Hostile);
const CUSTOMER: Party = Party::Peer(Role::Customer);
const CAPACITY_SAT: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scenario {
    PeerOpens,
    WeOpen,
    /// In two parts.
    PeerPays,
    PeerSendsKeysend,
    PeerPaysOffer,
    /// To the customer.
    PeerForwards,
    WeFail,
    WePay,
    PeerFails,
    /// It says that our onion is malformed.
    PeerCannotRead,
    /// This payment is at the peer's mercy, so it may fail or stall.
    CustomerPaysPeer,
    PeerFailsCustomer,
    PeerChangesFee,
    WeChangeFee,
    PeerCloses,
    WeClose,
    CloseWithHtlc,
    CloseBesideFee,
    /// During payments in both directions.
    Reconnect,
    Crash,
}

impl Scenario {
    #[rustfmt::skip]
    pub const ALL: [Self; 20] = [
        PeerOpens, WeOpen, PeerPays, PeerSendsKeysend, PeerPaysOffer, PeerForwards, WeFail, WePay, PeerFails,
        PeerCannotRead, CustomerPaysPeer, PeerFailsCustomer, PeerChangesFee, WeChangeFee, PeerCloses, WeClose,
        CloseWithHtlc, CloseBesideFee, Reconnect, Crash,
    ];

    /// Without an attack, the payment in each of these succeeds.
    pub const PAYMENTS: [Self; 6] = [PeerPays, PeerSendsKeysend, PeerPaysOffer, PeerForwards, WePay, CustomerPaysPeer];

    /// Whether our node must be the funder. `None` if either may be.
    fn needs_our_funds(self) -> Option<bool> {
        match self {
            PeerOpens | PeerChangesFee | CloseBesideFee => Some(false),
            WeOpen | WeChangeFee => Some(true),
            _ => None,
        }
    }
}

impl Run<'_> {
    /// Plays a case on a sound channel.
    pub fn play(&mut self, case: &Case) {
        self.prepare(case);
        self.beside_customer(case, Self::perform);
        if has_own_channel(case) {
            self.abandon_channels();
        }
    }

    /// Lets the peer `act` with the case's attack and interruptions, while the customer pays and is paid.
    pub fn beside_customer(&mut self, case: &Case, act: impl FnOnce(&mut Self, &Case)) {
        self.note_move(case);
        self.tally.cases += 1;
        self.hostility.begin(case.clone());
        self.begin_customers_payments();
        act(self, case);
        self.quiesce();
        // If the attack has cost the connection, the peer comes back and tries again.
        if !self.hostile.is_connected {
            self.connect(Role::Hostile);
            self.quiesce();
        }
        self.finish_customers_payments();
        self.tally.missed += u64::from(case.attack.is_some() && !self.hostility.has_attacked);
        self.hostility.end();
        self.hostile.answer = Answer::Claim;
        self.hostile.fees.set(USUAL_RATE);
        if matches!(case.attack, Some(Attack::Message(..) | Attack::Invent(..) | Attack::Disorder(..))) {
            // Shows whether the two nodes still agree about the channel.
            self.disconnect(Role::Hostile);
            self.connect(Role::Hostile);
            self.quiesce();
        }
    }

    /// Lets the timers run and the next leader load whatever the peer has left behind. With enough `blocks`, its HTLCs expire.
    pub fn finish(&mut self, blocks: u32) {
        self.note_move("the end");
        for _ in 0..4 {
            self.ours.manager.timer_tick_occurred();
            self.settle();
        }
        self.crash();
        self.quiesce();
        (0..blocks / 3).for_each(|_| self.mine_and_claim(3));
        self.begin_customers_payments();
        self.finish_customers_payments();
    }

    /// Gives the peer a connection, and a sound channel if the case needs one.
    fn prepare(&mut self, case: &Case) {
        if self.hostile.has_panicked {
            self.tally.peer_panics += 1;
            self.replace_hostile_peer();
        }
        self.connect(Role::Hostile);
        self.settle();
        let by_ours = case.scenario.needs_our_funds();
        let is_sound = |channel: Option<ChannelDetails>| {
            channel.is_some_and(|channel| {
                let is_idle = channel.pending_inbound_htlcs.is_empty() && channel.pending_outbound_htlcs.is_empty();
                channel.is_usable && is_idle && channel.next_outbound_htlc_limit_msat > 50_000_000
            })
        };
        let is_kept = !has_own_channel(case)
            && is_sound(self.channel_at_peer(Role::Hostile))
            && is_sound(self.hostile_channel().filter(|it| by_ours.is_none_or(|ours| ours == it.is_outbound)));
        if !is_kept {
            self.abandon_channels();
        }
        self.hostility.progress = Progress::default();
        if !matches!(case.scenario, PeerOpens | WeOpen) {
            if !is_kept {
                let by_ours = by_ours.unwrap_or_else(|| self.rng.one_in(2));
                self.open(by_ours, case);
            }
            self.hostility.progress = Progress { was_ready: self.hostile_channel().is_some(), ..Progress::default() };
        }
    }

    /// A new node takes the peer's place. It knows only the fundings of the old one.
    pub fn replace_hostile_peer(&mut self) {
        self.disconnect(Role::Hostile);
        let new = Peer::new(Role::Hostile, self.rng.bytes(), &self.chain, &self.log);
        let old = std::mem::replace(&mut self.hostile, new);
        (self.hostile.last_output, self.hostile.closed_output) = (old.last_output, old.closed_output);
    }

    /// The peer closes its channels by force, or just stops using them.
    fn abandon_channels(&mut self) {
        let ours = self.ours.id;
        let channels = self.ours.manager.list_channels_with_counterparty(&self.hostile.node.id);
        let mut channels: Vec<_> = channels.iter().map(|it| (it.channel_id, it.user_channel_id)).collect();
        channels.sort();
        for (id, user_id) in channels {
            if self.hostility.abandoned.insert(user_id) && !self.rng.one_in(4) {
                self.hostile.ldk(|node| node.manager.force_close_broadcasting_latest_txn(&id, &ours, String::new()));
            }
        }
        self.settle();
    }

    pub fn perform(&mut self, case: &Case) {
        let terms = Terms {
            part_msat: case.chosen(Choice::AmountMsat, Terms::default().part_msat),
            parts: case.chosen(Choice::Parts, if case.scenario == PeerPays { 2 } else { 1 }),
            final_delta: case.chosen(Choice::ExpiryDelta, Terms::default().final_delta.into()) as u32,
        };
        // The peer may begin before the scenario does.
        self.between_steps();
        self.hostile.answer = match case.scenario {
            PeerFails | PeerFailsCustomer => Answer::Fail,
            CloseWithHtlc => Answer::Hold,
            _ => Answer::Claim,
        };
        match case.scenario {
            PeerOpens | WeOpen => {
                self.open(case.scenario == WeOpen, case);
                // Many parameters do harm only when they are used.
                self.pay_both_ways(terms);
                self.settle();
                if self.rng.one_in(2) {
                    self.close_by_peer(case);
                }
            }
            PeerPays => self.pay_with_peer(HOSTILE, Party::Ours, terms),
            PeerForwards => self.pay_with_peer(HOSTILE, CUSTOMER, terms),
            PeerSendsKeysend | WeFail => {
                let preimage = PaymentPreimage(self.rng.bytes());
                self.hostility.keysend = (case.scenario == PeerSendsKeysend).then_some(preimage);
                if let Some(route) = self.route(HOSTILE, Party::Ours, terms) {
                    let onion = RecipientOnionFields::spontaneous_empty();
                    let hash = self.send_payment(HOSTILE, route, PaymentHash::from(preimage), onion);
                    self.hostility.payments.extend(hash);
                }
            }
            PeerPaysOffer => {
                let hash = self.pay_offer(case);
                self.hostility.payments.extend(hash);
            }
            WePay | PeerFails | PeerCannotRead => self.pay_with_peer(Party::Ours, HOSTILE, terms),
            CustomerPaysPeer | PeerFailsCustomer => self.pay_with_peer(CUSTOMER, HOSTILE, terms),
            PeerChangesFee => {
                self.change_fee_by_peer(case);
                self.settle();
                self.pay_both_ways(terms);
            }
            WeChangeFee => self.change_our_fee(),
            PeerCloses => self.close_by_peer(case),
            WeClose => {
                if let Some(ChannelDetails { channel_id, counterparty, .. }) = self.hostile_channel() {
                    // It fails if the peer has spoiled the channel.
                    let _ = self
                        .ours
                        .queue
                        .with_state(|_| self.ours.manager.close_channel(&channel_id, &counterparty.node_id));
                }
            }
            CloseWithHtlc => {
                self.pay_with_peer(Party::Ours, HOSTILE, terms);
                self.settle();
                self.close_by_peer(case);
                self.quiesce();
                for preimage in std::mem::take(&mut self.hostile.held) {
                    self.hostile.ldk(|node| node.manager.claim_funds(preimage));
                }
            }
            CloseBesideFee => {
                self.change_fee_by_peer(case);
                self.close_by_peer(case);
            }
            Reconnect | Crash => {
                let interruption = if case.scenario == Crash { Interruption::Crash } else { Interruption::Reconnect };
                let steps = self.rng.below(20);
                self.hostility.case.iter_mut().for_each(|case| case.interruptions.push((interruption, steps)));
                self.pay_both_ways(terms);
            }
        }
    }

    pub fn open(&mut self, by_ours: bool, case: &Case) {
        let mut config = peer::config();
        let is_announced =
            self.rng.one_in(2) || matches!(case.attack, Some(Attack::Message("announcement_signatures", _)));
        let handshake = &mut config.channel_handshake_config;
        handshake.announce_for_forwarding = is_announced;
        handshake.negotiate_scid_privacy = self.rng.one_in(2);
        handshake.negotiate_anchors_zero_fee_htlc_tx = case.chosen(Choice::Anchors, self.rng.one_in(2).into()) > 0;
        handshake.commit_upfront_shutdown_pubkey = case.choices.is_empty() && self.rng.one_in(4);
        handshake.our_to_self_delay = case.chosen(Choice::ToSelfDelay, 144) as u16;
        handshake.our_htlc_minimum_msat = case.chosen(Choice::HtlcMinimumMsat, 1);
        handshake.their_channel_reserve_proportional_millionths = case.chosen(Choice::ReserveMillionths, 10_000) as u32;
        handshake.our_max_accepted_htlcs = case.chosen(Choice::MaxHtlcs, 50) as u16;
        handshake.minimum_depth = case.chosen(Choice::Depth, 6) as u32;
        self.hostility.ignores_limits = self.rng.one_in(2);
        self.hostile.fees.set(case.chosen(Choice::OpeningRate, USUAL_RATE.into()) as u32);
        self.hostile.funding = FUNDINGS[case.chosen(Choice::Funding, 0) as usize];
        self.hostile.false_output = self.false_output();
        self.hostile.ldk(|node| node.manager.set_current_config(config));
        let capacity_sat = if by_ours { CAPACITY_SAT } else { case.chosen(Choice::CapacitySat, CAPACITY_SAT) };
        let push_msat = case.chosen(Choice::PushMsat, capacity_sat.min(CAPACITY_SAT) * 400);
        let (ours, user_id) = (&self.ours, u128::from(self.rng.next()));
        // Either node may refuse the numbers. Then there is no channel.
        if by_ours {
            let mut config = ours.manager.get_current_config();
            config.channel_handshake_config.announce_for_forwarding = is_announced;
            ours.keys.order(What::Push(Push { amount_msat: push_msat.max(1) }));
            let channel = NewChannel { peer: self.hostile.node.id, user_id, capacity_sat, push_msat, config };
            let (fundings, source) = (&ours.chain.events.channels.fundings, Source::Wallet { sat_per_kw: None });
            let _ = ours.queue.with_state(|locked| fundings.begin(locked, user_id, source, vec![channel]));
        } else {
            self.hostile.ldk(|node| node.manager.create_channel(ours.id, capacity_sat, push_msat, user_id, None, None));
        }
        self.settle();
        if self.hostile_channel().is_some() {
            self.mine(case.chosen(Choice::Confirmations, 6) as u32);
        }
    }

    /// The output that the peer names instead of a true funding.
    fn false_output(&mut self) -> Option<OutPoint> {
        match self.hostile.funding {
            Funding::Real | Funding::Missing | Funding::TooSmall => None,
            Funding::OfCustomer => self.customers_channel().funding_txo,
            Funding::OfLastChannel => self.hostile.last_output,
            Funding::OfClosedChannel => self.hostile.closed_output,
            Funding::OwnUtxo => {
                let tx = self.chain.lock().unwrap().fund(ScriptBuf::new(), Amount::from_sat(100_000));
                assert!(self.chain.lock().unwrap().submit(&tx));
                self.mine(1);
                Some(OutPoint { txid: tx.compute_txid(), index: 0 })
            }
        }
    }

    fn pay_with_peer(&mut self, payer: Party, payee: Party, terms: Terms) {
        let hash = self.pay(payer, payee, terms);
        self.hostility.payments.extend(hash);
    }

    fn pay_both_ways(&mut self, terms: Terms) {
        self.pay_with_peer(HOSTILE, Party::Ours, terms);
        self.pay_with_peer(Party::Ours, HOSTILE, terms);
    }

    pub fn change_fee_by_peer(&mut self, case: &Case) {
        self.hostile.fees.set(case.chosen(Choice::FeeRate, self.higher_rate().into()) as u32);
        self.hostile.ldk(|node| node.tick());
    }

    fn change_our_fee(&mut self) {
        let height = self.chain.lock().unwrap().height();
        let report = |rate: u32| {
            let rates = || vec![rate];
            let floor = vec![253];
            self.around.fees.update(&FeeReports {
                floor,
                next: rates(),
                soon: rates(),
                usual: rates(),
                slow: rates(),
                height,
            });
        };
        report(self.higher_rate());
        self.ours.manager.timer_tick_occurred();
        // Otherwise our node would refuse the peer's usual rate from now on.
        report(USUAL_RATE);
    }

    fn higher_rate(&self) -> u32 {
        2 * self.hostile_channel().and_then(|it| it.feerate_sat_per_1000_weight).unwrap_or(0).max(USUAL_RATE)
    }

    fn close_by_peer(&mut self, case: &Case) {
        let Some(channel) = self.hostile_channel() else { return };
        let rate = case.choice_of(Choice::ClosingRate).map(|rate| rate as u32);
        let script = case.choice_of(Choice::ClosingProgram).map(|length| match length {
            0 => self.ours.chain.wallet.new_address().script_pubkey(),
            length => ScriptBuf::from(witness_program(0x60, length as u8)),
        });
        let (ours, script) = (self.ours.id, script.map(|script| ShutdownScript::try_from(script).unwrap()));
        self.hostile
            .ldk(|node| node.manager.close_channel_with_feerate_and_script(&channel.channel_id, &ours, rate, script));
    }
}

/// Whether the case needs a new channel, and may leave it with odd parameters.
fn has_own_channel(case: &Case) -> bool {
    matches!(case.scenario, PeerOpens | WeOpen) || case.choices.iter().any(|(choice, _)| choice.is_about_opening())
}
