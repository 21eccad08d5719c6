//! Changes valid requests at random, and makes them. Whatever a thief sends, no call may panic.
//!
//! For a longer run, set PROPTEST_CASES. proptest keeps the seeds of failures in `signer/proptest-regressions`, and
//! tries them first from then on: commit them with the fix.

use std::{collections::BTreeMap, str::FromStr};

use bitcoin::{
    OutPoint, Transaction, TxIn, TxOut,
    absolute::LockTime,
    consensus::serialize,
    constants::{ChainHash, genesis_block},
    transaction::Version,
};
use holdfast_fuzz::hostile::edit;
use holdfast_proto::lightning::parse;
use lightning::{
    ln::{chan_utils::build_htlc_transaction, msgs::UnsignedChannelAnnouncement},
    offers::offer::Offer,
    routing::gossip::NodeId,
    types::features::ChannelFeatures,
    util::ser::Writeable,
};
use lightning_invoice::Currency;
use proptest::{
    collection::vec,
    prelude::*,
    sample::Index,
    test_runner::{Config, TestRunner},
};
use prost::Message;
use v1::{
    approve_request::What, order::What as Ordered, sign_gossip_request::Message as Gossip, spendable_output::Kind,
    step::Call,
};

use super::{
    onchain::{change, output, spend},
    orders::{Operator, payment},
    refusals::{invoice, unsigned},
    *,
};
use crate::rules::{chain::ChainView, channel::ChannelState, node::NodeState, quorum, spending::Books};

#[test]
fn no_request_makes_the_signer_panic() {
    let (core, requests) = corpus();
    let missing: Vec<_> = CALLS.iter().filter(|call| !requests.iter().any(|valid| valid.call == **call)).collect();
    assert!(missing.is_empty(), "no valid request for {missing:?}");

    let hostile = (any::<Index>(), vec(edit(), 1..4));
    let config = Config { source_file: Some(file!()), ..Config::default() };
    let result = TestRunner::new(config).run(&vec(hostile, 8), |hostile| {
        for (which, edits) in hostile {
            let Valid { call, request, records } = which.get(&requests);
            records.restore(&core);
            make(&core, call, &edits.iter().fold(request.clone(), |request, edit| edit.apply(&request)));
        }
        Ok(())
    });
    result.unwrap();
}

/// The first byte chooses a call and the guard's records, and the rest is the request.
#[test]
fn fuzz_signer_requests() {
    holdfast_fuzz::fuzz(|| {
        let (core, requests) = corpus();
        let samples = (0..).zip(&requests).map(|(which, valid)| [&[which], &valid.request[..]].concat()).collect();
        let target = move |input: &[u8]| {
            let Some((which, request)) = input.split_first() else { return };
            let Valid { call, records, .. } = &requests[usize::from(*which) % requests.len()];
            records.restore(&core);
            make(&core, call, request);
        };
        (samples, target)
    });
}

macro_rules! any_call {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        const CALLS: &[&str] = &[$(stringify!($call)),*];

        /// Makes a call with an encoded request. `None` if nobody can read it.
        fn make(core: &SignerCore, call: &str, request: &[u8]) -> Option<Result<(), Error>> {
            let caller = caller(if call.starts_with("set_") || ["allow", "cast_vote", "rehearse"].contains(&call) { Role::Operator } else { Role::Replica });
            $(if call == stringify!($call) {
                return Some(core.$call(&caller, v1::$request::decode(request).ok()?).map(drop));
            })*
            panic!("there is no call {call}")
        }
    };
}

holdfast_proto::for_each_signer_call!(any_call);

/// A request that the signer accepts if the guard has these records.
struct Valid {
    call: &'static str,
    request: Vec<u8>,
    records: Records,
}

struct Records {
    node: NodeState,
    channels: BTreeMap<[u8; 32], ChannelState>,
    chain: ChainView,
    changes: quorum::Page,
}

impl Records {
    fn of(core: &SignerCore) -> Self {
        core.guard.look(|draft| Self {
            node: draft.node().clone(),
            channels: draft.channels().map(|(keys_id, channel)| (keys_id, channel.clone())).collect(),
            chain: draft.chain().clone(),
            changes: draft.waiting(quorum::CHANGES).cloned().unwrap_or_default(),
        })
    }

    fn restore(&self, core: &SignerCore) {
        let restore = |draft: &mut crate::guard::Draft<'_>| {
            let known: Vec<_> = draft.channels().map(|(keys_id, _)| keys_id).collect();
            for keys_id in known {
                draft.set_channel(keys_id, self.channels.get(&keys_id).cloned().unwrap_or_default());
            }
            draft.set_node(self.node.clone());
            draft.set_chain(self.chain.clone());
            draft.set_waiting(quorum::CHANGES, self.changes.clone());
            Ok(())
        };
        core.guard.decide(restore).unwrap();
    }
}

/// Makes sure that a request is valid, and undoes its effect.
fn valid(side: &Side, call: &'static str, request: &impl Message) -> Valid {
    let valid = Valid { call, request: request.encode_to_vec(), records: Records::of(&side.core) };
    assert_eq!(make(&side.core, call, &valid.request), Some(Ok(())), "{call}");
    valid.records.restore(&side.core);
    valid
}

/// A signer, and at least one valid request for each call.
fn corpus() -> (SignerCore, Vec<Valid>) {
    let mut pair = Pair::open(TYPES[1]);
    let operator = Operator::of(&mut pair.opener);
    pair.round(1, 900_000, &[]);
    let requests = [
        of_a_new_channel(),
        of_the_node(&pair.opener, &operator),
        of_the_wallet(&pair.opener),
        of_operators(&pair.opener, &operator),
        of_approvers(&pair.opener),
        of_a_channel(&pair),
        of_payments(&pair),
    ];
    (pair.opener.core, requests.into_iter().flatten().collect())
}

/// Our first commitment comes before the channel is registered.
fn of_a_new_channel() -> Vec<Valid> {
    let (mut side, mut peer) = (Side::new(1), Side::new(2));
    // The signer under test remembers the parameters of its own funding output.
    for side in [&mut side, &mut peer] {
        side.of.funding_outpoint = Some(v1::OutPoint { txid: vec![8; 32], vout: 0 });
    }
    peer.register(peer.parameters(&side, false, TYPES[1])).unwrap();
    let first = validation(&side, &side.commitment(0, 900_000, &[]), &peer);
    let early = valid(&side, "validate_holder_commitment", &first);
    side.core.validate_holder_commitment(&side.caller, first).unwrap();
    let parameters = Some(side.parameters(&peer, true, TYPES[1]));
    let register = v1::RegisterFundingRequest { term: 1, channel: side.channel(), parameters };
    vec![early, valid(&side, "register_funding", &register)]
}

fn of_the_node(side: &Side, operator: &Operator) -> Vec<Valid> {
    let mark = side.core.mark().unwrap().unwrap();
    let ecdh =
        v1::EcdhRequest { term: 1, point: side.point(0), tweak: Some(vec![3; 32]), more_points: vec![side.point(1)] };
    let invoice = unsigned(invoice(Currency::Regtest, 3600, None));
    let genesis = serialize(&genesis_block(Network::Regtest));
    vec![
        valid(side, "get_node_info", &v1::GetNodeInfoRequest {}),
        valid(side, "get_status", &v1::GetStatusRequest {}),
        valid(side, "get_replica_secrets", &v1::GetReplicaSecretsRequest { term: 1 }),
        valid(side, "announce_term", &v1::AnnounceTermRequest { term: 2 }),
        valid(side, "keep_term", &v1::KeepTermRequest { term: 1, batch: 1, mark, ..Default::default() }),
        valid(side, "ecdh", &ecdh),
        valid(side, "sign_invoice", &v1::SignInvoiceRequest { term: 1, invoice }),
        valid(side, "sign_receipts", &v1::SignReceiptsRequest { term: 1, payment_hashes: vec![vec![1; 32]] }),
        valid(side, "sign_tip", &v1::SignTipRequest { term: 1 }),
        valid(side, "sign_message", &operator.message(side, b"hello")),
        valid(side, "connect_blocks", &v1::ConnectBlocksRequest { term: 1, height: 0, blocks: vec![genesis] }),
    ]
}

fn of_the_wallet(side: &Side) -> Vec<Valid> {
    let psbt = spend(side, &[], &[1], vec![output(&change(side), 999_000)]).serialize();
    let txid = Txid::from_byte_array([9; 32]);
    let own = side.core.keys.destination_script().into_bytes();
    let coin = v1::StaticOutput {
        outpoint: Some(v1::OutPoint { txid: txid.to_byte_array().to_vec(), vout: 0 }),
        output: Some(v1::TxOut { value_sat: 5_000, script_pubkey: own }),
    };
    let sweep = v1::SignSpendableOutputsRequest {
        term: 1,
        outputs: vec![v1::SpendableOutput { kind: Some(Kind::Static(coin)) }],
        transaction: claim(side, txid),
    };
    let (funding_id, transaction) = (vec![1; 16], claim(side, txid));
    let cancel = v1::ConfirmFundingRequest { term: 1, funding_id, transaction, outputs: vec![0], cancel: true };
    vec![
        valid(side, "confirm_funding", &cancel),
        valid(side, "sign_wallet_psbt", &v1::SignWalletPsbtRequest { term: 1, psbt }),
        valid(side, "sign_spendable_outputs", &sweep),
    ]
}

fn of_operators(side: &Side, operator: &Operator) -> Vec<Valid> {
    const OFFER: &str = "lno1pgx9getnwss8vetrw3hhyuckyypwa3eyt44h6txtxquqh7lz5djge4afgfjn7k4rgrkuag0jsd5xvxg";
    let offer = Offer::from_str(OFFER).unwrap();
    let offer: &[u8] = offer.as_ref();
    let offer = v1::OfferPayment { offer: offer.to_vec(), amount_msat: 1_000, max_fee_msat: Some(10) };
    let payment = payment(vec![3; 32], 1_000);
    let order = operator.order(&side.core.status().node_id, 600, Ordered::Payment(payment.clone()));
    let approve = |order, what| v1::ApproveRequest { term: 1, order, what: Some(what), ..Default::default() };
    let identity = Identity::new("test", Role::Replica, "two").unwrap().to_string();
    vec![
        valid(side, "approve", &approve(Some(order), What::Payment(payment))),
        valid(side, "approve", &approve(None, What::Offer(offer))),
        valid(
            side,
            "release",
            &v1::ReleaseRequest {
                term: 1,
                payment_hash: vec![3; 32],
                more_hashes: vec![vec![4; 32]],
                no_parts_left: true,
                preimages: vec![vec![5; 32]],
            },
        ),
        valid(
            side,
            "get_order_outcomes",
            &v1::GetOrderOutcomesRequest {
                term: 1,
                payment_hashes: vec![vec![3; 32]],
                orders: vec![],
                list_granted: true,
                list_since: Some(0),
                list_after: 0,
            },
        ),
        valid(side, "allow", &v1::AllowRequest { id: vec![3; 32], amount_sat: 1 }),
        valid(side, "show_preimages", &v1::ShowPreimagesRequest { term: 1, preimages: vec![vec![3; 32]] }),
        valid(side, "rehearse", &v1::RehearseRequest {}),
        valid(side, "set_pause", &v1::SetPauseRequest { paused: true }),
        valid(side, "set_revoked", &v1::SetRevokedRequest { identity, revoked: true }),
        valid(side, "set_limits", &v1::SetLimitsRequest { daily_allowance_sat: Some(1) }),
    ]
}

fn of_approvers(side: &Side) -> Vec<Valid> {
    use holdfast_proto::quorum::{ApprovalKey, Ballot, FileKey};

    let key = FileKey::from_pem(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem().as_bytes(),
    )
    .unwrap();
    let one = Some(v1::Quorum { approvals: 1, of: vec!["a".into()], delay_s: 0 });
    let policy = Some(v1::Policy {
        approvers: [("a".into(), key.public_key().unwrap())].into(),
        tiers: vec![v1::Tier { quorum: one.clone(), max_sat: 1, daily_sat: 1 }],
        quorum: one,
        lifetime_s: 24 * 3600,
        rules: [("max_daily_loss_sat".into(), "50000000".into())].into(),
    });
    let (before, set, operator) =
        (Records::of(&side.core), v1::SetPolicyRequest { policy, remove: String::new() }, caller(Role::Operator));
    side.core.set_policy(&operator, set.clone()).unwrap();
    side.core.allow(&operator, v1::AllowRequest { id: vec![4; 32], amount_sat: 1 }).unwrap_err();
    let digest = Records::of(&side.core).changes.into_values().next().unwrap().digest;
    let vote = Ballot::Approve.sign(&key, &[digest]).ok();
    let requests = vec![
        valid(side, "set_policy", &set),
        valid(side, "get_policy", &v1::GetPolicyRequest {}),
        valid(side, "cast_vote", &v1::CastVoteRequest { digests: vec![digest.to_vec()], reject: false, vote }),
    ];
    before.restore(&side.core);
    requests
}

fn of_a_channel(pair: &Pair) -> Vec<Valid> {
    let side = &pair.opener;
    let (channel, channel_keys_id) = (side.channel(), KEYS_ID.to_vec());
    let node = |key: &[u8]| NodeId::from_pubkey(&parse::public_key("key", key).unwrap());
    let announcement = UnsignedChannelAnnouncement {
        features: ChannelFeatures::empty(),
        chain_hash: ChainHash::REGTEST,
        short_channel_id: 9,
        node_id_1: node(&side.core.status().node_id),
        node_id_2: node(&side.point(0)),
        bitcoin_key_1: node(&side.public_keys().funding_pubkey),
        bitcoin_key_2: node(&side.point(1)),
        excess_data: vec![],
    };
    let announcement = announcement.encode();
    let gossip = Some(Gossip::ChannelAnnouncement(announcement.clone()));
    let keys = v1::GetChannelPublicKeysRequest {
        term: 1,
        channel_keys_id: channel_keys_id.clone(),
        splice_parent_funding_txid: Some(vec![7; 32]),
    };
    let points = v1::GetPerCommitmentPointsRequest {
        term: 1,
        channel_keys_id: channel_keys_id.clone(),
        first_number: 0,
        count: 3,
    };
    let close = v1::SignClosingRequest {
        term: 1,
        channel: channel.clone(),
        to_holder_sat: 890_000,
        to_counterparty_sat: 90_000,
        to_holder_script: side.core.keys.shutdown_script().into_bytes(),
        to_counterparty_script: ScriptBuf::new_op_return([2; 4]).into_bytes(),
    };
    vec![
        valid(side, "sign_gossip", &v1::SignGossipRequest { term: 1, message: gossip }),
        valid(
            side,
            "sign_channel_announcement",
            &v1::SignChannelAnnouncementRequest { term: 1, channel, channel_announcement: announcement },
        ),
        valid(side, "get_channel_public_keys", &keys),
        valid(side, "get_per_commitment_points", &points),
        valid(
            side,
            "get_channel_state",
            &v1::GetChannelStateRequest { channel_keys_id, with_parameters: true, more_keys_ids: vec![] },
        ),
        valid(side, "sign_closing", &close),
        splice(pair),
    ]
}

/// No splice is valid, but its request must be parsed like any other.
fn splice(pair: &Pair) -> Valid {
    let request = v1::SignSpliceInputRequest { term: 1, channel: pair.opener.channel(), ..Default::default() };
    Valid { call: "sign_splice_input", request: request.encode_to_vec(), records: Records::of(&pair.opener.core) }
}

/// The peer claims a payment of ours, and both sides move on.
fn of_payments(pair: &Pair) -> Vec<Valid> {
    let (side, peer) = (&pair.opener, &pair.acceptor);
    let (ours, theirs) = (htlc(true, 60_000, 1), htlc(false, 40_000, 2));
    pair.round(2, 700_000, &[ours.clone(), theirs.clone()]);
    let mut requests = of_a_force_close(pair, &[ours, theirs.clone()]);
    let before = Records::of(&side.core);

    let next = peer.commitment(3, 250_000, &[htlc(true, 40_000, 2)]);
    let sign = v1::SignCounterpartyCommitmentRequest {
        term: 1,
        channel: side.channel(),
        commitment: Some(next.clone()),
        inbound_htlc_preimages: vec![],
        outbound_htlc_preimages: vec![vec![1; 32]],
    };
    requests.push(valid(side, "sign_counterparty_commitment", &sign));
    peer.validate(next, side.core.sign_counterparty_commitment(&side.caller, sign.clone()).unwrap()).unwrap();

    let secret = peer.release(2).unwrap();
    let channel_keys_id = KEYS_ID.to_vec();
    let hear = v1::ValidateCounterpartyRevocationRequest { term: 1, channel_keys_id, number: 2, secret };
    requests.push(valid(side, "validate_counterparty_revocation", &hear));
    side.core.validate_counterparty_revocation(&side.caller, hear.clone()).unwrap();

    let validate = validation(side, &side.commitment(3, 700_000, &[theirs]), peer);
    requests.push(valid(side, "validate_holder_commitment", &validate));
    side.core.validate_holder_commitment(&side.caller, validate.clone()).unwrap();

    let release = v1::ReleaseCommitmentSecretRequest { term: 1, channel_keys_id: KEYS_ID.to_vec(), number: 2 };
    requests.push(valid(side, "release_commitment_secret", &release));

    before.restore(&side.core);
    let forwards = vec![v1::Forward {
        onward: vec![],
        funding_outpoint: validate.channel.as_ref().and_then(|channel| channel.funding_outpoint.clone()),
        incoming: validate.commitment.as_ref().and_then(|commitment| commitment.htlcs.first().cloned()),
        earliest_expiry: 1,
        latest_expiry: 2,
    }];
    let steps = [
        Call::SignCounterpartyCommitment(sign),
        Call::ValidateCounterpartyRevocation(hear),
        Call::ValidateHolderCommitment(validate),
        Call::ReleaseCommitmentSecret(release),
    ];
    let steps = steps.into_iter().map(|call| v1::Step { call: Some(call) }).collect();
    requests.push(valid(side, "advance", &v1::AdvanceRequest { term: 1, steps, forwards, more_to_come: false }));
    requests
}

/// Claims from commitment 2 of both sides.
fn of_a_force_close(pair: &Pair, htlcs: &[v1::Htlc]) -> Vec<Valid> {
    let (side, peer) = (&pair.opener, &pair.acceptor);
    let channel = side.channel();
    let ours = side.commitment(2, 700_000, htlcs);
    let commitment = build(&pair.parameters, &ours);
    let (trusted, htlc) = (commitment.trust(), &commitment.nondust_htlcs()[0]);
    let txid = trusted.txid();
    let second_level = build_htlc_transaction(
        &txid,
        0,
        144,
        htlc,
        &pair.parameters.channel_type_features,
        &trusted.keys().broadcaster_delayed_payment_key,
        &trusted.keys().revocation_key,
    );
    let holder_htlc = v1::SignHolderHtlcRequest {
        term: 1,
        channel: channel.clone(),
        commitment_number: 2,
        commitment_txid: txid.to_byte_array().to_vec(),
        feerate_sat_per_kw: 0,
        htlc: htlcs.iter().find(|wire| wire.payment_hash == htlc.payment_hash.0).cloned(),
        preimage: (!htlc.offered).then(|| vec![2; 32]),
        transaction: serialize(&second_level),
        input_index: 0,
    };
    let anchor = v1::SignHolderAnchorRequest {
        term: 1,
        channel: channel.clone(),
        transaction: claim(side, txid),
        input_index: 0,
    };

    let mirrored: Vec<_> = htlcs.iter().map(|htlc| v1::Htlc { offered: !htlc.offered, ..htlc.clone() }).collect();
    let theirs = peer.commitment(2, 190_000, &mirrored);
    let fields = CommitmentFields::from_wire("commitment", &theirs).unwrap();
    let built = fields.build(&pair.parameters.as_counterparty_broadcastable(), secp()).unwrap();
    let transaction = claim(side, built.trust().txid());
    let counterparty_htlc = v1::SignCounterpartyHtlcRequest {
        term: 1,
        channel: channel.clone(),
        per_commitment_point: theirs.per_commitment_point,
        htlc: Some(mirrored[0].clone()),
        amount_sat: 60_000,
        transaction: transaction.clone(),
        input_index: 0,
    };
    let justice = v1::SignJusticeRequest {
        term: 1,
        channel: channel.clone(),
        per_commitment_secret: peer.release(0).unwrap(),
        amount_sat: 60_000,
        htlc: Some(mirrored[0].clone()),
        transaction,
        input_index: 0,
    };
    let holder = v1::SignHolderCommitmentRequest { term: 1, channel, commitment: Some(ours) };
    vec![
        valid(side, "sign_holder_commitment", &holder),
        valid(side, "sign_holder_htlc", &holder_htlc),
        valid(side, "sign_holder_anchor", &anchor),
        valid(side, "sign_counterparty_htlc", &counterparty_htlc),
        valid(side, "sign_justice", &justice),
    ]
}

/// Shows a signer its next commitment, which the peer has signed. The peer has claimed the payment of preimage 1.
fn validation(side: &Side, mine: &v1::Commitment, peer: &Side) -> v1::ValidateHolderCommitmentRequest {
    let signed = peer.sign(mine.clone()).unwrap();
    v1::ValidateHolderCommitmentRequest {
        term: 1,
        channel: side.channel(),
        commitment: Some(mine.clone()),
        counterparty_signature: signed.signature,
        counterparty_htlc_signatures: signed.htlc_signatures,
        outbound_htlc_preimages: vec![vec![1; 32]],
    }
}

/// Sweeps the first output of a transaction to the node.
fn claim(side: &Side, txid: Txid) -> Vec<u8> {
    serialize(&spending(txid, output(&side.core.keys.destination_script(), 1_000)))
}

fn spending(txid: Txid, output: TxOut) -> Transaction {
    let input = TxIn { previous_output: OutPoint::new(txid, 0), ..TxIn::default() };
    Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output: vec![output] }
}
