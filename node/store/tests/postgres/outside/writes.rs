//! Every write that carries something from outside. The comments name each value's source and its limit.

use bitcoin::{BlockHash, OutPoint, Txid, hashes::Hash};
use holdfast_model::{
    Account, Deposit, DepositStanding, Direction, Effect, EntryDetails, EntryKind, KeyKind, KvKey, KvWrite,
    LedgerEntry, PartHop, PaymentChange, PaymentKind, PaymentPart, PaymentStatus, Receipt, SettledTransaction,
    TransactionPlace,
};
use serde_json::json;

use super::values::{ALL_MSAT, Values, YEAR_9999_MS};

pub const DIRECTIONS: [Direction; 2] = [Direction::Inbound, Direction::Outbound];
pub const KINDS: [PaymentKind; 4] =
    [PaymentKind::Bolt11, PaymentKind::Keysend, PaymentKind::Offer, PaymentKind::Refund];
pub const STATUSES: [PaymentStatus; 4] =
    [PaymentStatus::Pending, PaymentStatus::Held, PaymentStatus::Succeeded, PaymentStatus::Failed];

impl Values {
    /// An effect of the next variant. The arms form one ring: link a new variant into it.
    pub fn effect_after(&mut self, last: &Effect) -> Effect {
        match last {
            Effect::CommitsLost => Effect::Payment(self.payment()),
            Effect::Payment(_) => Effect::PaymentPart(self.part()),
            Effect::PaymentPart(_) => Effect::Receipts {
                receipts: Vec::from_iter(self.maybe(|it| Receipt {
                    payment_hash: it.id(),
                    amount_msat: it.msat(),
                    signature: [1; 64],
                })),
                announced: Vec::from_iter(self.maybe(Self::id)),
            },
            Effect::Receipts { .. } => Effect::PaymentKey {
                key: self.key(),
                request: self.fresh_id(),
                payment_id: self.id(),
                kind: if self.0.bool() { KeyKind::Attempt } else { KeyKind::Transaction },
            },
            Effect::PaymentKey { key, .. } => {
                Effect::KeyReleased { key: if self.0.u8(..4) == 0 { key.clone() } else { self.key() } }
            }
            Effect::KeyReleased { .. } => Effect::OfferCreated {
                offer_id: self.id(),
                offer: self.ascii(8000),
                amount_msat: self.maybe(Self::msat),
                // A caller's description may contain NUL.
                description: self.text(4096),
                label: self.maybe(Self::label),
                expires_at_s: self.maybe(|it| it.number(YEAR_9999_MS / 1000)),
            },
            Effect::OfferCreated { .. } => Effect::OfferDisabled { offer_id: self.id() },
            Effect::OfferDisabled { .. } => Effect::Forward {
                event_id: self.id(),
                incoming_channel: self.id(),
                outgoing_channel: self.id(),
                amount_msat: self.maybe(Self::msat),
                fee_msat: self.maybe(Self::msat),
            },
            Effect::Forward { .. } => Effect::ChannelPending {
                channel_id: self.id(),
                user_channel_id: self.user_channel_id(),
                counterparty: self.node_id(),
                // `funding_created` has 16 bits for the output.
                funding: self.outpoint(u16::MAX.into()),
            },
            Effect::ChannelPending { .. } => {
                Effect::ChannelReady { channel_id: self.id(), user_channel_id: self.user_channel_id() }
            }
            Effect::ChannelReady { .. } => Effect::ChannelClosed {
                channel_id: self.id(),
                user_channel_id: self.user_channel_id(),
                counterparty: self.maybe(Self::node_id),
                // It quotes the peer's `error`.
                reason: self.text(65_535),
            },
            Effect::ChannelClosed { .. } => Effect::PeerAdded { node_id: self.node_id(), address: self.address() },
            Effect::PeerAdded { .. } => Effect::PeerRemoved { node_id: self.node_id() },
            Effect::PeerRemoved { .. } => {
                Effect::Broadcast { txid: Txid::from_byte_array(self.id()), raw: self.bytes(20_000) }
            }
            Effect::Broadcast { .. } => Effect::Deposit(self.deposit()),
            Effect::Deposit(_) => Effect::Ledger(self.entry()),
            Effect::Ledger(_) => Effect::Settled(SettledTransaction {
                txid: Txid::from_byte_array(self.id()),
                family: Txid::from_byte_array(self.id()),
                place: self.maybe(|it| TransactionPlace::new(Some(it.0.u32(..)), Txid::from_byte_array(it.id()))),
                parents: (0..self.0.u8(..4)).map(|_| Txid::from_byte_array(self.id())).collect(),
                raw: self.bytes(20_000),
                details: self.bytes(2000),
                booked: self.maybe(|it| it.bytes(2000)),
            }),
            Effect::Settled(_) => Effect::Recalled(Txid::from_byte_array(self.id())),
            Effect::Recalled(_) => Effect::CommitsLost,
        }
    }

    /// Postgres reads the values of these namespaces. The node derives most keys, and checks that the others are ASCII.
    pub fn record(&mut self) -> KvWrite {
        let name = hex::encode(self.id());
        let (primary, key, value) = match self.0.u8(..6) {
            0 | 1 => ("withdrawals", name, self.withdrawal()),
            2 => (self.one_of(&["channel-backup", "channel-backup-returned"]), name, self.backup()),
            3 => ("waiting-orders", name, Vec::new()),
            4 => ("ledger-short-ids", self.short_channel_id(), self.id().to_vec()),
            // The longest key that a caller chooses is the id of a token.
            _ => ("tokens", self.ascii(128), self.bytes(5000)),
        };
        let key = KvKey { primary: primary.into(), secondary: String::new(), key };
        if self.0.u8(..5) == 0 { KvWrite::Remove { key } } else { KvWrite::Put { key, value } }
    }

    pub fn label(&mut self) -> String {
        self.field(1024)
    }

    pub fn key(&mut self) -> String {
        let scope = self.one_of(&["", "scope:shop:spend:", "scope:shop:invoice:"]);
        format!("{scope}{}", self.field(256 - scope.len()))
    }

    pub fn user_channel_id(&mut self) -> u128 {
        self.one_of(&[0, 1, u128::MAX])
    }

    fn payment(&mut self) -> PaymentChange {
        // LDK passes on each type once, from an onion of 1,300 bytes.
        let mut types: Vec<u64> = (0..self.0.u8(..3)).map(|_| self.number(u64::MAX)).collect();
        types.dedup();
        PaymentChange {
            payment_id: self.id(),
            payment_hash: self.maybe(Self::id),
            direction: self.one_of(&DIRECTIONS),
            kind: self.one_of(&KINDS),
            status: self.one_of(&STATUSES),
            // A payee's invoice can name any amount.
            amount_msat: self.maybe(|it| it.number(u64::MAX)),
            fee_msat: self.maybe(Self::msat),
            preimage: self.maybe(Self::id),
            failure: self.maybe(|it| it.ascii(30)),
            // A refusal quotes the caller.
            obstacle: self.maybe(|it| it.text(2000)),
            invoice: self.maybe(|it| it.ascii(65_536)),
            offer: self.maybe(|it| it.ascii(8000)),
            offer_id: self.maybe(Self::id),
            // From a payer, or from a caller who pays an offer.
            payer_note: self.maybe(|it| it.text(4096)),
            label: self.maybe(Self::label),
            metadata: self.maybe(|it| it.bytes(1300)),
            cancel_height: self.maybe(Self::height),
            sealed_preimage: self.maybe(Self::id),
            custom_records: types.into_iter().map(|kind| (kind, self.bytes(600))).collect(),
            heights: self.maybe(|it| [it.height(), it.height()]),
        }
    }

    fn part(&mut self) -> PaymentPart {
        // Gossip, route hints and blinded paths set the fees.
        let hop = |it: &mut Self| PartHop {
            node_id: it.node_id(),
            channel: it.short_channel_id(),
            fee_msat: it.msat(),
            failure_code: it.maybe(|it| it.one_of(&[0, u16::MAX])),
        };
        PaymentPart {
            part_id: self.id(),
            payment_id: self.id(),
            direction: self.one_of(&DIRECTIONS),
            failure: self.0.bool().then(|| self.ascii(30)),
            channel: self.maybe(Self::short_channel_id),
            hops: (0..self.one_of(&[0, 1, 27])).map(|_| hop(self)).collect(),
            amount_msat: self.msat(),
            fee_msat: self.number(u64::MAX),
            // The first hop reports 32 bits, in steps of 100 ms.
            held_ms: self.maybe(|it| u64::from(it.height()) * 100),
            failed_channel: self.maybe(Self::short_channel_id),
        }
    }

    fn deposit(&mut self) -> Deposit {
        use DepositStanding::{Confirmed, Gone, Mined, Unconfirmed};
        Deposit {
            outpoint: self.outpoint(u32::MAX),
            address: self.ascii(90),
            amount_sat: self.number(ALL_MSAT / 1000),
            // An address keeps its label as bytes, and anybody can pay to it later.
            label: self.maybe(|it| it.field(255)),
            standing: self.one_of(&[Unconfirmed, Mined, Confirmed, Gone]),
            block: self.maybe(|it| (it.height(), BlockHash::from_byte_array(it.id()))),
            confirmations: self.height(),
        }
    }

    fn entry(&mut self) -> LedgerEntry {
        let account = |it: &mut Self| match it.0.u8(..4) {
            0 => Account::Outside,
            1 => Account::Wallet,
            2 => Account::Channel(it.id()),
            _ => Account::Other(format!("channel:{}", it.short_channel_id())),
        };
        LedgerEntry {
            kind: self.one_of(&[EntryKind::Deposit, EntryKind::Claim, EntryKind::Push]),
            from: account(self),
            to: account(self),
            amount_msat: self.msat(),
            reference: self.outpoint(u32::MAX).to_string(),
            block_height: self.maybe(Self::height),
            reversal: self.0.bool(),
            details: EntryDetails { label: self.maybe(|it| it.field(255)), ..EntryDetails::default() },
        }
    }

    fn outpoint(&mut self, last: u32) -> OutPoint {
        OutPoint { txid: Txid::from_byte_array(self.id()), vout: self.one_of(&[0, last]) }
    }

    fn withdrawal(&mut self) -> Vec<u8> {
        let record = json!({
            "key": self.key(),
            "label": self.field(255),
            "amount_sat": self.number(ALL_MSAT / 1000),
            "state": self.one_of(&["waiting", "approved", "sent", "failed", "unknown"]),
            // It quotes a signer or bitcoind.
            "reason": self.text(2000),
        });
        record.to_string().into_bytes()
    }

    fn backup(&mut self) -> Vec<u8> {
        let record = json!({
            "counterparty": hex::encode(self.node_id()),
            "addresses": [self.address(), self.address()],
            "capacity_sat": self.number(ALL_MSAT / 1000),
            "written_ms": self.number(YEAR_9999_MS),
        });
        record.to_string().into_bytes()
    }
}
