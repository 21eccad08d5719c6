//! The faults, and the order that a seed gives them. No IO.

use std::{fmt, time::Duration};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Replicas,
    Signers,
    Fronts,
    Bitcoinds,
    Database,
    Guard,
}

/// Which parts of a group a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The leader, the primary, the signer that signs, alice's front, or the first bitcoind.
    Busy,
    Spare,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// `kill -9`. On a database machine it hits only Postgres.
    Kill,
    /// `SIGTERM`, or a switchover.
    Stop,
    Freeze,
    /// The machine loses power, so no connection is reset.
    Vanish,
    /// Its packets get lost: all, or those to one group.
    Mute(Option<Group>),
    /// Packets to it get lost.
    Deafen,
    /// Its packets to the busy part of this group get lost. All its other links work.
    StallLink(Group),
    /// The thread with this name stops.
    StallThread(&'static str),
    /// All workers of its runtime stop. If only an idle one did, the others would do its work.
    StallWorkers,
    /// Nobody reads its log.
    StallLog,
    /// No flush to its disk ends.
    StallDisk,
    /// Its name server is silent.
    StallResolver,
    /// It gets less and less time to run.
    SlowDown,
    /// New connections to it are slow, and open ones stay fast.
    SlowConnections,
    FillDisk,
    /// By this many seconds.
    ShiftClock(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Part(Group, Victim, Harm),
    /// To this many sat/vB.
    FeeSpike(u64),
}

/// Faults that overlap. Without any, payments just flow for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Episode {
    /// Each with the time that passes after it.
    pub faults: Vec<(Fault, Duration)>,
    /// Whether the repair waits until payments have resumed without it or, in an outage, until the node must have
    /// reported that. Otherwise the repair may fall into a failover.
    pub is_held: bool,
    /// Whether the run waits for evidence that each fault has hurt. In a random pair, one may hide the other.
    pub must_hurt: bool,
}

/// Deals every fault once before it repeats any. Half of them get a second fault, in another group.
pub struct Schedule {
    random: fastrand::Rng,
    deck: Vec<Fault>,
}

const WEEKS: i64 = 21 * 86_400;
const JUMPS: [Harm; 3] = [Harm::ShiftClock(7200), Harm::ShiftClock(-900), Harm::ShiftClock(WEEKS)];

impl Group {
    pub const ALL: [Self; 6] =
        [Self::Replicas, Self::Signers, Self::Fronts, Self::Bitcoinds, Self::Database, Self::Guard];

    fn harms(self) -> Vec<Harm> {
        use Harm::*;
        let towards = |group| Mute(Some(group));
        let own = match self {
            Self::Replicas => {
                let cuts = [Self::Signers, Self::Fronts, Self::Bitcoinds, Self::Database].map(towards);
                [&cuts[..], &JUMPS].concat()
            }
            Self::Signers => [&[towards(Self::Replicas), towards(Self::Guard)][..], &JUMPS].concat(),
            Self::Fronts => vec![towards(Self::Replicas), ShiftClock(7200), ShiftClock(WEEKS)],
            Self::Bitcoinds => vec![],
            Self::Database | Self::Guard => vec![towards(self), FillDisk],
        };
        [vec![Kill, Stop, Freeze, Vanish, Mute(None), Deafen], own, self.stalls()].concat()
    }

    fn stalls(self) -> Vec<Harm> {
        use Harm::*;
        let mut stalls = match self {
            Self::Replicas => {
                let threads = ["commit", "ldk-events", "ldk-messages", "holdfast-peers", "signer-client"];
                let links = [Self::Signers, Self::Fronts, Self::Bitcoinds].map(StallLink);
                [&threads.map(StallThread)[..], &links, &[StallLog, StallResolver, SlowDown]].concat()
            }
            Self::Signers => {
                vec![StallThread("guard-writer"), StallLink(Self::Replicas), StallLog, StallDisk, SlowDown]
            }
            Self::Fronts => vec![StallWorkers, StallLink(Self::Replicas), StallLog, StallResolver, SlowDown],
            Self::Bitcoinds => vec![SlowDown],
            Self::Database | Self::Guard => vec![StallDisk],
        };
        stalls.push(SlowConnections);
        stalls
    }
}

impl Fault {
    /// Whether enough parts stay healthy, so that payments must resume without a repair.
    pub fn is_survivable(self) -> bool {
        // A part with a wrong clock takes invoices and orders for expired, and a caller cannot tell that from the truth.
        !matches!(
            self,
            Self::Part(_, Victim::All, _)
                | Self::Part(Group::Replicas | Group::Signers, Victim::Busy, Harm::ShiftClock(_))
        )
    }

    /// Whether the timers of other software decide the pause, so that P10's deadline does not apply. Patroni waits for the
    /// lease of a silent primary. An LDK peer refuses a new connection until its ping to a silent front has timed out.
    pub fn waits_for_others(self) -> bool {
        match self {
            Self::Part(Group::Database | Group::Guard, victim, harm) => {
                victim != Victim::Spare && !matches!(harm, Harm::Kill | Harm::Stop | Harm::FillDisk | Harm::StallDisk)
            }
            Self::Part(Group::Fronts, _, Harm::Freeze | Harm::Vanish | Harm::Mute(None) | Harm::Deafen) => true,
            _ => false,
        }
    }

    /// Whether every program must keep running through it, so that the leader stays (P7).
    pub fn is_mild(self) -> bool {
        matches!(
            self,
            Self::Part(_, _, Harm::StallLog | Harm::StallResolver | Harm::SlowDown)
                | Self::Part(Group::Signers, _, Harm::StallDisk)
                | Self::Part(_, Victim::Spare, Harm::StallDisk)
                | Self::Part(Group::Replicas, _, Harm::StallLink(Group::Signers | Group::Bitcoinds))
        )
    }

    pub fn hangs_the_leader(self) -> bool {
        matches!(self, Self::Part(Group::Replicas, _, Harm::StallThread(_)))
    }

    /// How long it takes to reach its full strength.
    pub fn onset(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Part(_, _, Harm::SlowDown)) { 6 } else { 0 })
    }

    pub fn is_jump(self) -> bool {
        matches!(self, Self::Part(_, _, Harm::ShiftClock(_)))
    }

    /// A spike needs the bitcoinds.
    pub fn group(self) -> Group {
        match self {
            Self::Part(group, ..) => group,
            Self::FeeSpike(_) => Group::Bitcoinds,
        }
    }

    fn all() -> Vec<Self> {
        let mut all = vec![Self::FeeSpike(80), Self::FeeSpike(200), Self::FeeSpike(400)];
        for group in Group::ALL {
            all.extend(group.harms().into_iter().map(|harm| Self::Part(group, Victim::Busy, harm)));
            all.extend([Harm::Freeze, Harm::Vanish].map(|harm| Self::Part(group, Victim::Spare, harm)));
            all.push(Self::Part(group, Victim::All, Harm::Vanish));
        }
        for group in [Group::Database, Group::Guard] {
            all.extend([Harm::FillDisk, Harm::StallDisk].map(|harm| Self::Part(group, Victim::Spare, harm)));
        }
        all
    }
}

impl Episode {
    /// The short run: stalls that must cause no takeover, a hang, two kills with a stalled disk, and then a full disk
    /// and a lost guard.
    pub fn fixed() -> [Self; 4] {
        let fault = |group, victim, harm| (Fault::Part(group, victim, harm), Duration::from_secs(1));
        let kills = vec![
            fault(Group::Guard, Victim::Busy, Harm::StallDisk),
            fault(Group::Replicas, Victim::Busy, Harm::Kill),
            fault(Group::Signers, Victim::Busy, Harm::Kill),
        ];
        let outages =
            [fault(Group::Database, Victim::Busy, Harm::FillDisk), fault(Group::Guard, Victim::All, Harm::Vanish)];
        let mild = vec![
            fault(Group::Replicas, Victim::Busy, Harm::StallLog),
            fault(Group::Replicas, Victim::Busy, Harm::StallLink(Group::Bitcoinds)),
            fault(Group::Database, Victim::Spare, Harm::StallDisk),
            fault(Group::Signers, Victim::Busy, Harm::SlowDown),
        ];
        let hang = vec![
            fault(Group::Fronts, Victim::Busy, Harm::StallResolver),
            fault(Group::Replicas, Victim::Busy, Harm::StallThread("commit")),
        ];
        [(mild, false), (hang, false), (kills, false), (outages.into(), true)].map(|(faults, must_hurt)| Self {
            faults,
            is_held: true,
            must_hurt,
        })
    }

    /// Plays some faults once and alone: `clocks`, `stalls`, or those whose description has one of these texts, which
    /// commas separate.
    pub fn only(choice: &str) -> impl Iterator<Item = Self> {
        let chosen = Fault::all().into_iter().filter(move |fault| match choice {
            "clocks" => fault.is_jump(),
            "stalls" => matches!(fault, Fault::Part(group, _, harm) if group.stalls().contains(harm)),
            texts => texts.split(',').any(|text| fault.to_string().contains(text)),
        });
        chosen.map(|fault| Self { faults: vec![(fault, Duration::from_secs(5))], is_held: true, must_hurt: false })
    }

    pub fn calm() -> Self {
        Self { faults: Vec::new(), is_held: true, must_hurt: false }
    }

    pub fn is_survivable(&self) -> bool {
        self.faults.iter().all(|(fault, _)| fault.is_survivable())
    }
}

impl Schedule {
    pub fn new(seed: u64) -> Self {
        Self { random: fastrand::Rng::with_seed(seed), deck: Vec::new() }
    }
}

impl Iterator for Schedule {
    type Item = Episode;

    fn next(&mut self) -> Option<Episode> {
        let Self { random, deck } = self;
        if deck.is_empty() {
            *deck = Fault::all();
            random.shuffle(deck);
        }
        let mut faults = vec![(deck.pop()?, Duration::from_millis(random.u64(500..4_000)))];
        if random.bool() {
            // After the first fault, the victim may no longer lead, and so lack the thread that should hang.
            let fits = |other: &Fault| other.group() != faults[0].0.group() && !other.hangs_the_leader();
            let others: Vec<_> = Fault::all().into_iter().filter(fits).collect();
            faults.push((random.choice(others)?, Duration::ZERO));
        }
        faults.last_mut()?.1 += Duration::from_millis(random.u64(1_000..12_000));
        Some(Episode { faults, is_held: random.u8(..4) > 0, must_hurt: false })
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (group, victim, harm) = match *self {
            Self::Part(group, victim, harm) => (group, victim, harm),
            Self::FeeSpike(price) => return write!(f, "fees spike to {price} sat/vB"),
        };
        let who = match (group, victim) {
            (Group::Replicas, Victim::Busy) => "the leader".into(),
            (Group::Database | Group::Guard, Victim::Busy) => format!("the {group}'s primary"),
            (Group::Database | Group::Guard, Victim::Spare) => format!("a standby of the {group}"),
            (Group::Database | Group::Guard, Victim::All) => format!("the whole {group}"),
            (_, Victim::Busy) => format!("the busy one of the {group}"),
            (_, Victim::Spare) => format!("a spare one of the {group}"),
            (_, Victim::All) => format!("each of the {group}"),
        };
        match harm {
            Harm::Kill => write!(f, "{who} is killed"),
            Harm::Stop => write!(f, "{who} hands over"),
            Harm::Freeze => write!(f, "{who} freezes"),
            Harm::Vanish => write!(f, "{who} vanishes"),
            Harm::Mute(None) => write!(f, "{who} cannot send"),
            Harm::Mute(Some(others)) => write!(f, "{who} cannot send to the {others}"),
            Harm::Deafen => write!(f, "{who} cannot receive"),
            Harm::StallLink(other) => write!(f, "{who} cannot send to the busy one of the {other}"),
            Harm::StallThread(name) => write!(f, "the thread {name} of {who} hangs"),
            Harm::StallWorkers => write!(f, "each worker thread of {who} hangs"),
            Harm::StallLog => write!(f, "nobody reads the log of {who}"),
            Harm::StallDisk => write!(f, "the disk of {who} stalls"),
            Harm::StallResolver => write!(f, "the resolver of {who} is silent"),
            Harm::SlowDown => write!(f, "{who} slows down"),
            Harm::SlowConnections => write!(f, "new connections to {who} are slow"),
            Harm::FillDisk => write!(f, "{who} has a full disk"),
            Harm::ShiftClock(seconds) => write!(f, "the clock of {who} jumps by {seconds} s"),
        }
    }
}

#[test]
fn a_seed_repeats_its_schedule_and_deals_every_fault() {
    let all = Fault::all();
    let deal = |seed| Schedule::new(seed).take(all.len()).collect::<Vec<_>>();
    assert_eq!(deal(7), deal(7));
    assert_ne!(deal(7), deal(8));
    assert!(all.iter().all(|fault| deal(7).iter().any(|episode| episode.faults[0].0 == *fault)));
}
