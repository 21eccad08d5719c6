//! Encodes LDK's large objects in one pass. Its own `encode` makes two, the first only to learn the length.

use lightning::util::ser::Writeable;

/// `about` is the expected length, such as the one that the encoding had last time.
pub fn encode(object: &impl Writeable, about: usize) -> Vec<u8> {
    encode_over(object, Vec::with_capacity(about + about / 8))
}

/// Replaces the content of `bytes`, and keeps its memory.
pub(crate) fn encode_over(object: &impl Writeable, mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.clear();
    object.write(&mut bytes).expect("a vector takes everything");
    bytes
}
