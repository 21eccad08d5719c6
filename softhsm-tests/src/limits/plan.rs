//! Draws the rounds of a history.

use std::fmt;

use fastrand::Rng;

/// The longest absence of a peer, in blocks.
pub const NIGHT: u32 = 60;
/// How many of the peer's HTLCs cross our last payment. The manual promises more at a steady rate, except in small channels.
const CROSSING: usize = 8;
/// How many it promises while our rate rises by any amount.
const CROSSING_A_RISE: usize = 2;

/// Who funds a history's channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Funders {
    WeFundOne,
    WeFundTwo,
    PeerFundsOne,
    EachFundsOne,
}

impl Funders {
    /// Four consecutive seeds have all four.
    pub fn of(seed: u64) -> Self {
        match seed % 4 {
            0 => Self::WeFundOne,
            1 => Self::WeFundTwo,
            2 => Self::PeerFundsOne,
            _ => Self::EachFundsOne,
        }
    }

    pub(super) fn sides(self) -> &'static [Side] {
        match self {
            Self::WeFundOne => &[Side::We],
            Self::WeFundTwo => &[Side::We, Side::We],
            Self::PeerFundsOne => &[Side::Peer],
            Self::EachFundsOne => &[Side::We, Side::Peer],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    We,
    Peer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// Too small for an output.
    Dust,
    Ordinary,
    /// All that the payer says it can send.
    Most,
}

/// Payments of one size that begin together.
#[derive(Clone, Copy)]
pub struct Burst {
    pub payer: Side,
    pub count: usize,
    pub size: Size,
    /// Whether the payee holds them until the end of the round.
    pub is_held: bool,
}

impl fmt::Debug for Burst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {} {:?}{}", self.payer, self.count, self.size, if self.is_held { " held" } else { "" })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Nothing,
    Takeover,
    Close(Side),
    /// The peer is away for this many blocks.
    Absence(u32),
}

#[derive(Clone, Debug)]
pub struct Round {
    /// This side first spends nearly all that it has. Otherwise, the sides level their balances.
    pub drained: Option<Side>,
    /// These payments are in the channels before the others begin.
    pub filling: Option<Burst>,
    pub crossing: Vec<Burst>,
    /// The event happens when this many pieces have passed the wire. With 0, all payments cross.
    pub after_pieces: usize,
    pub event: Event,
}

impl Round {
    /// Only levels the balances.
    pub const IDLE: Self =
        Self { drained: None, filling: None, crossing: Vec::new(), after_pieces: 0, event: Event::Nothing };
}

pub struct Plan {
    pub random: Rng,
    pub funders: Funders,
    /// See [`Partner::tolerated_crossings`](super::Partner::tolerated_crossings).
    pub tolerated_by_peer: usize,
    pub is_rise_due: bool,
}

impl Plan {
    /// Returns one round for each limit, in a random order, and then `more_rounds` of any kind.
    pub fn each_limit(&mut self, more_rounds: u64) -> Vec<Round> {
        let slots = |payer| Burst { payer, count: 70, size: Size::Ordinary, is_held: true };
        let dust = Burst { payer: self.side(), count: 40, size: Size::Dust, is_held: true };
        let mut rounds: Vec<_> = [Side::We, Side::Peer].map(|side| self.last_payment(side)).into();
        for filling in [slots(Side::We), slots(Side::Peer), dust] {
            rounds.push(Round { drained: None, filling: Some(filling), ..self.any() });
        }
        // The peer's add and signature, our answer, its revocation: then we claim.
        let deposit = Burst { payer: Side::Peer, count: 1, size: Size::Ordinary, is_held: false };
        let (after_pieces, event) = (self.random.usize(4..=7), Event::Absence(NIGHT));
        rounds.push(Round { crossing: vec![deposit], after_pieces, event, ..Round::IDLE });
        self.random.shuffle(&mut rounds);
        rounds.extend((0..more_rounds).map(|_| self.any()));
        rounds
    }

    pub fn any(&mut self) -> Round {
        let drained = [None, None, Some(Side::We), Some(Side::Peer)][self.random.usize(..4)];
        let filling = (self.random.u8(..3) == 0).then(|| Burst {
            payer: self.side(),
            count: self.random.usize(5..=70),
            size: if self.random.u8(..3) == 0 { Size::Dust } else { Size::Ordinary },
            is_held: true,
        });
        let mut crossing = Vec::new();
        for payer in [Side::We, Side::Peer] {
            let mut room = self.most_crossing(payer);
            if self.random.u8(..3) == 0 {
                crossing.push(Burst { payer, count: 1, size: Size::Most, is_held: self.random.bool() });
                room -= 1;
            }
            for (size, most) in [(Size::Ordinary, room), (Size::Dust, 4)] {
                let count = self.random.usize(..=most);
                crossing.push(Burst { payer, count, size, is_held: self.random.u8(..4) == 0 });
            }
        }
        crossing.retain(|burst| burst.count > 0);
        let event = match self.random.u8(..10) {
            0..=2 => Event::Nothing,
            3 | 4 => Event::Takeover,
            5 | 6 => Event::Close(self.side()),
            7 | 8 => Event::Absence(self.random.u32(0..=12)),
            _ => Event::Absence(self.random.u32(13..=NIGHT)),
        };
        let after_pieces = if self.random.u8(..3) == 0 { 0 } else { self.random.usize(1..=16) };
        Round { drained, filling, crossing, after_pieces, event }
    }

    /// One side sends all that it has left, while as many payments cross it as its funder has promised to bear.
    fn last_payment(&mut self, payer: Side) -> Round {
        let other = if payer == Side::We { Side::Peer } else { Side::We };
        let crossing = vec![
            Burst { payer, count: 1, size: Size::Most, is_held: false },
            Burst { payer: other, count: self.most_crossing(other), size: Size::Ordinary, is_held: false },
        ];
        Round { drained: Some(payer), filling: None, crossing, after_pieces: 0, event: Event::Nothing }
    }

    /// How many HTLCs with an output this side may send while the other sends too. No funder can bear any number of them.
    fn most_crossing(&self, payer: Side) -> usize {
        match payer {
            Side::We if self.funders.sides().contains(&Side::Peer) => self.tolerated_by_peer,
            Side::Peer if self.funders.sides().contains(&Side::We) && self.is_rise_due => CROSSING_A_RISE,
            Side::Peer if self.funders.sides().contains(&Side::We) => CROSSING,
            _ => 12,
        }
    }

    fn side(&mut self) -> Side {
        if self.random.bool() { Side::We } else { Side::Peer }
    }
}
