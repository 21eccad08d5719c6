//! The operator's programs that decide on peers' channels, and the requests that wait for them.
//!
//! A gateway names each stream `PROGRAM--CONNECTION`. If the gateway dies, nobody tells us, and the program connects again
//! under a new name. So a dead connection loses its vote to another connection of the same program, but never to another
//! program.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use holdfast_commit::kv::BufferedKv;
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
};
use lightning::ln::{msgs::ChannelParameters, types::ChannelId};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::acceptance::ChannelRequest;

/// The names of the screeners. The next leader waits for them, so that a takeover lets no channel in unscreened.
const NAMES: &str = "channel-screeners";
/// For a verdict, and for a screener's next call. LDK keeps a request for at least a minute.
const PATIENCE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_secs(1);
/// A live connection calls again after each [`POLL`].
const DEAD_AFTER: Duration = Duration::from_secs(3);
const LONGEST_NAME: usize = 64;
const REFUSED: &str = "channel rejected";

#[derive(Clone, Debug)]
pub struct Requested {
    pub temporary: ChannelId,
    pub request: ChannelRequest,
    pub params: ChannelParameters,
}

/// The error is for the peer.
type Verdict = Result<(), String>;

pub struct Screeners {
    kv: Arc<BufferedKv>,
    state: Mutex<State>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    last_calls: BTreeMap<String, Instant>,
    /// The screeners that have let a request time out, and have decided none since.
    late: BTreeSet<String>,
    /// By an id of ours. A peer can use its temporary id again, for other terms.
    waiting: BTreeMap<String, Waiting>,
}

struct Waiting {
    asked: Requested,
    since: Instant,
    undecided: BTreeSet<String>,
    accepted: BTreeSet<String>,
    refusal: Option<String>,
}

impl Screeners {
    pub fn load(kv: Arc<BufferedKv>) -> Self {
        let last_calls = kv.names(NAMES).into_iter().map(|name| (name, Instant::now())).collect();
        Self { kv, state: Mutex::new(State { last_calls, ..State::default() }), changed: watch::Sender::default() }
    }

    /// The connected screeners, and whether each has left its last request unanswered.
    pub fn list(&self) -> Vec<(String, bool)> {
        let state = self.state();
        state.last_calls.keys().map(|name| (name.clone(), state.late.contains(name))).collect()
    }

    /// Returns false if there is no screener.
    pub(super) fn submit(&self, asked: &Requested, random: u128) -> bool {
        let mut state = self.state();
        let undecided: BTreeSet<_> = state.last_calls.keys().cloned().collect();
        if undecided.is_empty() {
            return false;
        }
        let waiting = Waiting {
            asked: asked.clone(),
            since: Instant::now(),
            undecided,
            accepted: BTreeSet::new(),
            refusal: None,
        };
        state.waiting.insert(format!("{random:064x}"), waiting);
        self.changed.send_replace(());
        true
    }

    pub(super) fn has(&self, temporary: &ChannelId) -> bool {
        self.state().waiting.values().any(|waiting| waiting.asked.temporary == *temporary)
    }

    /// Waits for verdicts. Silence is a refusal.
    pub(super) async fn decided(&self) -> Vec<(Requested, Verdict)> {
        let mut changed = self.changed.subscribe();
        loop {
            let decided = self.take_decided();
            if !decided.is_empty() {
                return decided;
            }
            if self.state().last_calls.is_empty() {
                let _ = changed.changed().await;
            } else {
                let _ = timeout(POLL, changed.changed()).await;
            }
        }
    }

    fn take_decided(&self) -> Vec<(Requested, Verdict)> {
        let State { last_calls, late, waiting } = &mut *self.state();
        for (name, _) in last_calls.extract_if(.., |_, at| at.elapsed() >= PATIENCE) {
            tracing::warn!(screener = name, "a program that screens channels has gone silent");
            self.kv.delete(NAMES, &name);
        }
        let is_alive = |name: &String| last_calls.get(name).is_some_and(|at| at.elapsed() < DEAD_AFTER);
        for Waiting { undecided, accepted, .. } in waiting.values_mut() {
            undecided.retain(|name| is_alive(name) || !accepted.iter().any(|other| is_same_program(name, other)));
        }
        let overdue = waiting.values().filter(|it| it.since.elapsed() >= PATIENCE);
        late.extend(overdue.flat_map(|it| it.undecided.clone()));
        late.retain(|name| last_calls.contains_key(name));
        let is_over = |_: &String, it: &mut Waiting| {
            let is_deserted =
                it.undecided.iter().any(|name| !last_calls.keys().any(|other| is_same_program(name, other)));
            it.refusal.is_some() || it.undecided.is_empty() || is_deserted || it.since.elapsed() >= PATIENCE
        };
        let verdict = |(_, it): (_, Waiting)| match it.refusal {
            None if it.undecided.is_empty() => (it.asked, Ok(())),
            refusal => (it.asked, Err(refusal.filter(|why| !why.is_empty()).unwrap_or_else(|| REFUSED.into()))),
        };
        waiting.extract_if(.., is_over).map(verdict).collect()
    }

    pub async fn screen(&self, call: v1::ScreenChannelsRequest) -> Result<v1::ScreenChannelsResponse, Error> {
        let name = &call.screener;
        let is_allowed = |letter: u8| letter.is_ascii_alphanumeric() || letter == b'-';
        if !(1..=LONGEST_NAME).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(Error::misuse("screener", format!("must be 1 to {LONGEST_NAME} letters, digits and hyphens")));
        }
        self.hear(&call);
        let mut changed = self.changed.subscribe();
        let news = async {
            while !call.leave && self.waiting_for(name).iter().all(|it| call.seen_ids.contains(&it.request_id)) {
                let _ = changed.changed().await;
            }
        };
        let _ = timeout(POLL, news).await;
        Ok(v1::ScreenChannelsResponse { requests: self.waiting_for(name) })
    }

    fn hear(&self, v1::ScreenChannelsRequest { screener, verdicts, leave, .. }: &v1::ScreenChannelsRequest) {
        let mut state = self.state();
        for verdict in verdicts {
            if let Some(waiting) = state.waiting.get_mut(&verdict.request_id)
                && waiting.undecided.remove(screener)
            {
                if verdict.accept {
                    waiting.accepted.insert(screener.clone());
                } else {
                    waiting.refusal = Some(verdict.reason.clone());
                }
                state.late.remove(screener);
            }
        }
        if *leave {
            state.last_calls.remove(screener).inspect(|_| self.kv.delete(NAMES, screener));
        } else if state.last_calls.insert(screener.clone(), Instant::now()).is_none() {
            tracing::info!(screener, "a program screens channels");
            self.kv.put(NAMES, screener, Vec::new());
            self.changed.send_replace(());
            for Waiting { undecided, .. } in state.waiting.values_mut() {
                if undecided.iter().any(|other| is_same_program(screener, other)) {
                    undecided.insert(screener.clone());
                }
            }
        }
        if *leave || !verdicts.is_empty() {
            self.changed.send_replace(());
        }
    }

    fn waiting_for(&self, name: &str) -> Vec<v1::ChannelRequest> {
        let state = self.state();
        state
            .waiting
            .iter()
            .filter(|(_, it)| it.undecided.contains(name))
            .map(|(id, it)| message(id, &it.asked))
            .collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn is_same_program(one: &str, other: &str) -> bool {
    one.split("--").next() == other.split("--").next()
}

fn message(id: &str, Requested { request, params, .. }: &Requested) -> v1::ChannelRequest {
    let has_anchors = request.kind.requires_anchors_zero_fee_htlc_tx();
    v1::ChannelRequest {
        request_id: id.to_owned(),
        node_id: request.peer.to_string(),
        capacity_sat: signed(request.capacity_sat),
        push_msat: signed(request.push_msat),
        announced: request.is_announced,
        channel_type: if has_anchors { v1::ChannelType::Anchors } else { v1::ChannelType::StaticRemoteKey }.into(),
        zero_conf: request.kind.requires_zero_conf(),
        scid_alias: request.kind.requires_scid_privacy(),
        dust_limit_sat: signed(params.dust_limit_satoshis),
        max_in_flight_msat: signed(params.max_htlc_value_in_flight_msat),
        min_htlc_msat: signed(params.htlc_minimum_msat),
        max_htlcs: params.max_accepted_htlcs.into(),
        close_delay_blocks: params.to_self_delay.into(),
        fee_rate_sat_per_kw: count(params.commitment_feerate_sat_per_1000_weight),
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use lightning::types::features::ChannelTypeFeatures;

    use super::*;

    fn requested() -> Requested {
        let peer = SecretKey::from_slice(&[1; 32]).unwrap().public_key(&Secp256k1::new());
        let kind = ChannelTypeFeatures::only_static_remote_key();
        Requested {
            temporary: ChannelId([7; 32]),
            request: ChannelRequest { peer, capacity_sat: 50_000, push_msat: 0, is_announced: false, kind },
            params: ChannelParameters {
                dust_limit_satoshis: 354,
                max_htlc_value_in_flight_msat: 1,
                htlc_minimum_msat: 1,
                commitment_feerate_sat_per_1000_weight: 253,
                to_self_delay: 144,
                max_accepted_htlcs: 30,
            },
        }
    }

    async fn say(screeners: &Screeners, name: &str, said: Option<(bool, &str)>, leave: bool) -> usize {
        let verdict = |(accept, why): (_, &str)| v1::ChannelVerdict {
            request_id: format!("{:064x}", 1),
            accept,
            reason: why.into(),
        };
        let verdicts = Vec::from_iter(said.map(verdict));
        let call = v1::ScreenChannelsRequest { screener: name.into(), verdicts, seen_ids: vec![], leave };
        screeners.screen(call).await.unwrap().requests.len()
    }

    #[tokio::test(start_paused = true)]
    async fn a_channel_needs_the_consent_of_every_screener() {
        for (second, leaves, expected) in [
            (Some((true, "")), false, Ok(())),
            (Some((false, "too small")), false, Err("too small")),
            (Some((false, "")), false, Err(REFUSED)),
            (None, true, Err(REFUSED)),
            (None, false, Err(REFUSED)),
        ] {
            let screeners = Screeners::load(Arc::new(BufferedKv::new(Arc::default(), [])));
            assert!(!screeners.submit(&requested(), 1));
            assert_eq!([say(&screeners, "a", None, false).await, say(&screeners, "b", None, false).await], [0, 0]);
            assert!(screeners.submit(&requested(), 1) && screeners.has(&requested().temporary));
            assert_eq!(
                [say(&screeners, "a", Some((true, "")), false).await, say(&screeners, "b", None, false).await],
                [0, 1]
            );
            assert!(screeners.take_decided().is_empty());
            say(&screeners, "b", second, leaves).await;
            assert_eq!(screeners.decided().await.pop().unwrap().1, expected.map_err(str::to_owned));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_leader_waits_for_a_screener_but_not_for_ever() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        say(&Screeners::load(kv.clone()), "a", None, false).await;
        let next = Screeners::load(kv.clone());
        assert!(next.submit(&requested(), 1));
        assert!(next.decided().await[0].1.is_err());
        assert!(!next.submit(&requested(), 2) && !Screeners::load(kv).submit(&requested(), 3));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_screener_is_forgotten_if_it_goes_silent() {
        let screeners = Screeners::load(Arc::new(BufferedKv::new(Arc::default(), [])));
        let (decided, ()) = tokio::join!(timeout(2 * PATIENCE, screeners.decided()), async {
            say(&screeners, "a", None, false).await;
            assert_eq!(screeners.list().len(), 1);
        });
        assert!(decided.is_err() && screeners.list().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_screener_that_calls_but_does_not_decide_is_late_until_it_does() {
        let screeners = Screeners::load(Arc::new(BufferedKv::new(Arc::default(), [])));
        say(&screeners, "a", None, false).await;
        screeners.submit(&requested(), 1);
        tokio::time::advance(PATIENCE).await;
        say(&screeners, "a", None, false).await;
        assert!(screeners.decided().await[0].1.is_err());
        assert_eq!(screeners.list(), [("a".into(), true)]);
        screeners.submit(&requested(), 1);
        say(&screeners, "a", Some((true, "")), false).await;
        assert_eq!(screeners.list(), [("a".into(), false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_connection_loses_its_vote_only_to_the_same_program() {
        for (second, connects_first, accepts, opens) in [
            ("a--2", true, true, true),
            ("a--2", false, true, true),
            ("a--2", true, false, false),
            ("b--2", true, true, false),
            ("b--2", false, true, false),
        ] {
            let screeners = Screeners::load(Arc::new(BufferedKv::new(Arc::default(), [])));
            let began = Instant::now();
            say(&screeners, "a--1", None, false).await;
            if connects_first {
                say(&screeners, second, None, false).await;
            }
            screeners.submit(&requested(), 1);
            say(&screeners, second, None, false).await;
            say(&screeners, second, Some((accepts, "")), false).await;
            assert_eq!(screeners.decided().await[0].1.is_ok(), opens, "{second}, {connects_first}, {accepts}");
            assert!(!opens || began.elapsed() <= DEAD_AFTER + POLL);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_live_connection_of_a_program_has_a_vote() {
        let screeners = Screeners::load(Arc::new(BufferedKv::new(Arc::default(), [])));
        say(&screeners, "a--1", None, false).await;
        say(&screeners, "a--2", None, false).await;
        screeners.submit(&requested(), 1);
        say(&screeners, "a--2", Some((true, "")), false).await;
        tokio::time::advance(DEAD_AFTER).await;
        say(&screeners, "a--1", None, false).await;
        assert!(screeners.take_decided().is_empty());
        say(&screeners, "a--1", Some((false, "no")), false).await;
        assert_eq!(screeners.decided().await[0].1, Err("no".into()));
    }
}
