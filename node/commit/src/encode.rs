//! Encodes LDK's large objects in one pass. Its own `encode` makes two, the first only to learn the length.
//!
//! LDK's encoders are large and generic. In a release build, each crate compiles its own copy of a generic function and of
//! all that it calls, unless the function is `#[inline(never)]` and one of the crate's dependencies has compiled it already.

use lightning::{
    chain::channelmonitor::ChannelMonitor,
    events::Event,
    io,
    sign::ecdsa::EcdsaChannelSigner,
    util::ser::{MaybeReadable, Writeable, Writer},
};

/// `about` is the expected length, such as the one that the encoding had last time. Monitors need [`encode_monitor`].
pub fn encode(object: &impl Writeable, about: usize) -> Vec<u8> {
    encode_over(object, buffer(about))
}

/// Like [`encode`], and makes sure that LDK can read the monitor back.
#[inline(never)]
pub fn encode_monitor<S: EcdsaChannelSigner>(monitor: &ChannelMonitor<S>, about: usize) -> Vec<u8> {
    let mut writer = MonitorWriter { bytes: buffer(about), last_sizes: [0; 2] };
    monitor.write(&mut writer).expect("a vector takes everything");
    writer.bytes
}

/// Encodes an event that has to be stored outside the manager.
#[inline(never)]
pub fn encode_event(event: &Event) -> Vec<u8> {
    encode(event, 256)
}

/// Reads what [`encode_event`] has written. Returns `None` if the bytes are damaged, or LDK does not restore such events.
#[inline(never)]
pub fn decode_event(mut bytes: &[u8]) -> Option<Event> {
    Event::read(&mut bytes).ok().flatten()
}

/// Replaces the content of `bytes`, and keeps its memory.
#[inline(never)]
pub(crate) fn encode_over(object: &impl Writeable, mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.clear();
    object.write(&mut bytes).expect("a vector takes everything");
    bytes
}

fn buffer(about: usize) -> Vec<u8> {
    Vec::with_capacity(about + about / 8)
}

/// Cuts each watched script to the length that LDK has written before it.
///
/// LDK 0.2 stores that length in two bytes, however long the script is. The cut hides nothing from the monitor, which
/// recognises a spend by its outpoint.
struct MonitorWriter {
    bytes: Vec<u8>,
    /// The sizes of the last two writes. A watched script follows its output's index and its own length.
    last_sizes: [usize; 2],
}

impl Writer for MonitorWriter {
    fn write_all(&mut self, part: &[u8]) -> Result<(), io::Error> {
        let written_length = part.len() as u16;
        let is_overlong_script = part.len() > usize::from(u16::MAX)
            && self.last_sizes == [size_of::<u32>(), size_of::<u16>()]
            && self.bytes.ends_with(&written_length.to_be_bytes());
        self.bytes.extend_from_slice(if is_overlong_script { &part[..usize::from(written_length)] } else { part });
        self.last_sizes = [self.last_sizes[1], part.len()];
        Ok(())
    }
}
