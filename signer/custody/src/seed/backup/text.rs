//! Encodes bytes as lines of text that survive printing and typing.
//!
//! Each line is bech32m (BIP 350) with the prefix `hfshare`: the line's number, then up to 39 bytes. Its checksum
//! detects up to four wrong characters, so an error can name the line. Lines may come in any order, in capitals, and
//! between comments.

use bitcoin::bech32::{Bech32m, Hrp, encode_lower_to_fmt, primitives::decode::CheckedHrpstring};
use zeroize::Zeroizing;

pub(super) const PREFIX: &str = "hfshare";
const CHUNK: usize = 39;
/// Beyond 90 characters, bech32m guarantees less.
const _: () = assert!(PREFIX.len() + 1 + ((1 + CHUNK) * 8).div_ceil(5) + 6 <= 90);

/// Why a text is not a share.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    #[error("has no line of a share: such lines begin with {PREFIX}1")]
    NoLines,
    #[error("line {line} of the share has a typing mistake: {why}")]
    Line { line: usize, why: String },
    #[error("line {0} of the share is missing, or was joined with another")]
    Missing(usize),
    #[error("line {0} of the share appears twice with different content")]
    Contradiction(usize),
}

pub(super) fn encode(bytes: &[u8]) -> Zeroizing<String> {
    let prefix = Hrp::parse_unchecked(PREFIX);
    let mut text = Zeroizing::new(String::with_capacity(bytes.len() * 3));
    for (number, chunk) in (1u8..).zip(bytes.chunks(CHUNK)) {
        let line = Zeroizing::new([&[number], chunk].concat());
        // It fails only for longer data.
        encode_lower_to_fmt::<Bech32m, String>(&mut text, prefix, &line).expect("40 bytes fit into a line");
        text.push('\n');
    }
    text
}

/// Reads `N` bytes.
pub(super) fn decode<const N: usize>(text: &str) -> Result<Zeroizing<[u8; N]>, TextError> {
    let line_count = N.div_ceil(CHUNK);
    let mut found: Vec<Option<Zeroizing<Vec<u8>>>> = vec![None; line_count];
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut count = 0;
    for (place, line) in (1..).zip(lines) {
        count = place;
        let mistake = |why: &dyn ToString| TextError::Line { line: place, why: why.to_string() };
        // People type spaces to keep count.
        let line = Zeroizing::new(line.replace([' ', '\t'], ""));
        let line = CheckedHrpstring::new::<Bech32m>(&line).map_err(|error| mistake(&error))?;
        if !line.hrp().as_str().eq_ignore_ascii_case(PREFIX) {
            return Err(mistake(&format!("it does not begin with {PREFIX}1")));
        }
        let bytes = Zeroizing::new(line.byte_iter().collect::<Vec<_>>());
        let (number, content) = bytes.split_first().ok_or_else(|| mistake(&"it is empty"))?;
        let number = usize::from(*number);
        if number == 0 || number > line_count {
            return Err(mistake(&format!("it says that it is line {number} of {line_count}")));
        }
        if content.len() != CHUNK.min(N - (number - 1) * CHUNK) {
            return Err(mistake(&"it is too short or too long"));
        }
        match &found[number - 1] {
            Some(same) if same.as_slice() == content => {}
            Some(_) => return Err(TextError::Contradiction(number)),
            None => found[number - 1] = Some(Zeroizing::new(content.to_vec())),
        }
    }
    if count == 0 {
        return Err(TextError::NoLines);
    }
    let mut share = Zeroizing::new([0; N]);
    for (number, chunk) in (1..).zip(share.chunks_mut(CHUNK)) {
        let content = found[number - 1].as_ref().ok_or(TextError::Missing(number))?;
        chunk.copy_from_slice(content);
    }
    Ok(share)
}
