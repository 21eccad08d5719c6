//! What the client asks for, how it spells and sends a key, and what it has heard.

use std::collections::BTreeSet;

use bitcoin::{Address, Network, Script};
use fastrand::Rng;

pub const SCOPES: [Option<&str>; 3] = [None, Some("shop"), Some("mint")];
/// The longest key that the manual allows in any scope.
pub const LONGEST_SAFE: usize = 170;
/// Besides that one: where a scope's two prefixes no longer fit, and the limit of every key.
const LENGTHS: [usize; 7] = [LONGEST_SAFE, 233, 234, 239, 240, 256, 257];

/// The inputs of a round. Each kind has its own keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inputs {
    All,
    /// Only those that the last release handles rightly.
    Plain,
    /// All inputs, for the last release. Its answers are not judged, but later programs must honour what it has paid.
    Inherited,
}

/// One payment that the client owes. All its calls have the same key.
#[derive(Clone, Debug)]
pub struct Request {
    pub key: Key,
    /// No other request has this number. It is millisatoshi over Lightning, and satoshi on chain.
    pub amount: u64,
    pub payee: Payee,
    pub inputs: Inputs,
    /// Whether the client creates an invoice with the same payment hash, as a swap service does.
    pub has_twin: bool,
    /// Whether the node has no reason to refuse it.
    pub must_pay: bool,
    pub calls: Vec<(Form, Answer)>,
    /// The answers to lookups of its key on its rail. After one that allows a refund, the client makes no further call.
    pub lookups: Vec<Answer>,
}

impl Request {
    pub fn new(key: Key, amount: u64, payee: Payee, inputs: Inputs) -> Self {
        Self { key, amount, payee, inputs, has_twin: false, must_pay: false, calls: Vec::new(), lookups: Vec::new() }
    }

    pub fn rail(&self) -> Rail {
        match self.payee {
            Payee::Invoice(_) | Payee::Node(_) => Rail::Lightning,
            Payee::Address => Rail::Onchain,
        }
    }

    pub fn is_refunded(&self) -> bool {
        self.lookups.iter().any(|answer| matches!(answer, Answer::Failed | Answer::NotFound))
    }

    /// Returns the texts under which the manual and the changelog tell the client to look for it.
    pub fn spellings(&self) -> Vec<String> {
        let text = &self.key.text;
        let mut spellings = vec![text.clone(), text.trim().to_owned()];
        if self.inputs == Inputs::Inherited {
            spellings.push(String::from_utf8_lossy(&latin1(text)).into_owned());
        }
        spellings.dedup();
        spellings
    }

    /// Names what is unusual about it, so that a report can tell causes apart.
    pub fn oddities(&self) -> BTreeSet<&'static str> {
        let text = &self.key.text;
        let is_latin1 = |form: &Form| form.place == Place::Header && form.is_latin1 && !text.is_ascii();
        let others = [
            (self.has_twin, "an invoice with its hash"),
            (self.calls.iter().any(|(form, _)| is_latin1(form)), "a Latin-1 header"),
            (text.trim() != text, "outer whitespace"),
        ];
        let others = others.into_iter().filter_map(|(applies, name)| applies.then_some(name));
        self.calls.iter().filter_map(|(form, _)| form.why_unseen()).chain(others).collect()
    }
}

/// A key as the client has chosen it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub scope: Option<&'static str>,
    pub text: String,
}

/// Draws one of the texts that a program could confuse with `stem`, or with each other.
pub fn spell(rng: &mut Rng, stem: &str, inputs: Inputs) -> String {
    let padded = |length: usize| format!("{stem:_<length$}");
    let kinds = if inputs == Inputs::Plain { 7 } else { 12 };
    match rng.u8(..kinds) {
        0..=2 => stem.to_owned(),
        3 | 4 => format!("ren\u{e9} {stem}"),
        5 => format!("ren\u{e8} {stem}"),
        6 => padded(LONGEST_SAFE),
        7 => pick(rng, &[format!(" {stem}"), format!("{stem} ")]),
        8 => format!("scope:shop:spend:{stem}"),
        9 => format!("scope:shop:transaction:{stem}"),
        _ => padded(pick(rng, &LENGTHS)),
    }
}

#[derive(Clone, Debug)]
pub enum Payee {
    Invoice(String),
    /// A keysend to the node with this id.
    Node(String),
    /// The [`address`] of the request's amount.
    Address,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rail {
    Lightning,
    Onchain,
}

pub fn address(amount: u64) -> Address {
    Address::p2wsh(Script::from_bytes(&amount.to_be_bytes()), Network::Regtest)
}

/// How one call carries its request.
#[derive(Clone, Copy, Debug)]
pub struct Form {
    pub transport: Transport,
    pub place: Place,
    /// Whether a header is encoded as Python and Node.js do it.
    pub is_latin1: bool,
    /// Whether it allows no route. A key does not cover that limit, so a repeat may lack it.
    pub is_hopeless: bool,
}

impl Form {
    pub const USUAL: Self =
        Self { transport: Transport::Rest, place: Place::Field, is_latin1: false, is_hopeless: false };

    pub fn draw(rng: &mut Rng, key: &Key, inputs: Inputs) -> Self {
        use Place::{Both, Field, Header, MisspeltHeader, Nowhere};
        let transport = match rng.u8(..5) {
            0 if key.scope.is_none() => Transport::Replica,
            0..=2 => Transport::Rest,
            _ => Transport::Grpc,
        };
        let places: &[Place] = match (transport, inputs) {
            (Transport::Replica, Inputs::Plain) => &[Field],
            // A replica may pay an invoice that has no key at all.
            (Transport::Replica, _) => &[Field, Header],
            (_, Inputs::Plain) => &[Field, Header, Both],
            _ => &[Field, Field, Field, Header, Header, Header, Header, Both, MisspeltHeader, Nowhere],
        };
        let place = pick(rng, places);
        Self { transport, place, is_latin1: inputs != Inputs::Plain && rng.bool(), is_hopeless: rng.u8(..6) == 0 }
    }

    /// Says why no program can take the key from this call, if that is so.
    pub fn why_unseen(self) -> Option<&'static str> {
        match (self.transport, self.place) {
            (_, Place::Nowhere) => Some("an empty field"),
            (_, Place::MisspeltHeader) => Some("a misspelt header"),
            (Transport::Replica, Place::Header) => Some("metadata at a replica"),
            _ => None,
        }
    }

    pub fn field(self, key: &Key) -> String {
        if matches!(self.place, Place::Field | Place::Both) { key.text.clone() } else { String::new() }
    }

    /// Returns the name and the value of the header, which gRPC calls metadata.
    pub fn header(self, key: &Key) -> Option<(&'static str, Vec<u8>)> {
        let name = match self.place {
            Place::Header | Place::Both => "idempotency-key",
            Place::MisspeltHeader => "x-idempotency-key",
            Place::Field | Place::Nowhere => return None,
        };
        Some((name, if self.is_latin1 { latin1(&key.text) } else { key.text.clone().into_bytes() }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Rest,
    Grpc,
    /// gRPC to the leader, without a gateway.
    Replica,
}

/// Where a call has its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Field,
    Header,
    Both,
    MisspeltHeader,
    /// A proxy has dropped the header, or the client's variable was not set.
    Nowhere,
}

/// What the client concludes from the answer to a call or a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// This amount was paid.
    Paid(u64),
    Failed,
    NotFound,
    KeyInUse,
    /// A field is wrong, and so this one call has done nothing.
    Invalid(String),
    /// It has done nothing for another reason.
    Refused(String),
    /// The payment is pending, the node cannot tell, or the answer was lost.
    Open(String),
}

pub fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())].clone()
}

fn latin1(text: &str) -> Vec<u8> {
    text.chars().map(|letter| u8::try_from(letter).expect("keys have only letters of Latin-1")).collect()
}
