//! The types of fields in messages, and the boundary values of each type.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// An integer of so many bytes.
    Number(usize),
    /// An integer of at most so many bytes, without leading zeros. It ends its record.
    Truncated(usize),
    Channel,
    ShortId,
    Chain,
    Point,
    Signature,
    Fixed(usize),
    /// Two bytes count what follows.
    Counted(Content),
    /// It ends its record.
    Rest(Content),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Bytes,
    Text,
    Script,
    Features,
    Signatures,
    ShortIds,
    Addresses,
    Onion,
}

#[derive(Clone, Debug)]
pub enum Value {
    Is(Vec<u8>),
    Number(u64),
    /// The honest number, plus this.
    Plus(i64),
    /// The honest bytes, with the last bit flipped.
    Flipped,
    /// The name of another peer's channel.
    Foreign,
    /// These bytes, as often as the message has room for.
    Longest(Vec<u8>),
    /// The record is left out.
    Absent,
}

/// Limits in the BOLTs and in LDK. Each is tried with the number after it.
const LIMITS: [u64; 10] = [
    // Dust in satoshi, HTLCs in a commitment, blocks of delay, and the height from which a locktime is a time.
    353,
    483,
    2016,
    499_999_999,
    u32::MAX as u64,
    // Commitment numbers.
    (1 << 48) - 1,
    // All bitcoin, in satoshi and in millisatoshi.
    21_000_000 * 100_000_000,
    21_000_000 * 100_000_000_000,
    // The most satoshi that fit as millisatoshi, and the most that a signed integer holds.
    u64::MAX / 1000,
    i64::MAX as u64,
];

/// A point on the curve whose secret key nobody knows.
const POINT: [u8; 33] = [2; 33];

impl Field {
    pub const BYTES: Self = Self::Rest(Content::Bytes);

    pub fn is_number(self) -> bool {
        self.width().is_some()
    }

    pub fn boundaries(self) -> Vec<Value> {
        let filled = |length| vec![Value::Flipped, Value::Is(vec![0; length]), Value::Is(vec![0xff; length])];
        match self {
            Self::Number(width) | Self::Truncated(width) => numbers(width),
            Self::ShortId => [vec![Value::Foreign], numbers(8)].concat(),
            Self::Channel => [vec![Value::Foreign], filled(32)].concat(),
            Self::Chain => filled(32),
            Self::Signature => filled(64),
            Self::Fixed(length) => filled(length),
            Self::Point => {
                let generator = bitcoin::secp256k1::constants::GENERATOR_X;
                let [one, minus_one] = [2, 3].map(|parity| [&[parity][..], &generator].concat());
                [POINT.to_vec(), one, minus_one, vec![0; 33]].map(Value::Is).into()
            }
            Self::Counted(content) | Self::Rest(content) => content.boundaries(),
        }
    }

    pub fn encode_number(self, number: u64) -> Vec<u8> {
        let bytes = number.to_be_bytes().into_iter().skip(8 - self.width().unwrap());
        bytes.skip_while(|byte| matches!(self, Self::Truncated(_)) && *byte == 0).collect()
    }

    /// Takes the field's value from the front of `bytes`.
    pub fn read(self, bytes: &mut &[u8]) -> Vec<u8> {
        let length = match self {
            Self::Number(length) | Self::Fixed(length) => length,
            Self::Channel | Self::Chain => 32,
            Self::ShortId => 8,
            Self::Point => 33,
            Self::Signature => 64,
            Self::Counted(content) => {
                let count = bytes.split_off(..2).unwrap();
                usize::from(u16::from_be_bytes([count[0], count[1]])) * content.unit()
            }
            Self::Truncated(_) | Self::Rest(_) => bytes.len(),
        };
        bytes.split_off(..length).unwrap().to_vec()
    }

    pub fn write(self, value: &[u8], to: &mut Vec<u8>) {
        if let Self::Counted(content) = self {
            to.extend(u16::try_from(value.len() / content.unit()).unwrap().to_be_bytes());
        }
        to.extend(value);
    }

    fn width(self) -> Option<usize> {
        match self {
            Self::Number(width) | Self::Truncated(width) => Some(width),
            Self::ShortId => Some(8),
            _ => None,
        }
    }
}

impl Content {
    pub fn usual(self) -> Vec<u8> {
        match self {
            Self::Script => witness_program(0, 20),
            Self::ShortIds => vec![0],
            Self::Onion => onion(1300),
            _ => Vec::new(),
        }
    }

    fn unit(self) -> usize {
        if self == Self::Signatures { 64 } else { 1 }
    }

    fn boundaries(self) -> Vec<Value> {
        let (longest, others): (&[u8], _) = match self {
            Self::Bytes => (&[0xff], [1, 32, 252, 253, 1024, 1025].map(|length| vec![0; length]).into()),
            // Three bytes a character, so that most cuts split one.
            Self::Text => ("€".as_bytes(), vec![vec![0], "\u{1b}[2J\u{202e}\u{10ffff}".into(), vec![0xff]]),
            Self::Script => {
                let programs = [(0, 20), (0, 32), (0, 2), (0x51, 2), (0x51, 32), (0x60, 40), (0x60, 41)];
                let legacy = [&[0x76, 0xa9, 20][..], &[1; 20], &[0x88, 0xac]].concat();
                let data = [&[0x6a, 0x4c, 80][..], &[1; 80]].concat();
                let programs = programs.map(|(version, length)| witness_program(version, length));
                (&[0x6a], programs.into_iter().chain([legacy, data, vec![0x6a], vec![0x4e]]).collect())
            }
            Self::Features => {
                // `static_remote_key`, with each of `anchors`, `zero_fee_commitments`, `scid_alias` and `zeroconf`.
                let types = [12, 20, 22, 40, 46, 50].map(|bit| (1u64 << 12 | 1 << bit).to_be_bytes().to_vec());
                // Every optional feature, and then every required one.
                (&[0xaa], types.into_iter().chain([vec![0xaa; 8], vec![0xaa; 4000], vec![0x55; 8]]).collect())
            }
            Self::Signatures => (&[1; 64], [1, 483, 966, 967].map(|count| vec![1; 64 * count]).into()),
            Self::ShortIds => {
                let list = |byte, count: usize| [vec![0], vec![byte; 8 * count]].concat();
                (&[0], vec![list(0, 0), list(0, 1), list(0xff, 1), list(0xff, 8000), vec![1]])
            }
            Self::Addresses => {
                let name = |length: u8| [vec![5, length], vec![b'a'; length.into()], vec![0xff; 2]].concat();
                (&[1; 7], vec![name(0), name(255), [vec![4], vec![0xff; 37]].concat(), vec![0xff]])
            }
            Self::Onion => (&[0], [0, 1, 1301, 32_768, 65_400].map(onion).into()),
        };
        [Value::Longest(longest.to_vec()), Value::Is(Vec::new())]
            .into_iter()
            .chain(others.into_iter().map(Value::Is))
            .collect()
    }
}

fn numbers(width: usize) -> Vec<Value> {
    let most = u64::MAX >> (64 - 8 * width);
    let mut numbers = vec![most, 0, 1, most - 1, most / 2 + 1];
    for number in LIMITS.into_iter().flat_map(|limit| [limit, limit + 1]).chain([most / 2]) {
        if number < most && !numbers.contains(&number) {
            numbers.push(number);
        }
    }
    let mut values: Vec<_> = numbers.into_iter().map(Value::Number).collect();
    values.splice(2..2, [Value::Plus(1), Value::Plus(-1)]);
    values
}

pub fn witness_program(version: u8, length: u8) -> Vec<u8> {
    [vec![version, length], vec![2; length.into()]].concat()
}

/// A version, a key, so many bytes for the hops, and an HMAC.
fn onion(length: usize) -> Vec<u8> {
    [&[0][..], &POINT, &vec![0; length + 32]].concat()
}
