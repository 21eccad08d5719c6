//! Takes the bytes of a message apart, and replaces one of its fields or records with a boundary value.

use std::{collections::BTreeMap, fmt};

use bitcoin::{constants::ChainHash, secp256k1::PublicKey};
use lightning::util::ser::{BigSize, Readable, Writeable};

use super::fields::{Field, Value};

/// Fixed fields, and then a TLV stream (BOLT 1).
pub struct Layout {
    pub fields: &'static [(&'static str, Field)],
    pub records: &'static [Record],
}

/// A TLV record's type, name and parts.
pub type Record = (u64, &'static str, &'static [Field]);

/// Any message may have it.
const UNKNOWN: Record = (u64::MAX, "an unknown odd record", &[Field::BYTES]);

/// What the fields of a message refer to.
#[derive(Clone, Copy)]
pub struct Names {
    pub node: PublicKey,
    pub own: ChannelNames,
    /// The channel of another peer.
    pub foreign: ChannelNames,
}

#[derive(Clone, Copy, Default)]
pub struct ChannelNames {
    pub id: [u8; 32],
    pub short_id: u64,
}

#[derive(Clone)]
pub struct Edit {
    pub name: &'static str,
    place: Place,
    pub field: Field,
    pub value: Value,
    /// The value's position among those of its field. The largest number has 0.
    pub rank: usize,
}

#[derive(Clone, Copy)]
enum Place {
    Field(usize),
    Record { record: Record, part: usize },
}

pub struct Parsed {
    layout: &'static Layout,
    fields: Vec<Vec<u8>>,
    pub records: BTreeMap<u64, Vec<u8>>,
}

impl Layout {
    /// Each boundary value of each field and record.
    pub fn edits(&self) -> Vec<Edit> {
        let mut edits = Vec::new();
        let mut add = |name, place, field: Field, more: Option<Value>| {
            let ranks = usize::from(!field.is_number())..;
            let values = ranks.zip(field.boundaries().into_iter().chain(more));
            edits.extend(values.map(|(rank, value)| Edit { name, place, field, value, rank }));
        };
        for (index, (name, field)) in self.fields.iter().enumerate() {
            add(*name, Place::Field(index), *field, None);
        }
        for &record @ (_, name, parts) in self.records.iter().chain([&UNKNOWN]) {
            for (part, field) in parts.iter().enumerate() {
                add(name, Place::Record { record, part }, *field, (part == 0).then_some(Value::Absent));
            }
        }
        edits
    }

    /// Panics if the bytes do not fit, because the table is wrong then.
    pub fn parse(&'static self, mut bytes: &[u8]) -> Parsed {
        let fields = self.fields.iter().map(|(_, field)| field.read(&mut bytes)).collect();
        let mut records = BTreeMap::new();
        while !bytes.is_empty() {
            let [kind, length] = [(); 2].map(|()| BigSize::read(&mut bytes).unwrap().0);
            records.insert(kind, bytes.split_off(..length as usize).unwrap().to_vec());
        }
        Parsed { layout: self, fields, records }
    }

    /// A well-formed message that means little.
    pub fn sample(&'static self, names: &Names) -> Parsed {
        let fields = self.fields.iter().map(|(_, field)| usual(*field, names)).collect();
        Parsed { layout: self, fields, records: BTreeMap::new() }
    }
}

impl Parsed {
    /// Afterwards, the encoding has at most `limit` bytes.
    pub fn apply(&mut self, edit: &Edit, names: &Names, limit: usize) {
        let new = match &edit.value {
            Value::Is(bytes) => bytes.clone(),
            Value::Number(number) => edit.field.encode_number(*number),
            Value::Plus(step) => {
                let old = self.get(edit.place, names).iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                edit.field.encode_number(old.wrapping_add_signed(*step))
            }
            Value::Flipped => {
                let mut old = self.get(edit.place, names);
                old.last_mut().into_iter().for_each(|last| *last ^= 1);
                old
            }
            Value::Foreign => usual(edit.field, &Names { own: names.foreign, ..*names }),
            Value::Longest(unit) => {
                self.set(edit.place, Vec::new(), names);
                // The length of a long record takes two more bytes.
                let room = limit - self.encode().len() - 2 * usize::from(matches!(edit.place, Place::Record { .. }));
                unit.repeat(room / unit.len())
            }
            Value::Absent => {
                if let Place::Record { record: (kind, ..), .. } = edit.place {
                    self.records.remove(&kind);
                }
                return;
            }
        };
        self.set(edit.place, new, names);
    }

    /// The channel's id, if the message has one.
    pub fn channel(&mut self) -> Option<&mut Vec<u8>> {
        let index = self.layout.fields.iter().position(|(_, field)| *field == Field::Channel)?;
        Some(&mut self.fields[index])
    }

    pub fn field(&mut self, name: &str) -> &mut Vec<u8> {
        &mut self.fields[self.layout.fields.iter().position(|(known, _)| *known == name).unwrap()]
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.layout.fields.iter().zip(&self.fields).for_each(|((_, field), value)| field.write(value, &mut bytes));
        for (kind, value) in &self.records {
            bytes.extend([BigSize(*kind).encode(), BigSize(value.len() as u64).encode(), value.clone()].concat());
        }
        bytes
    }

    fn get(&self, place: Place, names: &Names) -> Vec<u8> {
        match place {
            Place::Field(index) => self.fields[index].clone(),
            Place::Record { record, part } => self.parts(record, names).swap_remove(part),
        }
    }

    fn set(&mut self, place: Place, new: Vec<u8>, names: &Names) {
        match place {
            Place::Field(index) => self.fields[index] = new,
            Place::Record { record, part } => {
                let mut parts = self.parts(record, names);
                parts[part] = new;
                self.records.insert(record.0, parts.concat());
            }
        }
    }

    fn parts(&self, (kind, _, parts): Record, names: &Names) -> Vec<Vec<u8>> {
        match self.records.get(&kind).map(Vec::as_slice) {
            Some(mut bytes) => parts.iter().map(|part| part.read(&mut bytes)).collect(),
            None => parts.iter().map(|part| usual(*part, names)).collect(),
        }
    }
}

fn usual(field: Field, names: &Names) -> Vec<u8> {
    match field {
        // Some flags must be set.
        Field::Number(1) => vec![1],
        Field::Number(_) | Field::Truncated(_) => field.encode_number(0),
        Field::Channel => names.own.id.to_vec(),
        Field::ShortId => field.encode_number(names.own.short_id),
        Field::Chain => ChainHash::REGTEST.to_bytes().to_vec(),
        Field::Point => names.node.serialize().to_vec(),
        Field::Signature => vec![1; 64],
        Field::Fixed(length) => vec![1; length],
        Field::Counted(content) | Field::Rest(content) => content.usual(),
    }
}

impl fmt::Debug for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Place::Field(_) => write!(f, "{}", self.name)?,
            Place::Record { record: (kind, ..), part } => write!(f, "record {kind} ({}), part {part}", self.name)?,
        }
        match &self.value {
            Value::Is(bytes) if bytes.len() > 40 => write!(f, " = {} bytes, {:02x?}…", bytes.len(), &bytes[..4]),
            Value::Is(bytes) => write!(f, " = 0x{}", hex::encode(bytes)),
            value => write!(f, " = {value:?}"),
        }
    }
}
