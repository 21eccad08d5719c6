//! Macaroons in their binary format, version 2, with first-party caveats only. Some of LND's clients parse them, and
//! `lncli` adds a caveat of its own to each call.

use aws_lc_rs::{constant_time::verify_slices_are_equal, hmac};
use prost::encoding::{decode_varint, encode_varint};
use zeroize::Zeroizing;

const VERSION: u8 = 2;
// The types of fields.
const END: u8 = 0;
const LOCATION: u8 = 1;
const IDENTIFIER: u8 = 2;
const SIGNATURE: u8 = 6;

/// Its holder can add caveats, but cannot remove one.
pub struct Macaroon<'a> {
    pub identifier: &'a [u8],
    pub caveats: Vec<&'a [u8]>,
}

impl<'a> Macaroon<'a> {
    pub fn id(&self) -> String {
        String::from_utf8_lossy(self.identifier).into_owned()
    }

    pub fn sign(&self, root_key: &[u8]) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(vec![VERSION]);
        write(&mut bytes, LOCATION, b"holdfast");
        for section in [&self.identifier].into_iter().chain(&self.caveats) {
            write(&mut bytes, IDENTIFIER, section);
            bytes.push(END);
        }
        bytes.push(END);
        write(&mut bytes, SIGNATURE, self.signature(root_key).as_ref());
        bytes
    }

    pub fn verify(mut bytes: &'a [u8], root_key: &[u8]) -> Result<Self, &'static str> {
        let (macaroon, signature) = Self::read(&mut bytes).filter(|_| bytes.is_empty()).ok_or("is not a macaroon")?;
        match verify_slices_are_equal(macaroon.signature(root_key).as_ref(), signature) {
            Ok(()) => Ok(macaroon),
            Err(_) => Err("was changed, or made with another api.token_key"),
        }
    }

    fn read(bytes: &mut &'a [u8]) -> Option<(Self, &'a [u8])> {
        skip(bytes, VERSION)?;
        let mut sections = Vec::new();
        while skip(bytes, END).is_none() {
            field(bytes, LOCATION);
            sections.push(field(bytes, IDENTIFIER)?);
            skip(bytes, END)?;
        }
        let (identifier, caveats) = sections.split_first()?;
        Some((Self { identifier, caveats: caveats.to_vec() }, field(bytes, SIGNATURE)?))
    }

    fn signature(&self, root_key: &[u8]) -> hmac::Tag {
        let chain = |key: &[u8], data: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
        let first = chain(chain(b"macaroons-key-generator", root_key).as_ref(), self.identifier);
        self.caveats.iter().fold(first, |signature, caveat| chain(signature.as_ref(), caveat))
    }
}

fn write(bytes: &mut Vec<u8>, kind: u8, data: &[u8]) {
    bytes.push(kind);
    encode_varint(data.len() as u64, bytes);
    bytes.extend(data);
}

fn skip(bytes: &mut &[u8], byte: u8) -> Option<()> {
    *bytes = bytes.strip_prefix(&[byte])?;
    Some(())
}

fn field<'a>(bytes: &mut &'a [u8], kind: u8) -> Option<&'a [u8]> {
    skip(bytes, kind)?;
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    bytes.split_off(..length)
}
