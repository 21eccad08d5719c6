//! Every check that a request must pass, each in one place: plain functions over plain data, no IO, no clock.
//!
//! - [`identity`]: the caller's role; [`term`]: the leader's term; [`node`]: pause and revoked certificates;
//! - [`guard_behind`], [`old_copy`]: whether the guard's records can be trusted;
//! - [`channel`]: a channel's parameters, and each change of its state, judged by the guard's record;
//! - [`ledger`]: the money in each channel; [`purses`]: how much of it may leave; [`spending`]: who pays for a request;
//! - [`bound`]: the other parts of the loss bound; [`orders`], [`notes`]: what the rules remember;
//! - [`archive`]: which records leave the memory; [`closing`]: what closes may cost;
//! - [`chain`]: blocks; [`sightings`]: the channels' on-chain events;
//! - [`invoice`], [`wallet`]: signatures outside channels;
//! - [`limits`]: the limits that operators set; [`overview`]: their use; [`pass`]: how they let one request exceed them;
//! - [`receipts`]: which payments are ours for good; [`revocation`]: what becomes of a revoked operator's orders;
//! - [`quorum`]: how many approvers an order needs;
//! - [`precautions`]: what a new node lacks before it takes money;
//! - [`progress`]: how far the replicas' database has come; [`time`]: the time that all signers share.
//!
//! A rule either refuses or permits. No setting turns a refusal into a warning.
//!
//! This crate may use the kernel and the shared crates in `proto`, and no other crate of the signer.

pub mod allowance;
pub mod archive;
pub mod bound;
mod bytes;
pub mod chain;
pub mod channel;
pub mod closing;
pub mod cold;
pub mod guard_behind;
pub mod identity;
pub mod invoice;
pub mod ledger;
pub mod limits;
pub mod node;
pub mod notes;
pub mod old_copy;
pub mod orders;
pub mod overview;
#[cfg(test)]
mod page;
pub mod pass;
pub mod precautions;
pub mod preimages;
pub mod progress;
pub mod purses;
pub mod quorum;
pub mod receipts;
pub mod revocation;
pub(crate) mod sightings;
pub mod spending;
pub mod term;
pub mod time;
pub mod wallet;

use std::{fmt, marker::PhantomData};

pub use holdfast_proto::rule::{Refusal, Rule};
use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, Visitor},
};

pub use self::limits::{Blocks, RulesConfig};

/// For fields that records of earlier versions lack: those end right before the field. A field that has begun must decode,
/// because a default in its place would forget money or a policy.
fn or_default<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_tuple(1, LastField(PhantomData))
}

/// Reads a field as a tuple of one. In postcard, that has the same bytes, and tells whether any are left.
struct LastField<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for LastField<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field, or the end of the record")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut tuple: A) -> Result<T, A::Error> {
        // Postcard gives no hint if fewer bytes than elements are left.
        if tuple.size_hint().is_none() {
            return Ok(T::default());
        }
        tuple.next_element()?.ok_or_else(|| de::Error::invalid_length(0, &self))
    }
}

#[cfg(test)]
mod tests {
    use crate::{allowance::Spending, channel::Bytes, node::NodeState};

    #[test]
    fn a_record_may_end_before_a_field_but_not_inside_it() {
        let read = |stored: &[u8]| postcard::from_bytes::<Spending>(stored).ok().map(|it| it.fees_msat);
        assert_eq!(read(&[1, 5]), Some(0));
        assert_eq!(read(&[1, 5, 0x80, 1]), Some(128));
        assert_eq!(read(&[1, 5, 0x80]), None);
    }

    #[test]
    fn a_policy_that_does_not_decode_is_not_taken_for_none() {
        let without = postcard::to_vec(&NodeState::new(Bytes([2; 33]), "regtest".into())).unwrap();
        for policy in [&[1][..], &[1, 1], &[2]] {
            assert!(postcard::from_bytes::<NodeState>(&[&without[..], policy].concat()).is_err(), "{policy:?}");
        }
    }
}
