//! Random changes of valid input, for tests that show it to the signer.

use proptest::{collection::vec, prelude::*, sample::Index};
use prost::{decode_length_delimiter, encode_length_delimiter};

/// Replaces some bytes: one by another, most of the time.
#[derive(Clone, Debug)]
pub struct Patch {
    at: Index,
    removed: usize,
    added: Vec<u8>,
}

pub fn patch() -> impl Strategy<Value = Patch> {
    let removed = prop_oneof![6 => Just(1usize), 3 => 0..9usize, 1 => Just(usize::MAX)];
    let added = prop_oneof![6 => vec(any::<u8>(), 1), 3 => vec(any::<u8>(), 0..9)];
    (any::<Index>(), removed, added).prop_map(|(at, removed, added)| Patch { at, removed, added })
}

impl Patch {
    pub fn apply(&self, bytes: &mut Vec<u8>) {
        let from = self.at.index(bytes.len() + 1);
        let to = from.saturating_add(self.removed).min(bytes.len());
        drop(bytes.splice(from..to, self.added.iter().copied()));
    }
}

/// Changes one field of an encoded message.
#[derive(Clone, Debug)]
pub struct Edit {
    /// The field, and the fields in it that lead to the one that changes.
    way: Vec<Index>,
    what: What,
    number: usize,
    patch: Patch,
}

#[derive(Clone, Copy, Debug)]
enum What {
    Remove,
    Repeat,
    /// Replaces a number, or some bytes.
    Set,
    /// Adds to a number, or replaces some bytes.
    Add,
}

pub fn edit() -> impl Strategy<Value = Edit> {
    let what = prop_oneof![
        1 => Just(What::Remove),
        1 => Just(What::Repeat),
        4 => Just(What::Set),
        4 => Just(What::Add),
    ];
    let number = prop_oneof![0..3usize, (0..64u32).prop_map(|bits| usize::MAX >> bits), any::<usize>()];
    (vec(any::<Index>(), 1..6), what, number, patch()).prop_map(|(way, what, number, patch)| Edit {
        way,
        what,
        number,
        patch,
    })
}

/// A field of a message, by its key. The contract has no other types.
type Field = (usize, Value);

#[derive(Clone)]
enum Value {
    Number(usize),
    /// Also strings and messages.
    Bytes(Vec<u8>),
}

impl Edit {
    pub fn apply(&self, message: &[u8]) -> Vec<u8> {
        self.changed(message, &self.way).unwrap_or_else(|| message.to_vec())
    }

    /// `None` if this is no message, or an empty one.
    fn changed(&self, message: &[u8], way: &[Index]) -> Option<Vec<u8>> {
        let (step, way) = way.split_first()?;
        let mut fields = fields(message).filter(|fields| !fields.is_empty())?;
        let i = step.index(fields.len());
        if let Value::Bytes(bytes) = &mut fields[i].1
            && let Some(inner) = self.changed(bytes, way)
        {
            *bytes = inner;
            return Some(encoded(&fields));
        }
        match (self.what, &mut fields[i].1) {
            (What::Remove, _) => drop(fields.remove(i)),
            (What::Repeat, _) => fields.insert(i, fields[i].clone()),
            (_, Value::Bytes(bytes)) => self.patch.apply(bytes),
            (What::Set, Value::Number(number)) => *number = self.number,
            (What::Add, Value::Number(number)) => *number = number.wrapping_add(self.number),
        }
        Some(encoded(&fields))
    }
}

fn fields(mut message: &[u8]) -> Option<Vec<Field>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let key = decode_length_delimiter(&mut message).ok()?;
        let number = decode_length_delimiter(&mut message).ok()?;
        let value = match key % 8 {
            0 => Value::Number(number),
            2 => {
                let (bytes, rest) = message.split_at_checked(number)?;
                message = rest;
                Value::Bytes(bytes.to_vec())
            }
            _ => return None,
        };
        fields.push((key, value));
    }
    Some(fields)
}

fn encoded(fields: &[Field]) -> Vec<u8> {
    let mut message = Vec::new();
    let put = |number: usize, message: &mut Vec<u8>| encode_length_delimiter(number, message).unwrap();
    for (key, value) in fields {
        put(*key, &mut message);
        match value {
            Value::Number(number) => put(*number, &mut message),
            Value::Bytes(bytes) => {
                put(bytes.len(), &mut message);
                message.extend(bytes);
            }
        }
    }
    message
}
