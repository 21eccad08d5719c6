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

use holdfast_proto::error::Error;
use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, Visitor},
};

pub use self::limits::{Blocks, RulesConfig};

/// Declares the rules by topic. The comment of each says what it refuses, and docs/reference/rules.md lists them.
macro_rules! rules {
    ($($topic:literal { $($(#[doc = $refuses:literal])+ $rule:ident = $name:literal,)+ })+) => {
        /// One named check. Errors, metrics, the journal and the documentation show its name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $($($(#[doc = $refuses])+ $rule,)+)+
        }

        impl Rule {
            pub const ALL: &'static [Self] = &[$($(Self::$rule,)+)+];

            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$rule => $name,)+)+
                }
            }
        }

        /// The rules of each topic, and what they refuse.
        #[cfg(test)]
        const TOPICS: &[(&str, &[(Rule, &str)])] =
            &[$(($topic, &[$((Rule::$rule, concat!($($refuses),+)),)+]),)+];
    };
}

rules! {
    "Callers" {
        /// A call that the caller's role does not allow, and every call with a revoked certificate.
        Identity = "identity",
        /// A request from any replica but the newest leader.
        Term = "term",
    }

    "While signing is restricted" {
        /// Everything that does not recover your own funds, while an operator has paused signing.
        Paused = "paused",
        /// The same, while the guard lacks records. Afterwards, new states of channels whose newest record
        /// was lost. After a restore of the whole node, also new payments, withdrawals and forwards.
        GuardBehind = "guard-behind",
        /// A cooperative close of such a channel, until an operator has confirmed the peer's share. The same for a close
        /// or a new state of a channel that was last used with `guard.redb`.
        LostChannel = "lost-channel",
        /// A force-close or a withdrawal, for up to a minute after a long absence, until the peers have said whether your
        /// state is old. The node asks again, so this is no fault, and raises no alert.
        Listening = "listening",
    }

    "Channel parameters" {
        /// Setting up the keys of one channel twice with different parameters, or your keys at both its ends.
        ChannelIdReuse = "channel-id-reuse",
        /// Any type but static remote key and zero-fee anchors.
        ChannelType = "channel-type",
        /// A delay that gives you too little time to punish a cheating peer, or locks your money for too long.
        ContestDelay = "contest-delay",
        /// Splices. Confirming an output of a PSBT that is no new channel of yours.
        FundingScript = "funding-script",
        /// Moving too much of the wallet into new channels in one day.
        FundingMax = "funding-max",
    }

    "The state of a channel" {
        /// A first commitment that already has HTLCs.
        FirstCommitment = "first-commitment",
        /// A number out of order, or a third commitment while two are unrevoked.
        CommitmentNumber = "commitment-number",
        /// The same number with different content.
        CommitmentRepeat = "commitment-repeat",
        /// Relying on a commitment of ours without the peer's valid signatures.
        HolderCountersigned = "holder-countersigned",
        /// Relying on a commitment of ours that cannot confirm: it overspends, has a dust output, or pays too little.
        CommitmentRelay = "commitment-relay",
        /// Revoking a commitment of ours before the next one is valid.
        RevokeOrder = "revoke-order",
        /// Revoking a commitment of ours that was signed for broadcast, or any after a close was signed.
        RevokeSigned = "revoke-signed",
        /// Signing a commitment of ours that was revoked.
        HolderRevoked = "holder-revoked",
        /// A cooperative close while payments are pending, and new commitments after a close was signed.
        CloseHtlcs = "close-htlcs",
        /// Replacing the commitment that has closed the channel on the chain.
        FundingSpent = "funding-spent",
    }

    "The whole node" {
        /// A forward, or anything else without an order, that does not fit into its part of the daily loss
        /// limit. Also a new channel without a free place or without anchors, and more HTLCs than a channel has
        /// slots.
        LossBound = "loss-bound",
        /// A payment of yours without an order, while forwards in flight take its room. The node asks again
        /// until the payment's time is up, so this is no fault, and raises no alert.
        NoRoom = "no-room",
    }

    "The money in channels" {
        /// Giving a peer part of your balance without a payment.
        Balance = "balance",
        /// Crediting a peer with a payment without its preimage, which you need to claim the incoming one.
        PaymentPreimage = "payment-preimage",
        /// An outgoing payment that neither an incoming payment nor an order covers, and an invoice with the
        /// hash of a payment that you forward.
        PaymentCovered = "payment-covered",
        /// A payment that the next node can still claim when it is too late for you to claim the incoming one.
        PaymentExpiry = "payment-expiry",
        /// An outgoing HTLC that has expired, or that could tie up your money for weeks.
        HtlcExpiry = "htlc-expiry",
        /// Too much money in HTLCs without an output. If the channel closes, miners get it.
        DustExposure = "dust-exposure",
        /// An excessive fee rate for a commitment, if you pay the fee. Also an excessive fee of a commitment
        /// or a close, whoever pays it.
        CommitmentFeerate = "commitment-feerate",
    }

    "The money on the chain" {
        /// Paying anybody but the node itself and the channels that it opens, unless an operator has ordered it.
        OnchainOutputs = "onchain-outputs",
        /// A wallet transaction with an input that is not segwit, or whose value is not proven.
        OnchainInputs = "onchain-inputs",
        /// An excessive fee, and too many fees in one day. Splitting UTXOs also counts with the fee for spending the
        /// additional ones.
        OnchainFee = "onchain-fee",
        /// While a watchtower runs, a replica's penalty for the peer's balance in the first half of its delay. The
        /// watchtower takes that, so this is no fault, and raises no alert.
        PenaltyDeferred = "penalty-deferred",
        /// A cooperative close that pays your balance to somebody else.
        CloseDestination = "close-destination",
    }

    "Orders, invoices and blocks" {
        /// An order that has expired, is for another node, or is not signed by an operator who may sign
        /// one. Paying one for an offer to an invoice that has expired. Signing a message without one.
        Order = "order",
        /// An order, or a call that loosens a limit, while it waits for its approvers or for the policy's
        /// delay.
        ApprovalPending = "approval-pending",
        /// An order that an approver has rejected or that has waited too long, and a vote by a key that the
        /// policy lacks.
        Quorum = "quorum",
        /// An invoice for another node or network, one that is valid for too long, or one whose hash was paid
        /// with less.
        Invoice = "invoice",
        /// Blocks with too little work, or that do not follow the newest ones.
        Chain = "chain",
    }
}

impl Rule {
    /// Returns a refusal by this rule.
    pub fn refuse<T>(self, why: impl Into<String>) -> Result<T, Refusal> {
        Err(Refusal { rule: self, why: why.into() })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Which rule refused, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {why}")]
pub struct Refusal {
    pub rule: Rule,
    pub why: String,
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::refused(refusal.rule.name(), refusal.why)
    }
}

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
