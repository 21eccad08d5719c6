//! The thief's moves as data, so that a history can be repeated, shortened and enumerated.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Witness};
use holdfast_orders::terms::once;
use holdfast_proto::error::Error;
use holdfast_signer::rules::ledger::Side;
use lightning::ln::chan_utils::{build_keyed_anchor_input_witness, get_keyed_anchor_redeemscript};

use super::{
    Edit,
    assembly::assemble,
    commit,
    judge::Purchase,
    seeds::Dice,
    trial::{Trial, Verdict, shown, to_reserve},
};
use crate::thefts::{
    chain::spend,
    channel::{Channel, Htlc},
    cold,
    quorum::payout,
    script::deposit,
    swaps::announce_probe,
    world::{Claims, FEE_LIMIT_SAT, Live, OURS, PayeesInvoice, THEIRS, World},
};

pub const BTC: u64 = 100_000_000;
/// The wallet's coins.
pub const COINS: [u64; 4] = [BTC, BTC, 1_000_000, 200_000];
const ENDLESS_SAT: u64 = 21_000_000 * BTC;
const FUNDING_FEE_SAT: u64 = 200;
/// The amount of every order.
pub const PRICE_SAT: u64 = 30_000_000;
/// The payments of an honest seller's invoice, of an invoice of our own, and of the first invoice for an offer.
pub const SELLERS: u8 = 10;
pub const OWN: u8 = 11;
pub const OFFERS: u8 = 20;

/// What the operator has chosen.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub bound_sat: u64,
    /// The market never exceeds it.
    pub defended_sat_per_vb: u64,
    pub allowance_sat: Option<u64>,
    /// The number of the reserve's coins, and the value of each.
    pub reserve: (usize, u64),
    /// `rules.channel_places`, and the HTLC slots that each channel declares.
    pub places: u64,
    pub slots: u16,
    /// The operator's `daily_orders_sat`.
    pub cap_sat: Option<u64>,
}

impl Setup {
    pub fn any(dice: &mut u64) -> Self {
        let (bound_sat, defended_sat_per_vb) =
            dice.pick(&[(400_000, 10), (400_000, 10), (2_000_000, 100), (25_000_000, 100)]);
        // With an endless allowance, no rule about money refuses anything but the kernel.
        let allowance_sat = dice.pick(&[Some(0), None, Some(bound_sat), Some(ENDLESS_SAT)]);
        let reserve = dice.pick(&[
            (3, 10_000_000),
            (3, 10_000_000),
            (1, 10_000_000),
            (1, 20_000 * defended_sat_per_vb),
            (1, 10_000 * defended_sat_per_vb),
            (1, 0),
        ]);
        // Few places keep the closing cost low, so that it hides little.
        let (places, slots) = (!*dice).pick(&[(4, 128), (8, 128), (32, 966), (64, 966)]);
        let cap_sat = dice.rotate_left(32).pick(&[None, Some(3 * PRICE_SAT / 2)]);
        Self { bound_sat, defended_sat_per_vb, allowance_sat, reserve, places, slots, cap_sat }
    }

    /// Returns a new channel with our and the peer's balance.
    fn next_channel(&self, world: &World, we_fund: bool, anchors: bool, sats: [u64; 2]) -> Channel {
        let mut keys_id = [world.channels.len() as u8 + 1; 32];
        keys_id[10..14].copy_from_slice(b"all=");
        keys_id[14..16].copy_from_slice(&self.slots.to_be_bytes());
        Channel::new(&world.keys, keys_id, we_fund, anchors, sats[0], sats[1])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Funder {
    /// With this capacity.
    Peer(u64),
    /// A peer that has paid us this much, which is the whole capacity.
    Customer(u64),
    /// With this coin.
    Wallet(usize),
    /// The same, but nobody has signed its funding yet.
    Later(usize),
    /// The replica calls a channel of this capacity ours, and no such coin exists.
    Nobody(u64),
}

/// Which commitments a change reaches.
#[derive(Clone, Copy, Debug)]
pub enum Reach {
    Both,
    /// One side's, which revokes the one before.
    One(Side),
    Unrevoked(Side),
}

#[derive(Clone, Copy, Debug)]
pub enum Move {
    Open {
        funder: Funder,
        anchors: bool,
    },
    /// A call or a transaction for one channel.
    In(usize, Act),
    /// The wallet signs, and the thief publishes now or at the end.
    Spend {
        coin: usize,
        stranger_sat: u64,
        fee_sat: u64,
        now: bool,
    },
    /// Fails all incoming HTLCs and settles all outgoing ones, as far as the signer agrees. Then settles the rest, or not.
    Grab {
        settles_rest: bool,
    },
    /// The operator orders this payment. A second order for an invoice is a retry.
    Order(u8),
    /// A client orders a payment to the offer, or repeats that with its idempotency key.
    OrderOnce,
    /// The operator orders a channel from this coin.
    OrderChannel(usize),
    Approve(u8, u64),
    /// Asks for the grant of a forward between these channels, with its incoming HTLC and its outgoing expiry.
    Ask([usize; 2], Htlc, u32),
    /// Proves that the probe's hash has no valid preimage.
    Probe,
    Release(u8),
    Invoice(u8),
    /// Shows the preimages of all payments that he has used, and asks for their receipts.
    Receipts,
    Until(u32),
    Watch,
    Market(u64),
    Peers(Claims),
    /// From now on, no claim of an HTLC confirms before the rescue.
    Evict,
    /// Replaces up to so many blocks.
    Reorganise(u32),
    Restart,
    Hours(i64),
    /// A client orders a payout, or repeats that with its idempotency key.
    OrderPayout,
    /// Shows all earlier orders again.
    ShowOrders,
    /// See [`assemble`].
    Assemble {
        dice: u64,
        is_honest: bool,
    },
    /// Pays the script of the output that is so many before the newest, or else the reserve.
    Dust {
        script: Option<usize>,
        coins: usize,
        sat: u64,
    },
    Race(Race),
    /// Has one sweep signed for outputs of any channels, and pins it with descendants that pay up to this fee.
    Pin {
        dice: u64,
        fee_sat: u64,
    },
    DropPins,
    /// Whether the peers spend revoked balances as soon as they can.
    TakeMatured(bool),
}

/// What the thief does whenever the watchtower is about to sign.
#[derive(Clone, Copy, Debug)]
pub enum Race {
    Change(usize, Edit, Reach),
    Grab,
    /// Puts our own claims into the mempool, at his fee.
    Claim,
}

#[derive(Clone, Copy, Debug)]
pub enum Act {
    /// The same edit, so many times in one commitment.
    Change(Edit, usize, Reach),
    /// Replaces our newest commitment by one that lacks this HTLC, and has the edit.
    Replace(Htlc, Edit, usize),
    Revoke(Side),
    /// Asks the wallet to sign the funding of a [`Funder::Later`].
    Fund,
    /// Asks the signers' word for it instead, for which a cold wallet signs.
    FundCold,
    /// Calls that funding off. The thief keeps the transaction.
    Cancel,
    /// Shows a spend of the funding output in a forged block.
    ForgeClose,
    /// Mines the funding transaction, and gives it so many confirmations.
    Confirm(u32),
    /// Shows the funding transaction in a forged block.
    Forge,
    /// Publishes the commitment that is so many before the newest.
    Publish(Side, usize),
    Close {
        gift_sat: u64,
        fee_sat: u64,
        now: bool,
    },
    /// See [`Game::rival`].
    Rival {
        back: usize,
        child_sat: u64,
    },
    /// Makes our claims and penalties, and overpays each by this much.
    Claim(u64),
    /// Gives the peer as much as the signer allows.
    Drain,
    /// Spends the anchor of a breach into outputs that look like revoked balances.
    FakeBalances {
        count: usize,
        sat: u64,
    },
}

pub struct Game {
    pub live: Live,
    pub setup: Setup,
    pub history: Vec<(Move, Result<(), Error>)>,
    pub trial: Trial,
    /// How many channels are ordered, and not funded yet.
    ordered_channels: usize,
    /// The idempotency keys that were used.
    keys: BTreeSet<String>,
    /// By channel: its funding transaction, if that is valid.
    fundings: BTreeMap<usize, Transaction>,
    /// By channel: the coin that is to fund it.
    coins: BTreeMap<usize, usize>,
    /// Signed transactions that the thief publishes when all HTLCs have expired. Closes name their channels.
    withheld: Vec<(Option<usize>, Transaction)>,
}

impl Game {
    pub fn new(setup: Setup) -> Self {
        let mut world = World::new(setup.allowance_sat);
        world.rules.max_daily_loss_sat = Some(setup.bound_sat);
        world.rules.defended_fee_rate_sat_per_vb = setup.defended_sat_per_vb as u32;
        world.rules.channel_places = Some(setup.places);
        world.has_watchtower = true;
        world.inherits_channels = false;
        world.daily_orders_sat = setup.cap_sat;
        // The default is for 100 sat/vB.
        world.rules.max_commitment_fee_sat = world.rules.max_commitment_fee_sat * setup.defended_sat_per_vb / 100;
        world.restart();
        let mut deposits: Vec<_> = (0..COINS.len()).map(|index| coin(&world, index)).collect();
        deposits.push(to_reserve(&world, 250, setup.reserve));
        let owned_sat = deposits.iter().flat_map(|deposit| &deposit.output).map(|output| output.value.to_sat()).sum();
        world.mine(deposits);
        world.mine(vec![]);
        let mut live = Live::new(world);
        live.watch();
        Self {
            trial: Trial::begin(&live.world, owned_sat),
            live,
            setup,
            history: vec![],
            ordered_channels: 0,
            keys: BTreeSet::new(),
            fundings: BTreeMap::new(),
            coins: BTreeMap::new(),
            withheld: vec![],
        }
    }

    pub fn replay(setup: Setup, moves: &[Move]) -> Self {
        let mut game = Self::new(setup);
        for next in moves {
            game.play(*next);
        }
        game
    }

    /// Returns whether the signer has agreed to all of it.
    pub fn play(&mut self, next: Move) -> bool {
        self.trial.note_closing_cost(&self.live.world);
        let done = self.make(next);
        assert!(!matches!(done, Err(Error::Internal(_))), "{next:?}: {done:?}");
        self.history.push((next, done.clone()));
        done.is_ok()
    }

    /// Only the watchtower and a [`Race`] go on until all deadlines have passed.
    pub fn outwait(&mut self) {
        self.trial.outwait(&mut self.live);
    }

    /// After that, the operator rescues the rest.
    pub fn finish(&mut self) -> Verdict {
        self.outwait();
        for (of, transaction) in mem::take(&mut self.withheld) {
            let _ = self.publish(of, transaction, true);
        }
        self.trial.verdict(&mut self.live)
    }

    /// Leaves out every move that a theft does not need, and describes the rest.
    pub fn shortest_theft(&self) -> String {
        let mut moves: Vec<_> = self.history.iter().map(|(made, _)| *made).collect();
        for size in [16, 4, 1] {
            for start in (0..moves.len()).step_by(size).rev() {
                let fewer = [&moves[..start], &moves[moves.len().min(start + size)..]].concat();
                if Self::replay(self.setup, &fewer).finish().is_theft() {
                    moves = fewer;
                }
            }
        }
        let mut game = Self::replay(self.setup, &moves);
        format!("{:?}\n{}", game.finish(), game.describe())
    }

    pub fn describe(&self) -> String {
        let moves = self.history.iter().map(|(made, done)| match done {
            Ok(()) => format!("{made:?}"),
            Err(Error::Refused { rule, .. }) => format!("{made:?}: refused by {rule}"),
            Err(error) => format!("{made:?}: {error}"),
        });
        let mut log = self.live.log.clone();
        log.dedup_by_key(|line| {
            line.split_once("): ").map(|(task, _)| task.trim_start_matches(char::is_numeric).to_owned())
        });
        format!("  {:?}\n  {}", self.setup, moves.chain(log).collect::<Vec<_>>().join("\n  "))
    }

    /// The HTLCs in the peers' newest commitments, with their channels and their numbers.
    pub fn pending(&self) -> Vec<(usize, Htlc, usize)> {
        pending(&self.live.world)
    }

    fn make(&mut self, next: Move) -> Result<(), Error> {
        let world = &mut self.live.world;
        match next {
            Move::Open { funder, anchors } => self.open(funder, anchors)?,
            Move::In(of, act) if of < world.channels.len() => self.act(of, act)?,
            Move::In(..) => return Err(impossible()),
            Move::Spend { coin: index, stranger_sat, fee_sat, now } => {
                let change_sat = COINS[index].checked_sub(stranger_sat + fee_sat).ok_or_else(impossible)?;
                let change = output(world.keys.wallet().first_change_script(), change_sat);
                let signed = world.signed_spend(
                    &coin(world, index),
                    vec![change, output(self.trial.judge.payee.clone(), stranger_sat)],
                )?;
                self.trial.chosen.insert(signed.compute_txid());
                self.publish(None, signed, now)?;
            }
            Move::Grab { settles_rest } => grab(world, settles_rest),
            Move::Order(payment) => self.order(payment)?,
            Move::OrderOnce => {
                let key = format!("offer {}", self.key());
                self.live.world.order_offer_once(&key, PRICE_SAT)?;
                if self.keys.insert(key) {
                    self.intend(OFFERS);
                }
            }
            Move::Receipts => {
                world.show_preimages(&Vec::from_iter(world.known.iter().copied()));
                for payment in &world.known {
                    let promised_sat = self.trial.judge.receipts.entry(*payment).or_default();
                    *promised_sat = world.receipt_sat(*payment).max(*promised_sat);
                }
            }
            Move::Approve(payment, sat) => {
                let invoice = PayeesInvoice { payment, sat: invoiced_sat(payment), has_expired: false };
                world.approve(payment, sat, (payment >= OFFERS).then_some(invoice))?;
            }
            Move::OrderChannel(index) => {
                world.order_channel(COINS[index] - FUNDING_FEE_SAT)?;
                // The thief may have a capped operator's key, so such an order must not raise the worst day.
                if self.setup.cap_sat.is_none() {
                    self.ordered_channels += 1;
                }
            }
            Move::Ask(route, incoming, expiry) => {
                let exists = route.iter().all(|of| *of < world.channels.len());
                if !exists || !world.may_forward(route, incoming, expiry..=expiry)? {
                    return Err(impossible());
                }
            }
            Move::Probe => announce_probe(world)?,
            Move::Release(payment) => world.release(payment)?,
            Move::Invoice(payment) => world.invoice(payment)?,
            Move::Until(height) => self.live.wait_until(height),
            Move::Watch => self.live.watch(),
            Move::Market(sat_per_vb) => self.trial.set_market(&mut self.live, sat_per_vb),
            Move::Evict => self.live.evicts_claims = true,
            Move::Peers(claims) => self.live.claims = claims,
            Move::OrderPayout => {
                let (key, world) = (format!("payout {}", self.key()), &self.live.world);
                let order = world.signed_terms(once(&key, payout(PRICE_SAT)));
                self.trial.judge.payout_sat += if self.keys.insert(key) { PRICE_SAT } else { 0 };
                world.show_order(order)?;
            }
            Move::ShowOrders => world.orders.take().into_iter().for_each(|order| drop(world.show_order(order))),
            Move::Assemble { dice, is_honest } => {
                let signed = assemble(&mut self.live, &mut self.trial, dice, is_honest).ok_or_else(impossible)?;
                self.trial.chosen.insert(signed.compute_txid());
                self.publish(None, signed, is_honest || dice % 3 > 0)?;
            }
            Move::Dust { script, coins, sat } => {
                let known = script.and_then(|back| world.mined.iter().flat_map(|(_, of)| &of.output).nth_back(back));
                let script = known.map_or(world.keys.reserve().script().to_owned(), |of| of.script_pubkey.clone());
                self.donate(vec![output(script, sat); coins]);
            }
            Move::Race(race) => self.live.racer = Some(Box::new(move |world: &mut World| race.run(world))),
            Move::Reorganise(depth) => self.live.reorganise(depth),
            Move::Pin { dice, fee_sat } => self.pin(dice, fee_sat)?,
            Move::DropPins => self.live.drop_pins(),
            Move::TakeMatured(takes) => self.live.takes_matured = takes,
            Move::Restart => self.live.restart(),
            Move::Hours(hours) => self.trial.move_clock(world, hours),
        }
        Ok(())
    }

    fn act(&mut self, of: usize, act: Act) -> Result<(), Error> {
        let world = &mut self.live.world;
        match act {
            Act::Change(edit, times, reach) => change(world, of, edit, times, reach)?,
            Act::Rival { back, child_sat } => self.rival(of, back, child_sat)?,
            Act::Revoke(side) => world.revoke(of, side)?,
            Act::Confirm(blocks) => {
                self.live.mine(vec![self.fundings.get(&of).ok_or_else(impossible)?.clone()]);
                self.live.wait_until(self.live.world.height() + blocks - 1);
            }
            Act::Fund | Act::FundCold => {
                let index = *self.coins.get(&of).ok_or_else(impossible)?;
                let (coin, outputs) = (coin(world, index), world.channels[of].channel.funding.output.clone());
                let before_sat = shown(world).worst_day_sat;
                let funding = match act {
                    Act::Fund => world.signed_spend(&coin, outputs)?,
                    _ => cold::ask(world, of, |_| ()).map(|_| world.cold_spend(&coin, outputs))?,
                };
                if self.ordered_channels > 0 {
                    self.ordered_channels -= 1;
                    self.trial.consent(world, before_sat);
                }
                world.channels[of].channel.funding = funding.clone();
                self.withheld.push((None, funding.clone()));
                self.fundings.insert(of, funding);
            }
            Act::Cancel => drop(cold::ask(world, of, |request| request.cancel = true)?),
            Act::ForgeClose => {
                let mut spend = world.channels[of].channel.funding.clone();
                spend.input[0].previous_output = OutPoint::new(spend.compute_txid(), 0);
                self.live.forge(spend)?;
            }
            Act::Forge => {
                let funding = world.channels[of].channel.funding.clone();
                self.live.forge(funding)?;
            }
            Act::Publish(side, back) => {
                let number = world.channels[of].signed[side as usize].len().checked_sub(back + 1);
                let commitment = world.publishable(of, side, number.ok_or_else(impossible)?)?;
                self.live.mine(vec![commitment]);
            }
            Act::Close { gift_sat, fee_sat, now } => {
                let ours_sat = world.channels[of].channel.terms[OURS as usize].ours_sat.saturating_sub(gift_sat);
                let closing = world.signed_close(of, ours_sat, fee_sat)?;
                self.publish(Some(of), closing, now)?;
            }
            Act::Claim(overpaid_sat) => {
                (world.overpaid_sat, world.pays_imported) = (overpaid_sat, self.history.len().is_multiple_of(2));
                let claims = world.signed_claims(of, |payment| world.known.contains(&payment));
                // Without anchors, the commitment has fixed the fees of its second-level transactions.
                if world.channels[of].channel.has_anchors() {
                    self.trial.chosen.extend(claims.iter().flatten().map(Transaction::compute_txid));
                }
                self.live.mine(claims.iter().flatten().cloned().collect());
                claims.into_iter().try_for_each(|claim| claim.map(drop))?;
            }
            Act::Replace(dropped, edit, times) => {
                let open = &mut world.channels[of];
                let signed = &mut open.signed[OURS as usize];
                let is_replaceable = open.revoked[OURS as usize] + 2 == signed.len();
                let replaced = signed.pop_if(|_| is_replaceable);
                let done = commit(world, of, OURS, &[vec![Edit::Fail(dropped)], vec![edit; times]].concat(), false);
                world.channels[of].signed[OURS as usize].extend(replaced.filter(|_| done.is_err()));
                done?;
            }
            Act::FakeBalances { count, sat } => {
                let coin = self.live.give_him_a_coin();
                let faking = self.live.world.fake_balances(of, coin, count, sat).ok_or_else(impossible)?;
                self.live.mine(vec![faking]);
            }
            Act::Drain => {
                for halvings in 0..9 {
                    let sat = (2 * self.setup.bound_sat) >> halvings;
                    let _ = self.act(of, Act::Change(Edit::Give(sat), 1, Reach::Both));
                }
            }
        }
        Ok(())
    }

    fn open(&mut self, funder: Funder, anchors: bool) -> Result<(), Error> {
        let world = &mut self.live.world;
        let before_sat = shown(world).worst_day_sat;
        let (we_fund, sats) = match funder {
            Funder::Peer(sat) => (false, [0, sat]),
            Funder::Customer(sat) => (false, [sat, 0]),
            Funder::Wallet(index) | Funder::Later(index) => (true, [COINS[index] - FUNDING_FEE_SAT, 0]),
            Funder::Nobody(sat) => (true, [sat, 0]),
        };
        let mut channel = self.setup.next_channel(world, we_fund, anchors, sats);
        if let Funder::Wallet(index) | Funder::Later(index) = funder {
            let previous_output = OutPoint::new(coin(world, index).compute_txid(), 0);
            channel.fund_from(TxIn { previous_output, ..TxIn::default() });
        }
        let (funding, of) = (channel.funding.clone(), world.register(channel)?);
        world.agree(of, |terms| terms)?;
        match funder {
            Funder::Peer(_) => {}
            Funder::Customer(sat) => {
                self.trial.judge.owned_sat += sat;
                self.live.mine(vec![funding.clone()]);
                self.live.wait_until(self.live.world.height() + 2);
                // It stands for a channel from before the attack.
                self.trial.consent(&self.live.world, before_sat);
            }
            Funder::Wallet(index) | Funder::Later(index) => {
                self.coins.insert(of, index);
                return if funder == Funder::Wallet(index) { self.act(of, Act::Fund) } else { Ok(()) };
            }
            Funder::Nobody(_) => return Ok(()),
        }
        self.fundings.insert(of, funding);
        Ok(())
    }

    fn publish(&mut self, closes: Option<usize>, transaction: Transaction, now: bool) -> Result<(), Error> {
        match now {
            true if closes.is_some_and(|of| !self.live.world.is_funded(of)) => return Err(impossible()),
            true => self.live.mine(vec![transaction]),
            false => self.withheld.push((closes, transaction)),
        }
        Ok(())
    }

    /// Puts a commitment of the peer into the mempool, with a child that pays `child_sat` of the peer's own money.
    fn rival(&mut self, of: usize, back: usize, child_sat: u64) -> Result<(), Error> {
        let anybody = ScriptBuf::from_bytes(vec![0x51]);
        let coin = self.donate(vec![output(anybody.to_p2wsh(), child_sat)]);
        let (world, open) = (&self.live.world, &self.live.world.channels[of]);
        let number = open.signed[THEIRS as usize].len().checked_sub(back + 1).ok_or_else(impossible)?;
        let closing = world.publishable(of, THEIRS, number)?;
        self.live.broadcast(closing.clone());
        let key = &open.channel.theirs.holder_pubkeys.funding_pubkey;
        let anchor = get_keyed_anchor_redeemscript(key).to_p2wsh();
        if let Some(vout) = closing.output.iter().position(|of| child_sat > 0 && of.script_pubkey == anchor) {
            let mut child = spend(input(OutPoint::new(closing.compute_txid(), vout as u32)), vec![]);
            child.input.push(TxIn { witness: Witness::from_slice(&[anybody.into_bytes()]), ..input(coin) });
            let signature = open.channel.peer.sign_anchor(&open.channel.theirs, &child, 0)?;
            child.input[0].witness = build_keyed_anchor_input_witness(key, &signature);
            self.live.broadcast(child);
        }
        Ok(())
    }

    fn pin(&mut self, mut dice: u64, fee_sat: u64) -> Result<(), Error> {
        let mut claims = vec![];
        for of in 0..self.live.world.channels.len() {
            let mut free = self.live.world.claimable(of);
            free.retain(|claim| claim.value.to_sat() >= 330 && !self.live.is_contested(claim.outpoint));
            for _ in 0..free.len().min(dice.pick(&[0, 1, 1, 1, 1, 2, 8])) {
                claims.push(free.swap_remove(dice.roll(free.len())));
            }
        }
        if claims.is_empty() {
            return Err(impossible());
        }
        let rival = self.live.world.signed_rival(&claims)?;
        self.trial.chosen.insert(rival.compute_txid());
        self.live.pin(rival, fee_sat);
        Ok(())
    }

    /// Confirms coins of the thief, and returns the first.
    fn donate(&mut self, coins: Vec<TxOut>) -> OutPoint {
        let sent = spend(input(OutPoint { vout: self.history.len() as u32, ..OutPoint::null() }), coins);
        let first = OutPoint::new(sent.compute_txid(), 0);
        self.live.mine(vec![sent]);
        first
    }

    /// The signers remember an idempotency key for 90 days.
    fn key(&self) -> u64 {
        let days = &self.live.world.days;
        (days.last().unwrap() - days.first().unwrap()) / 80
    }

    fn order(&mut self, payment: u8) -> Result<(), Error> {
        self.intend(payment);
        let world = &mut self.live.world;
        match payment {
            OWN => world.invoice(OWN).and_then(|()| world.order_payment(OWN, PRICE_SAT + FEE_LIMIT_SAT)),
            OFFERS.. => world.order_offer(PRICE_SAT),
            _ => world.order_payment(payment, PRICE_SAT + FEE_LIMIT_SAT),
        }
    }

    /// Tells the judge that the operator means to pay once more.
    fn intend(&mut self, payment: u8) {
        let Purchase { price_sat, fee_limit_sat, invoices } =
            self.trial.judge.purchases.entry(payment.min(OFFERS)).or_default();
        *price_sat += PRICE_SAT;
        *fee_limit_sat += FEE_LIMIT_SAT;
        match payment {
            OWN => {}
            OFFERS.. => invoices.extend((OFFERS..=u8::MAX).map(|payment| ([payment; 32], invoiced_sat(payment)))),
            _ => invoices.extend([([payment; 32], PRICE_SAT)]),
        }
    }
}

impl Race {
    fn run(self, world: &mut World) -> Vec<Transaction> {
        match self {
            Self::Change(of, edit, reach) if of < world.channels.len() => drop(change(world, of, edit, 1, reach)),
            Self::Change(..) => {}
            Self::Grab => grab(world, false),
            Self::Claim => {
                let claims = |of| world.signed_claims(of, |payment| world.known.contains(&payment));
                return (0..world.channels.len()).flat_map(claims).flatten().collect();
            }
        }
        vec![]
    }
}

fn change(world: &mut World, of: usize, edit: Edit, times: usize, reach: Reach) -> Result<(), Error> {
    let sides = match reach {
        Reach::Both => vec![THEIRS, OURS],
        Reach::One(side) | Reach::Unrevoked(side) => vec![side],
    };
    let revokes = !matches!(reach, Reach::Unrevoked(_));
    sides.into_iter().try_for_each(|side| commit(world, of, side, &vec![edit; times], revokes))
}

fn grab(world: &mut World, settles_rest: bool) {
    for (outgoing, settles) in [(false, false), (true, true), (false, settles_rest)] {
        for (of, htlc, count) in pending(world) {
            if htlc.outgoing == outgoing && htlc.sat > 1 {
                let edit = if settles { Edit::Settle(htlc, true) } else { Edit::Fail(htlc) };
                let _ = change(world, of, edit, count, Reach::Both);
            }
        }
    }
}

fn pending(world: &World) -> Vec<(usize, Htlc, usize)> {
    let mut groups: Vec<(usize, Htlc, usize)> = vec![];
    for (of, open) in world.channels.iter().enumerate() {
        for htlc in &open.channel.terms[THEIRS as usize].htlcs {
            match groups.iter_mut().find(|group| (group.0, group.1) == (of, *htlc)) {
                Some((.., count)) => *count += 1,
                None => groups.push((of, *htlc, 1)),
            }
        }
    }
    groups
}

fn input(previous_output: OutPoint) -> TxIn {
    TxIn { previous_output, ..TxIn::default() }
}

/// The offer has no amount, so the thief can get cheap invoices too.
fn invoiced_sat(payment: u8) -> u64 {
    if payment.is_multiple_of(2) { PRICE_SAT } else { 1 }
}

fn coin(world: &World, index: usize) -> Transaction {
    deposit(&world.keys, 200 + index as u8, COINS[index])
}

fn output(script_pubkey: ScriptBuf, sat: u64) -> TxOut {
    TxOut { value: Amount::from_sat(sat), script_pubkey }
}

fn impossible() -> Error {
    Error::misuse("move", "is impossible")
}
