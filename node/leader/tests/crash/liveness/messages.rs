//! The fields and records of each message in the BOLTs, and the records that only LDK knows.

use bitcoin::{
    hashes::{Hash, sha256d},
    secp256k1::{self, SECP256K1, SecretKey},
};
use holdfast_wire::{bolt8::MAX_MESSAGE, message::kind};

use super::{
    fields::{
        Content::{Addresses, Bytes, Features, Onion, Script, ShortIds, Signatures, Text},
        Field::{self, Chain, Channel, Counted, Fixed, Number, Point, Rest, ShortId, Signature, Truncated},
    },
    layout::{Edit, Layout, Names, Parsed, Record},
    scenarios::Scenario::{self, *},
};

pub struct Message {
    pub kind: u16,
    pub name: &'static str,
    /// Those in which LDK sends it.
    pub scenarios: &'static [Scenario],
    pub layout: Layout,
}

pub const INIT: u16 = 16;
pub const OPEN_CHANNEL: u16 = 32;
pub const ACCEPT_CHANNEL: u16 = 33;
pub const FUNDING_SIGNED: u16 = 35;
pub const UPDATE_ADD_HTLC: u16 = 128;
pub const UPDATE_FAIL_HTLC: u16 = 131;
pub const REVOKE_AND_ACK: u16 = 133;
pub const UPDATE_FEE: u16 = 134;

impl Message {
    pub fn of(bytes: &[u8]) -> &'static Self {
        MESSAGES.iter().find(|message| Some(message.kind) == kind::of(bytes)).expect("a message of the table")
    }

    pub fn parse(&'static self, bytes: &[u8]) -> Parsed {
        self.layout.parse(&bytes[2..])
    }

    /// Gossip gets valid signatures of the `signers`, unless the edit is about one.
    pub fn encode(&self, mut parsed: Parsed, edit: Option<&Edit>, names: &Names, signers: &[SecretKey]) -> Vec<u8> {
        edit.into_iter().for_each(|edit| parsed.apply(edit, names, MAX_MESSAGE - 2));
        let mut payload = parsed.encode();
        if edit.is_none_or(|edit| edit.field != Signature) {
            let count = self.layout.fields.iter().take_while(|(_, field)| *field == Signature).count();
            let (signatures, signed) = payload.split_at_mut(64 * count);
            for (signature, key) in signatures.chunks_mut(64).zip(signers.iter().cycle()) {
                let digest = secp256k1::Message::from_digest(sha256d::Hash::hash(signed).to_byte_array());
                signature.copy_from_slice(&SECP256K1.sign_ecdsa(&digest, key).serialize_compact());
            }
        }
        [self.kind.to_be_bytes().to_vec(), payload].concat()
    }
}

const U8: Field = Number(1);
const U16: Field = Number(2);
const U32: Field = Number(4);
const U64: Field = Number(8);
const HASH: Field = Fixed(32);

const UPFRONT_SCRIPT: Record = (0, "upfront_shutdown_script", &[Rest(Script)]);
const CHANNEL_TYPE: Record = (1, "channel_type", &[Rest(Features)]);
const CONFIRMED_INPUTS: Record = (2, "require_confirmed_inputs", &[Fixed(0)]);
const CONTRIBUTION: Record = (0, "funding_output_contribution", &[U64]);
const ATTRIBUTION: Record = (1, "attribution_data", &[Fixed(920)]);
const CLOSING_SIGNATURES: &[Record] =
    &[(1, "closer_output_only", &[Signature]), (2, "closee_output_only", &[Signature]), (3, "both", &[Signature])];

/// Each entry has a type, a name, the scenarios, the fields and the records.
macro_rules! messages {
    ($($kind:literal $name:ident [$($scenario:ident)*] { $($field:ident: $type:expr),* } $records:expr;)*) => {
        pub static MESSAGES: &[Message] = &[$(Message {
            kind: $kind,
            name: stringify!($name),
            scenarios: &[$($scenario),*],
            layout: Layout { fields: &[$((stringify!($field), $type)),*], records: $records },
        }),*];
    };
}

messages! {
    128 update_add_htlc [PeerPays PeerForwards PeerPaysOffer PeerSendsKeysend] {
        channel_id: Channel, id: U64, amount_msat: U64, payment_hash: HASH, cltv_expiry: U32, onion_version: U8,
        onion_key: Point, hop_payloads: Fixed(1300), onion_hmac: HASH
    } &[(0, "path_key", &[Point]), (65537, "skimmed_fee_msat", &[U64]), (75537, "hold_htlc", &[Fixed(0)])];
    130 update_fulfill_htlc [WePay CustomerPaysPeer] { channel_id: Channel, id: U64, preimage: HASH } &[ATTRIBUTION];
    131 update_fail_htlc [PeerFails PeerFailsCustomer] {
        channel_id: Channel, id: U64, reason: Counted(Bytes)
    } &[ATTRIBUTION];
    135 update_fail_malformed_htlc [PeerCannotRead] {
        channel_id: Channel, id: U64, sha256_of_onion: HASH, failure_code: U16
    } &[];
    132 commitment_signed [PeerPays WePay PeerChangesFee] {
        channel_id: Channel, signature: Signature, htlc_signatures: Counted(Signatures)
    } &[(1, "funding_txid", &[HASH])];
    133 revoke_and_ack [PeerPays WePay WeChangeFee] {
        channel_id: Channel, per_commitment_secret: HASH, next_per_commitment_point: Point
    } &[(75537, "release_htlc_message_paths", &[Field::BYTES])];
    134 update_fee [PeerChangesFee CloseBesideFee] { channel_id: Channel, feerate_per_kw: U32 } &[];
    136 channel_reestablish [Reconnect Crash] {
        channel_id: Channel, next_commitment_number: U64, next_revocation_number: U64, your_last_secret: HASH,
        my_current_point: Point
    } &[(1, "next_funding", &[HASH, U8]), (5, "my_current_funding_locked", &[HASH, U8])];

    32 open_channel [PeerOpens] {
        chain_hash: Chain, temporary_channel_id: Channel, funding_satoshis: U64, push_msat: U64, dust_limit: U64,
        max_htlc_value_in_flight: U64, channel_reserve: U64, htlc_minimum: U64, feerate_per_kw: U32, to_self_delay: U16,
        max_accepted_htlcs: U16, funding_pubkey: Point, revocation_basepoint: Point, payment_basepoint: Point,
        delayed_payment_basepoint: Point, htlc_basepoint: Point, first_point: Point, channel_flags: U8
    } &[UPFRONT_SCRIPT, CHANNEL_TYPE];
    33 accept_channel [WeOpen] {
        temporary_channel_id: Channel, dust_limit: U64, max_htlc_value_in_flight: U64, channel_reserve: U64,
        htlc_minimum: U64, minimum_depth: U32, to_self_delay: U16, max_accepted_htlcs: U16, funding_pubkey: Point,
        revocation_basepoint: Point, payment_basepoint: Point, delayed_payment_basepoint: Point, htlc_basepoint: Point,
        first_point: Point
    } &[UPFRONT_SCRIPT, CHANNEL_TYPE];
    34 funding_created [PeerOpens] {
        temporary_channel_id: Channel, funding_txid: HASH, funding_output_index: U16, signature: Signature
    } &[];
    35 funding_signed [WeOpen] { channel_id: Channel, signature: Signature } &[];
    36 channel_ready [PeerOpens WeOpen] { channel_id: Channel, second_point: Point } &[(1, "alias", &[ShortId])];
    259 announcement_signatures [PeerOpens WeOpen] {
        channel_id: Channel, short_channel_id: ShortId, node_signature: Signature, bitcoin_signature: Signature
    } &[];

    38 shutdown [PeerCloses WeClose CloseWithHtlc] { channel_id: Channel, scriptpubkey: Counted(Script) } &[];
    39 closing_signed [PeerCloses WeClose] {
        channel_id: Channel, fee_satoshis: U64, signature: Signature
    } &[(1, "fee_range", &[U64, U64])];
    40 closing_complete [] {
        channel_id: Channel, closer: Counted(Script), closee: Counted(Script), fee_satoshis: U64, locktime: U32
    } CLOSING_SIGNATURES;
    41 closing_sig [] {
        channel_id: Channel, closer: Counted(Script), closee: Counted(Script), fee_satoshis: U64, locktime: U32
    } CLOSING_SIGNATURES;

    16 init [Reconnect] {
        globalfeatures: Counted(Features), features: Counted(Features)
    } &[(1, "networks", &[Chain]), (3, "remote_addr", &[Rest(Addresses)])];
    1 warning [] { channel_id: Channel, data: Counted(Text) } &[];
    17 error [] { channel_id: Channel, data: Counted(Text) } &[];
    18 ping [] { num_pong_bytes: U16, ignored: Counted(Bytes) } &[];
    19 pong [] { ignored: Counted(Bytes) } &[];
    7 peer_storage [] { blob: Counted(Bytes) } &[];
    9 peer_storage_retrieval [] { blob: Counted(Bytes) } &[];
    513 onion_message [] { path_key: Point, packet: Counted(Onion) } &[];

    2 stfu [] { channel_id: Channel, initiator: U8 } &[];
    64 open_channel2 [] {
        chain_hash: Chain, temporary_channel_id: Channel, funding_feerate: U32, commitment_feerate: U32,
        funding_satoshis: U64, dust_limit: U64, max_htlc_value_in_flight: U64, htlc_minimum: U64, to_self_delay: U16,
        max_accepted_htlcs: U16, locktime: U32, funding_pubkey: Point, revocation_basepoint: Point,
        payment_basepoint: Point, delayed_payment_basepoint: Point, htlc_basepoint: Point, first_point: Point,
        second_point: Point, channel_flags: U8
    } &[UPFRONT_SCRIPT, CHANNEL_TYPE, CONFIRMED_INPUTS];
    65 accept_channel2 [] {
        temporary_channel_id: Channel, funding_satoshis: U64, dust_limit: U64, max_htlc_value_in_flight: U64,
        htlc_minimum: U64, minimum_depth: U32, to_self_delay: U16, max_accepted_htlcs: U16, funding_pubkey: Point,
        revocation_basepoint: Point, payment_basepoint: Point, delayed_payment_basepoint: Point, htlc_basepoint: Point,
        first_point: Point, second_point: Point
    } &[UPFRONT_SCRIPT, CHANNEL_TYPE, CONFIRMED_INPUTS];
    66 tx_add_input [] {
        channel_id: Channel, serial_id: U64, prevtx: Counted(Bytes), prevtx_vout: U32, sequence: U32
    } &[(0, "shared_input_txid", &[HASH])];
    67 tx_add_output [] { channel_id: Channel, serial_id: U64, sats: U64, script: Counted(Script) } &[];
    68 tx_remove_input [] { channel_id: Channel, serial_id: U64 } &[];
    69 tx_remove_output [] { channel_id: Channel, serial_id: U64 } &[];
    70 tx_complete [] { channel_id: Channel } &[];
    71 tx_signatures [] {
        channel_id: Channel, txid: HASH, witnesses: Counted(Bytes)
    } &[(0, "shared_input_signature", &[Signature])];
    72 tx_init_rbf [] { channel_id: Channel, locktime: U32, feerate: U32 } &[CONTRIBUTION, CONFIRMED_INPUTS];
    73 tx_ack_rbf [] { channel_id: Channel } &[CONTRIBUTION, CONFIRMED_INPUTS];
    74 tx_abort [] { channel_id: Channel, data: Counted(Text) } &[];
    77 splice_locked [] { channel_id: Channel, splice_txid: HASH } &[];
    80 splice_init [] {
        channel_id: Channel, contribution: U64, feerate: U32, locktime: U32, funding_pubkey: Point
    } &[CONFIRMED_INPUTS];
    81 splice_ack [] { channel_id: Channel, contribution: U64, funding_pubkey: Point } &[CONFIRMED_INPUTS];
    127 start_batch [] { channel_id: Channel, batch_size: U16 } &[(1, "message_type", &[U16])];

    256 channel_announcement [] {
        node_signature_1: Signature, node_signature_2: Signature, bitcoin_signature_1: Signature,
        bitcoin_signature_2: Signature, features: Counted(Features), chain_hash: Chain, short_channel_id: ShortId,
        node_id_1: Point, node_id_2: Point, bitcoin_key_1: Point, bitcoin_key_2: Point
    } &[];
    257 node_announcement [] {
        signature: Signature, features: Counted(Features), timestamp: U32, node_id: Point, rgb_color: Fixed(3),
        alias: Fixed(32), addresses: Counted(Addresses)
    } &[];
    258 channel_update [PeerOpens WeOpen] {
        signature: Signature, chain_hash: Chain, short_channel_id: ShortId, timestamp: U32, message_flags: U8,
        channel_flags: U8, cltv_expiry_delta: U16, htlc_minimum_msat: U64, fee_base_msat: U32, fee_millionths: U32,
        htlc_maximum_msat: U64
    } &[];
    261 query_short_channel_ids [] {
        chain_hash: Chain, ids: Counted(ShortIds)
    } &[(1, "query_flags", &[Field::BYTES])];
    262 reply_short_channel_ids_end [] { chain_hash: Chain, full_information: U8 } &[];
    263 query_channel_range [] {
        chain_hash: Chain, first_blocknum: U32, number_of_blocks: U32
    } &[(1, "query_option", &[U8])];
    264 reply_channel_range [] {
        chain_hash: Chain, first_blocknum: U32, number_of_blocks: U32, sync_complete: U8, ids: Counted(ShortIds)
    } &[(1, "timestamps", &[Field::BYTES]), (3, "checksums", &[Field::BYTES])];
    265 gossip_timestamp_filter [] { chain_hash: Chain, first_timestamp: U32, timestamp_range: U32 } &[];
}

pub const KEYSEND: u64 = 5_482_373_484;

/// What an HTLC's onion tells our node (BOLT 4).
pub static HOP_PAYLOAD: Layout = Layout {
    fields: &[],
    records: &[
        (2, "amt_to_forward", &[Truncated(8)]),
        (4, "outgoing_cltv_value", &[Truncated(4)]),
        (6, "short_channel_id", &[ShortId]),
        (8, "payment_data", &[HASH, Truncated(8)]),
        (10, "encrypted_recipient_data", &[Field::BYTES]),
        (12, "current_path_key", &[Point]),
        (16, "payment_metadata", &[Field::BYTES]),
        (18, "total_amount_msat", &[Truncated(8)]),
        (20, "trampoline_onion", &[U8, Point, Fixed(400), HASH]),
        (65_536, "an even custom record", &[Field::BYTES]),
        (65_537, "an odd custom record", &[Rest(Text)]),
        (77_777, "invoice_request", &[Field::BYTES]),
        (KEYSEND, "keysend", &[HASH]),
    ],
};

/// BOLT 12.
pub static INVOICE_REQUEST: Layout = Layout {
    fields: &[],
    records: &[
        (0, "invreq_metadata", &[Field::BYTES]),
        (8, "offer_amount", &[Truncated(8)]),
        (80, "invreq_chain", &[Chain]),
        (82, "invreq_amount", &[Truncated(8)]),
        (84, "invreq_features", &[Rest(Features)]),
        (86, "invreq_quantity", &[Truncated(8)]),
        (88, "invreq_payer_id", &[Point]),
        (89, "invreq_payer_note", &[Rest(Text)]),
        (90, "invreq_paths", &[Field::BYTES]),
        (91, "invreq_bip_353_name", &[Field::BYTES]),
        (2_000_000_001, "an experimental record", &[Field::BYTES]),
    ],
};
