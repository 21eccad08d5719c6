//! Follows each payment through its attempts: plans them, learns from their ends, and says whether waiting may help.

use std::{cell::Cell, collections::BTreeSet, sync::Arc, time::Duration};

use lightning::{
    ln::channelmanager::PaymentId,
    routing::{
        gossip::NodeId,
        router::{MAX_PATH_LENGTH_ESTIMATE, Path, Route},
    },
    types::payment::PaymentHash,
};
use zeroize::Zeroizing;

use crate::{
    DEFAULT_MAX_PARTS, FastMap, MAX_CLTV_DELTA, Obstacle,
    failure::{self, Failure},
    identity::part_identity,
    lesson::Lesson,
    map::{Link, Map, tag},
    memory::{Excerpt, Memory, Moment},
    payment::{Attempt, MAX_FAILURES, Payment, Time, VERSION},
    search::Search,
    view::{Query, View, Wishes},
};

/// A hop that asks for other terms more often in one payment counts as broken.
const MAX_POLICIES: usize = 6;
const IDLE_S: u64 = 3600;

pub struct Pathfinder {
    pub memory: Memory,
    avoided: BTreeSet<NodeId>,
    /// A search that finds it expired makes a new one, which takes as long as many searches.
    pub map: Arc<Map>,
    payments: FastMap<PaymentId, Payment>,
    in_flight: FastMap<Link, u64>,
}

/// What LDK tells about a failed HTLC.
#[derive(Clone, Copy, Debug)]
pub enum Report {
    NotSent,
    /// Its onion could not be built.
    TooLarge,
    Rejected,
    Channel(u64),
    Unknown,
}

/// What a payment does next.
#[derive(Clone, Debug)]
pub enum Step {
    Send(Vec<Path>),
    /// Send these together, with a hash that nobody can claim.
    Probe(Vec<Path>),
    /// Ask again after this time, or when an HTLC has failed.
    Wait(Duration),
    Stuck,
}

impl Pathfinder {
    pub fn new(memory: Memory, avoided: BTreeSet<NodeId>) -> Self {
        Self { memory, avoided, map: Arc::default(), payments: FastMap::default(), in_flight: FastMap::default() }
    }

    pub fn set_avoided(&mut self, node: NodeId, is_avoided: bool) {
        _ = if is_avoided { self.avoided.insert(node) } else { self.avoided.remove(&node) };
    }

    /// The route that a new payment would try first, and the probability that it works.
    pub fn quote(&mut self, query: &Query<'_>, wishes: &Wishes, seed: u64) -> Result<(Route, f64), Obstacle> {
        self.find(&mut Payment::default(), query, Some(wishes).filter(|it| **it != Wishes::default()), seed)
    }

    /// The query names the amount that the payment still lacks, and the fee that is left.
    pub fn step(&mut self, id: PaymentId, query: &Query<'_>, time: Time, seed: u64) -> Step {
        let payment = self.payments.entry(id).or_default();
        payment.advance(time);
        if let Some(wait) = payment.probe_round.wait(time) {
            return Step::Wait(wait);
        }
        let found = self.route(id, query, seed);
        let payment = self.payments.entry(id).or_default();
        match found {
            Ok(route) if payment.parts().next().is_some() => Step::Send(route.paths),
            Ok(route) => match payment.probe_round.probes(&route.paths, query, time) {
                probes if probes.is_empty() => Step::Send(route.paths),
                probes => Step::Probe(probes),
            },
            Err(obstacle) => {
                // Only the room in its onion limits the hops of a payment.
                if let Obstacle::HopLimit { hops } = obstacle {
                    payment.obstacle = Some(Obstacle::OnionSize { hops });
                }
                payment.pause(obstacle).map_or(Step::Stuck, Step::Wait)
            }
        }
    }

    /// A route around the failures of the payment's current round.
    pub fn route(&mut self, id: PaymentId, query: &Query<'_>, seed: u64) -> Result<Route, Obstacle> {
        let mut payment = self.payments.remove(&id).unwrap_or_default();
        let found = self.find(&mut payment, query, None, seed).map(|(route, _)| route);
        (payment.obstacle, payment.used_s) = (found.as_ref().err().copied(), query.now_s);
        payment.lacks_room = query.hindrance == Some(Obstacle::Slots);
        payment.routes += u32::from(found.is_ok());
        self.payments.insert(id, payment);
        found
    }

    /// What the next leader needs to go on with a payment. It has what the payment has taught, because the stored memory
    /// is seconds behind. Empty while the payment has met no trouble.
    pub fn progress(&self, id: PaymentId) -> Vec<u8> {
        let Some(payment) = self.payments.get(&id).filter(|it| it.failures > 0 || it.probe_round.has_begun) else {
            return Vec::new();
        };
        let probe = payment.attempts.iter().find(|it| it.is_probe).map(|it| it.hash.0);
        postcard::to_vec(&(VERSION, payment, self.memory.excerpt(&payment.tried), probe)).unwrap_or_default()
    }

    /// Takes over a payment with these parts in flight. If its progress does not parse, it learns anew.
    pub fn resume(&mut self, id: PaymentId, progress: &[u8], hash: PaymentHash, parts: Vec<Path>, now_s: u64) {
        let mut htlcs: Vec<_> = parts.into_iter().map(|path| (hash, path)).collect();
        let stored = postcard::from_bytes::<(u8, Payment, Excerpt, Option<[u8; 32]>)>(progress);
        if let Ok((VERSION, mut payment, excerpt, probe)) = stored {
            match probe.map(PaymentHash) {
                Some(hash) => htlcs.extend(payment.probe_round.open.iter().map(|path| (hash, path.clone()))),
                None => payment.probe_round.forget_probes(),
            }
            payment.used_s = now_s;
            self.memory.merge(excerpt);
            self.payments.insert(id, payment);
        }
        htlcs.into_iter().for_each(|(hash, path)| self.sent(id, hash, path, None, now_s));
    }

    /// The reason why the payment's last search found no route.
    pub fn obstacle(&self, id: PaymentId) -> Option<Obstacle> {
        self.payments.get(&id)?.obstacle
    }

    /// Whether the payment's last search could have used another channel of ours, once that one's HTLCs have ended.
    pub fn lacks_room(&self, id: PaymentId) -> bool {
        self.payments.get(&id).is_some_and(|payment| payment.lacks_room)
    }

    /// Lets a payment go on without the probes that it has asked for.
    pub fn skip_probes(&mut self, id: PaymentId) {
        self.payments.entry(id).or_default().probe_round.give_up();
    }

    /// Notes an HTLC, and the session key of its onion unless an earlier leader has sent it.
    pub fn sent(
        &mut self,
        id: PaymentId,
        hash: PaymentHash,
        path: Path,
        session_key: Option<Zeroizing<[u8; 32]>>,
        now_s: u64,
    ) {
        for (link, amount_msat) in Link::along(&path) {
            *self.in_flight.entry(link).or_default() += amount_msat;
        }
        let payment = self.payments.entry(id).or_default();
        let is_probe = payment.probe_round.awaits(&path);
        payment.used_s = now_s;
        payment.attempts.push(Attempt { hash, path, session_key, failure: None, is_probe });
    }

    pub fn has_htlcs(&self) -> bool {
        self.payments.values().any(|payment| !payment.attempts.is_empty())
    }

    /// Learns from the packet in an `update_fail_htlc`, if it answers an onion of ours.
    pub fn returned(&mut self, hash: PaymentHash, packet: &[u8], now_s: u64) {
        let found = self.payments.iter_mut().find_map(|(id, payment)| {
            payment.attempts.iter_mut().filter(|it| it.hash == hash && it.failure.is_none()).find_map(|attempt| {
                attempt.failure = Failure::decrypt(&attempt.path, attempt.session_key.as_deref()?, packet);
                Some((*id, attempt.failure?, attempt.path.clone()))
            })
        });
        if let Some((id, failure, path)) = found {
            self.release(&path);
            self.learn(Some(id), &path, failure, now_s);
        }
    }

    /// Ends an attempt, and returns its failure if that was decrypted. Otherwise it learns from the report: the HTLC has
    /// failed on the chain, or a hop has garbled the packet.
    pub fn failed(&mut self, hash: PaymentHash, path: &Path, report: Report, now_s: u64) -> Option<Failure> {
        let last = path.hops.len().checked_sub(1)?;
        let found = self.payments.iter_mut().find_map(|(id, payment)| {
            // Two probes can be equal.
            let equal = payment.attempts.iter().enumerate().filter(|(_, it)| it.hash == hash && it.path == *path);
            let (at, _) = equal.min_by_key(|(_, it)| it.failure.is_none())?;
            payment.probe_round.ended(path, matches!(report, Report::Rejected));
            Some((*id, payment.attempts.remove(at)))
        });
        match &found {
            Some((_, Attempt { failure: Some(failure), .. })) => return Some(*failure),
            Some(_) => self.release(path),
            None => {}
        }
        let (id, first) = (found.as_ref().map(|(id, _)| *id), path.hops[0].short_channel_id);
        let is_inherited = found.is_none_or(|(_, attempt)| attempt.session_key.is_none());
        let (hop, code) = match report {
            Report::Rejected => (last, failure::INCORRECT_OR_UNKNOWN_PAYMENT_DETAILS),
            // A guess could rule out the only way. The next attempt gets the reason.
            _ if is_inherited => return None,
            Report::Channel(channel) if channel != first => {
                let hop = path.hops.iter().skip(1).position(|hop| hop.short_channel_id == channel)?;
                (hop, failure::TEMPORARY_CHANNEL_FAILURE)
            }
            Report::NotSent | Report::Channel(_) => {
                self.payments.get_mut(&id?)?.barred_first.push(first);
                return None;
            }
            Report::TooLarge => {
                let (hops, known) = (u8::try_from(last + 1).ok()?, &mut self.payments.get_mut(&id?)?.too_many_hops);
                *known = Some(known.map_or(hops, |known| known.min(hops)));
                return None;
            }
            Report::Unknown if last == 0 || path.blinded_tail.is_some() => (last, 0),
            Report::Unknown => (0, failure::INVALID_ONION_HMAC),
        };
        self.learn(id, path, Failure { hop, code, policy: None }, now_s);
        None
    }

    /// Forgets a payment that has ended. Returns the obstacle if its last search found no route.
    pub fn finish(&mut self, id: PaymentId) -> Option<Obstacle> {
        let payment = self.payments.remove(&id)?;
        payment.attempts.iter().filter(|it| it.failure.is_none()).for_each(|it| self.release(&it.path));
        payment.obstacle
    }

    /// Forgets old observations and idle payments.
    pub fn prune(&mut self, now_s: u64) {
        self.memory.prune(now_s);
        let idle = self.payments.iter().filter(|(_, payment)| payment.used_s + IDLE_S < now_s);
        for id in idle.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.finish(id);
        }
    }

    fn find(
        &mut self,
        payment: &mut Payment,
        query: &Query<'_>,
        wishes: Option<&Wishes>,
        seed: u64,
    ) -> Result<(Route, f64), Obstacle> {
        let (limits, amount_msat) = (&query.params.payment_params, query.params.final_value_msat);
        if query.payee().is_some_and(|payee| self.avoided.contains(&payee.into())) {
            return Err(Obstacle::Avoided);
        }
        if payment.failures >= MAX_FAILURES {
            return Err(Obstacle::Liquidity);
        }
        let (mut first_hops, no_map, work) = (query.first_hops(), Map::default(), Cell::new(0));
        if first_hops.is_empty() {
            return Err(Obstacle::NoChannel);
        }
        first_hops.retain(|it| it.get_outbound_payment_scid().is_some_and(|id| !payment.barred_first.contains(&id)));
        let direct = first_hops.iter().find(|it| {
            (it.next_outbound_htlc_minimum_msat..=it.next_outbound_htlc_limit_msat).contains(&amount_msat)
                && Some(it.counterparty.node_id) == query.payee()
        });
        let view = match direct.filter(|_| wishes.is_none()) {
            Some(channel) => View::new(&no_map, query, &[channel]),
            // Each has refused an HTLC in this round, although it is usable.
            None if first_hops.is_empty() => return Err(Obstacle::Slots),
            None => {
                if self.map.expires_within(Duration::ZERO) {
                    self.map = Arc::new(Map::of(query.graph));
                }
                View::new(&self.map, query, &first_hops)
            }
        };
        let sent = u8::try_from(payment.parts().count()).unwrap_or(u8::MAX);
        let round = payment.round.unwrap_or_else(|| self.memory.begin_round(payment.measured()));
        payment.round = Some(round);
        let blank = wishes.filter(|it| it.ignores_memory).map(|_| Memory::default());
        let search = Search {
            view: &view,
            memory: blank.as_ref().unwrap_or(&self.memory),
            wishes,
            moment: Moment { now_s: query.now_s, round, outages_end_from_s: u64::MAX },
            in_flight: &self.in_flight,
            policies: &payment.policies,
            barred: &payment.barred,
            proven: &payment.probe_round.proven,
            work: &work,
            avoided: Some(&self.avoided),
            amount_msat,
            max_fee_msat: query.params.max_total_routing_fee_msat.unwrap_or(u64::MAX),
            max_blocks: limits.max_total_cltv_expiry_delta,
            max_hops: limits
                .max_path_length
                .min(payment.too_many_hops.map_or(MAX_PATH_LENGTH_ESTIMATE, |hops| hops - 1)),
            max_parts: if query.may_split() { limits.max_path_count.saturating_sub(sent).max(1) } else { 1 },
            ignores_balance: false,
            risk_price_msat: payment.risk_price_msat(amount_msat),
            length_weight: 1.0,
        };
        let Some(parts) = search.plan() else {
            return Err(match search.obstacle(query.may_split() && limits.max_path_count < DEFAULT_MAX_PARTS) {
                Obstacle::FeeLimit { fee_msat } => {
                    Obstacle::FeeLimit { fee_msat: fee_msat + payment.parts().map(Path::fee_msat).sum::<u64>() }
                }
                balance @ Obstacle::Balance { .. } => query.hindrance.unwrap_or(balance),
                obstacle => obstacle,
            });
        };
        let (mut paths, mut random) = (Vec::new(), fastrand::Rng::with_seed(seed));
        let chance = parts.iter().map(|part| search.chance(part)).product();
        for part in parts {
            let path = view.path(&part.legs).ok_or(Obstacle::Unreachable)?;
            // Hides how far away the payee is. The margin is for a hop that lags behind the chain.
            let room = search.max_blocks.min(MAX_CLTV_DELTA - 6).saturating_sub(part.way.blocks);
            let mut wanted = random.u32(40..=120).min(room);
            // A blinded path takes no HTLC that outlasts its invoice by much.
            if let (Some(_), Some(expires_s)) = (&path.blinded_tail, limits.expiry_time) {
                wanted = wanted.min((expires_s.saturating_sub(query.now_s) / 1200).try_into().unwrap_or(u32::MAX));
            }
            let mut choices = (0..=wanted).rev().chain(wanted..=room).map(|blocks| delayed(&path, blocks));
            // The ledger would book two parts with one identity as one.
            let taken: Vec<_> = payment.parts().chain(&paths).map(part_identity).collect();
            let path = choices.find(|path| !taken.contains(&part_identity(path)));
            paths.push(path.ok_or(Obstacle::ExpiryLimit { blocks: search.max_blocks.saturating_add(40) })?);
        }
        Ok((Route { paths, route_params: Some(query.params.clone()) }, chance))
    }

    fn learn(&mut self, id: Option<PaymentId>, path: &Path, failure: Failure, now_s: u64) {
        let (links, memory, mut unknown) = (Link::along(path), &mut self.memory, Payment::default());
        let payment = id.and_then(|id| self.payments.get_mut(&id)).unwrap_or(&mut unknown);
        for (link, amount_msat) in &links[..failure.hop] {
            memory.carried(*link, *amount_msat, now_s);
            payment.reached(link.to);
        }
        for (link, _) in links.iter().take(failure.hop + 1) {
            if !payment.tried.contains(link) {
                payment.tried.push(*link);
            }
        }
        let node = tag(path.hops[failure.hop].pubkey);
        let link = links.get(failure.hop).or(links.last());
        // Anybody can name a node in a hint.
        let next = path.hops.get(failure.hop + 1).zip(link);
        let is_public = next.is_some_and(|(hop, (link, _))| self.map.has(link, hop.pubkey));
        let lesson = match Lesson::of(&failure, path, &links) {
            Lesson::Node { may_return } if next.is_some() && !is_public => Lesson::Channel { may_return },
            lesson => lesson,
        };
        payment.was_incomplete |= failure.code == failure::MPP_TIMEOUT;
        payment.failures += u32::from(!payment.probe_round.awaits(path) || !matches!(lesson, Lesson::Arrived));
        match (&lesson, link) {
            (Lesson::TooMuch, Some((link, _))) if is_public => memory.blame(*link, false, now_s),
            (Lesson::Channel { .. }, Some((link, _))) if is_public => {
                memory.blame(*link, true, now_s);
                if failure.code == failure::UNKNOWN_NEXT_PEER && payment.is_confirmed_offline(*link) {
                    memory.node_failed(link.to, true, now_s);
                }
            }
            // The payee's provider may know the channel only for the invoice's hash.
            (Lesson::Channel { .. }, _) => payment.probe_round.distrust(),
            _ => {}
        }
        // The largest HTLC of a private channel is usually all that it carries, so smaller parts would only get stuck.
        if let (Lesson::Policy(policy), Some((link, amount_msat))) = (&lesson, links.get(failure.hop))
            && *amount_msat > policy.max_msat
            && path.hops.get(failure.hop + 1).is_some_and(|hop| !hop.maybe_announced_channel)
        {
            memory.refused(*link, policy.max_msat + 1, now_s);
        }
        match (lesson, link) {
            (Lesson::Arrived, _) => {}
            (Lesson::Node { may_return }, _) => memory.node_failed(node, may_return, now_s),
            (_, None) => memory.node_failed(node, false, now_s),
            (Lesson::TooMuch, Some((link, amount_msat))) => {
                // A probe that is back already may have been in the channel at that moment.
                let others_msat = self.in_flight.get(link).unwrap_or(&0) + payment.probe_round.proven_msat(link);
                let too_much_msat = payment.too_much_msat(memory.carried_msat(link), amount_msat + others_msat);
                memory.refused(*link, too_much_msat, now_s);
            }
            (Lesson::Channel { may_return }, Some((link, _))) => memory.channel_failed(*link, may_return, now_s),
            (Lesson::Doubtful, Some((link, _))) => payment.barred.push(*link),
            (Lesson::Policy(policy), Some((link, _))) => match payment.policies.entry(*link).or_default() {
                // Parts that left together get the same answer.
                known if known.last() == Some(&policy) && self.in_flight.contains_key(link) => {}
                known if known.len() < MAX_POLICIES => known.push(policy),
                _ => memory.channel_failed(*link, false, now_s),
            },
        }
    }

    fn release(&mut self, path: &Path) {
        for (link, amount_msat) in Link::along(path) {
            if let Some(all_msat) = self.in_flight.remove(&link).filter(|all_msat| *all_msat > amount_msat) {
                self.in_flight.insert(link, all_msat - amount_msat);
            }
        }
    }
}

fn delayed(path: &Path, blocks: u32) -> Path {
    let mut path = path.clone();
    if let Some(last) = path.hops.last_mut() {
        last.cltv_expiry_delta += blocks;
    }
    if let Some(tail) = &mut path.blinded_tail {
        tail.excess_final_cltv_expiry_delta += blocks;
    }
    path
}
