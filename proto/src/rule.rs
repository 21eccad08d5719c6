//! The rules under which a call is refused, or is in doubt.
//!
//! Programs decide by the variants of [`Rule`]. Its names are for the wire, for stored records and for people, so they never
//! change.

use std::fmt;

use crate::{error::Error, node::v1::SubmitRefusal};

/// Declares the signer's rules by topic, and then those of the other programs. The comment of a signer's rule says what it
/// refuses, and docs/reference/rules.md lists them.
macro_rules! rules {
    (
        $($topic:literal { $($(#[doc = $refuses:literal])+ $rule:ident = $name:literal,)+ })+
        others { $($(#[doc = $means:literal])+ $other:ident = $other_name:literal,)+ }
    ) => {
        /// One named check. Errors, metrics, the journal and the documentation show its name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $($($(#[doc = $refuses])+ $rule,)+)+
            $($(#[doc = $means])+ $other,)+
            /// A rule that only another version knows.
            Unknown(UnknownName),
        }

        impl Rule {
            /// The rules that a signer applies.
            pub const OF_SIGNER: &'static [Self] = &[$($(Self::$rule,)+)+];
            /// The signer's rules of each topic, and what they refuse.
            pub const TOPICS: &'static [(&'static str, &'static [(Self, &'static str)])] =
                &[$(($topic, &[$((Self::$rule, concat!($($refuses),+)),)+]),)+];

            pub fn name(&self) -> &str {
                match self {
                    $($(Self::$rule => $name,)+)+
                    $(Self::$other => $other_name,)+
                    Self::Unknown(name) => name.as_str(),
                }
            }
        }

        /// Decodes a name from the wire, or from a stored record.
        impl From<&str> for Rule {
            fn from(name: &str) -> Self {
                match name {
                    $($($name => Self::$rule,)+)+
                    $($other_name => Self::$other,)+
                    _ => Self::Unknown(UnknownName::new(name)),
                }
            }
        }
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

    others {
        /// The database has lost commits that may have carried out the request.
        DatabaseBehind = "database-behind",
        /// A standby has failed its rehearsal of a takeover.
        StandbyRehearsal = "standby-rehearsal",
        /// The request has crashed earlier leaders.
        Quarantine = "quarantine",
        /// The idempotency key belongs to another request, which may have paid.
        KeyInUse = "key-in-use",
        /// The call has no idempotency key, and its payment hash is paid already, or is being paid.
        NoKey = "no-key",
        /// A submitted call may be older than an answer that it is not paid. Only gateways hear this.
        Late = "late",
        /// A client has heard that the request is not paid.
        Denied = "denied",
        /// A client has cancelled the withdrawal while it waited.
        Cancelled = "cancelled",
        /// It is too late to cancel the withdrawal.
        AlreadySent = "already-sent",
        /// Another transaction has spent a UTXO of the withdrawal.
        DoubleSpent = "double-spent",
        /// The wallet cannot build a withdrawal that has waited for approval.
        Wallet = "wallet",
        /// The transaction needs a UTXO that is not confirmed, or not free yet.
        ChangeUnconfirmed = "change-unconfirmed",
        /// The transaction needs the confirmed UTXOs that hold the wallet reserve.
        ReserveUnconfirmed = "reserve-unconfirmed",
        /// The fee rate of a new channel's commitment would be too low.
        CommitmentRateLow = "commitment-rate-low",
        /// Too many addresses in a row are unused.
        AddressGap = "address-gap",
        /// The seed of a new node has no backup yet.
        SeedBackup = "seed-backup",
        /// The watchtower of a new node cannot pay for claims yet.
        WatchtowerReserve = "watchtower-reserve",
        /// A peer's address does not answer, so no other leader would reach it either. Replicas encode this with
        /// [`peer_unavailable`](crate::node::peer_unavailable).
        PeerUnreachable = "peer-unreachable",
        /// The macaroon's limits do not allow the call.
        TokenLimit = "token-limit",
        /// The call exceeds what is left of the macaroon's daily limit.
        TokenBudget = "token-budget",
        /// The macaroon was revoked.
        TokenRevoked = "token-revoked",
        /// The node's answer contradicts the gateway's pins, or the gateway has none.
        Pins = "pins",
        /// The gateway cannot obey a field of the call.
        UnsupportedField = "unsupported-field",
        /// A gateway has submitted a withdrawal without an amount. Its client hears of the field instead.
        NoAmount = "no-amount",
        /// A gateway has submitted a call whose idempotency key may begin nothing new. Its client hears of the field too.
        FlawedKey = "flawed-key",
        /// A sealed machine is in the wrong state for the request.
        Sealed = "sealed",
        /// A sealed machine has not proved which image it runs.
        Attestation = "attestation",
    }
}

impl Rule {
    /// Returns a refusal by this rule.
    pub fn refuse<T>(self, why: impl Into<String>) -> Result<T, Refusal> {
        Err(Refusal { rule: self, why: why.into() })
    }

    /// Whether an operator can let a request exceed this rule's limit. A channel waits if such a rule refuses, so replicas
    /// must know a new one before a signer applies it.
    pub fn has_limit(self) -> bool {
        matches!(
            self,
            Self::Balance
                | Self::CommitmentFeerate
                | Self::CommitmentRelay
                | Self::DustExposure
                | Self::FundingMax
                | Self::HtlcExpiry
                | Self::LossBound
                | Self::LostChannel
                | Self::OnchainFee
                | Self::OnchainOutputs
                | Self::PaymentCovered
                | Self::PaymentExpiry
                | Self::PaymentPreimage
        )
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The first 30 bytes of an unknown rule's name. They are stored inline, so that a [`Rule`] can be copied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnknownName {
    bytes: [u8; 30],
    length: u8,
}

impl UnknownName {
    fn new(name: &str) -> Self {
        let mut bytes = [0; 30];
        let length = name.floor_char_boundary(bytes.len());
        bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
        Self { bytes, length: length as u8 }
    }

    fn as_str(&self) -> &str {
        // `new` cuts only between two characters.
        std::str::from_utf8(&self.bytes[..usize::from(self.length)]).unwrap_or_default()
    }
}

impl fmt::Debug for UnknownName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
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
        Self::refused(refusal.rule, refusal.why)
    }
}

impl SubmitRefusal {
    pub fn new(rule: Rule, reason: impl Into<String>) -> Self {
        Self { rule: rule.to_string(), reason: reason.into() }
    }

    /// Decodes the field `rule`.
    pub fn rule(&self) -> Rule {
        Rule::from(self.rule.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_leads_to_its_rule_and_an_unknown_one_is_passed_on() {
        for rule in Rule::OF_SIGNER.iter().chain(&[Rule::Late, Rule::KeyInUse]) {
            assert_eq!(Rule::from(rule.name()), *rule);
        }
        let newer = Rule::from("a-newer-rule");
        assert!(matches!(newer, Rule::Unknown(_)) && !newer.has_limit());
        assert_eq!(newer.name(), "a-newer-rule");
        assert_eq!(Rule::from(format!("a{}", "\u{fc}".repeat(20)).as_str()).name().len(), 29);
    }
}
