//! Finds the ends of messages in one direction of Postgres' protocol. Each message has a type of one byte, and then a
//! length of four bytes that includes itself.

#[derive(Default)]
pub(super) struct Framing {
    header: [u8; 5],
    /// How many bytes of the current message have passed.
    passed: usize,
}

impl Framing {
    /// The client's first message has no type. The server answers it like a `Sync`, so it counts as one.
    pub fn of_client() -> Self {
        Self { header: [b'S', 0, 0, 0, 0], passed: 1 }
    }

    /// Takes the next bytes, and returns how many messages of these `types` end in them.
    pub fn count(&mut self, mut bytes: &[u8], types: &[u8]) -> u64 {
        let mut count = 0;
        while let Some(first) = bytes.first() {
            let taken = match self.header.get_mut(self.passed) {
                Some(byte) => {
                    *byte = *first;
                    1
                }
                None => bytes.len().min(self.size() - self.passed),
            };
            bytes = &bytes[taken..];
            self.passed += taken;
            if self.passed == self.size() {
                count += u64::from(types.contains(&self.header[0]));
                self.passed = 0;
            }
        }
        count
    }

    /// The size of the current message. It is never less than a header, even while that is incomplete.
    fn size(&self) -> usize {
        let [_, length @ ..] = self.header;
        (u32::from_be_bytes(length) as usize).saturating_add(1).max(self.header.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_however_they_are_cut_and_whatever_they_contain() {
        let stream = b"\0\0\0\x08\0\x03\0\0B\0\0\0\x09S\0\0\0\x04S\0\0\0\x04Q\0\0\0\x05\0Q\0\0\0\x05";
        for size in 1..=stream.len() {
            let mut framing = Framing::of_client();
            assert_eq!(stream.chunks(size).map(|bytes| framing.count(bytes, b"SQ")).sum::<u64>(), 3, "{size}");
        }
    }
}
