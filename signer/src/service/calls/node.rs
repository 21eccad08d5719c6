//! Calls about the node as a whole: its identity, its leader, and its identity key.

use std::str::FromStr;

use bitcoin::{
    ScriptBuf,
    hashes::{Hash, HashEngine, sha256, sha256d},
    secp256k1::{PublicKey, ecdsa::RecoverableSignature},
};
use holdfast_proto::{
    error::Error,
    identity::Identity,
    lightning::parse,
    receipts::{SIGNED_AT_ONCE, digest},
    signer::v1,
    signers::ECDHS_AT_ONCE,
};
use lightning_invoice::SignedRawBolt11Invoice;

use crate::{
    guard::{Draft, StoreError},
    keys::secp,
    rules::{
        Refusal, Rule,
        archive::Link,
        channel::Bytes,
        invoice::{check_date, check_invoice, expires_ms},
        node::NodeState,
        progress, quorum,
        receipts::{self, Arrival},
        spending::{
            Books,
            approval::{DAY_MS, verify},
            budget::Allowance,
        },
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::{SignerCore, from_custody},
    },
};

/// How long an HTLC can be held: LDK accepts those that expire within two weeks. A thief must not hold one until the signer
/// has forgotten the invoice.
const HELD_MS: u64 = 15 * DAY_MS;
/// The prefix that lnd and Core Lightning sign messages with.
pub(super) const MESSAGE_PREFIX: &[u8] = b"Lightning Signed Message:";
/// Gossip is signed over the same hash, without a prefix. From about 19,600 bytes on, a message with its prefix can be a valid
/// node announcement.
const MAX_MESSAGE_BYTES: usize = 19_000;

impl<'a> Call<'a> {
    pub fn get_node_info(&mut self, _: v1::GetNodeInfoRequest) -> Result<Parsed<'a, v1::GetNodeInfoResponse>, Error> {
        let signer = self.signer;
        Decision::None.then(move || {
            let node = signer.guard.node();
            let newest_term = node.term.newest;
            let (leader, silent) = signer.leader().of(newest_term);
            let allowance = signer.guard.look(|draft| Allowance::of(draft));
            let worst_day = signer.worst_day();
            Ok(v1::GetNodeInfoResponse {
                node_id: signer.identity.public_key().serialize().to_vec(),
                network: signer.network.to_string(),
                custody: signer.custody.backend().into(),
                tells_outcomes: true,
                reads_creators: true,
                every_operator_may_order: signer.approvers.is_none(),
                old_copies: Some(signer.old_copies()),
                start_height: signer.guard.look(|draft| signer.guard.listening().unheard_since(draft)),
                identity_in_token: signer.custody.identity_in_token(),
                newest_term,
                wallet_descriptor: signer.keys.wallet().descriptor(),
                wallet_change_descriptor: signer.keys.wallet().change_descriptor(),
                signs_taproot: true,
                destination_script: signer.keys.destination_script().into_bytes(),
                shutdown_script: signer.keys.shutdown_script().into_bytes(),
                version: env!("CARGO_PKG_VERSION").into(),
                close_destinations: signer.rules.destination_scripts().map(ScriptBuf::into_bytes).collect(),
                cold_descriptor: signer.rules.cold_descriptor.as_ref().map(ToString::to_string).unwrap_or_default(),
                not_ready_reason: signer.not_ready().unwrap_or_default(),
                leader_batch: leader.as_ref().map(|leader| leader.batch),
                leader: leader.map(|leader| leader.name).unwrap_or_default(),
                leader_silent_ms: silent.as_millis() as u64,
                paused_by: node.pause.as_ref().map(|pause| pause.by.clone()).unwrap_or_default(),
                shared_guard: signer.guard.is_shared(),
                daily_allowance_sat: allowance.daily_sat,
                spent_today_sat: allowance.spent_sat,
                accepted_losses: signer.guard.accepted_losses(),
                revoked: node.revoked.iter().cloned().collect(),
                setup: signer.setup(),
                waiting_orders: signer.guard.look(|draft| quorum::request_ids(draft)),
                loss: worst_day.loss,
                on_top_of_worst_day: worst_day.on_top_of_worst_day().unwrap_or_default(),
                limits: signer.limits(),
                seed_lacks_backup: signer.seed_lacks_backup(),
                reserve_lacks_funds: signer.reserve_lacks_funds(),
            })
        })
    }

    pub fn get_replica_secrets(
        &mut self,
        _: v1::GetReplicaSecretsRequest,
    ) -> Result<Parsed<'a, v1::GetReplicaSecretsResponse>, Error> {
        let secrets = self.signer.keys.replica_secrets();
        Decision::None.then(move || {
            Ok(v1::GetReplicaSecretsResponse {
                inbound_payment_key: secrets.inbound_payment_key.to_vec(),
                peer_storage_key: secrets.peer_storage_key.to_vec(),
                receive_auth_key: secrets.receive_auth_key.to_vec(),
            })
        })
    }

    pub fn announce_term(
        &mut self,
        request: v1::AnnounceTermRequest,
    ) -> Result<Parsed<'a, v1::AnnounceTermResponse>, Error> {
        let (signer, caller, term) = (self.signer, self.caller, request.term);
        self.subject.term = Some(term);
        let announce = move |node: &NodeState| {
            let term = node.term.announce(caller, term)?;
            Ok(NodeState { term: term.unwrap_or_else(|| node.term.clone()), ..node.clone() })
        };
        Decision::node(announce).then(move || {
            // This counts as the first heartbeat. Without it, a replica with an old database could take over in the
            // first second.
            signer.leader().alive(caller, term, 0);
            Ok(v1::AnnounceTermResponse { newest_term: term })
        })
    }

    pub fn keep_term(&mut self, request: v1::KeepTermRequest) -> Result<Parsed<'a, v1::KeepTermResponse>, Error> {
        let (signer, caller) = (self.signer, self.caller);
        self.subject.term = Some(request.term);
        Decision::None.then(move || {
            signer.leader().alive(caller, request.term, request.batch);
            signer.guard.show_mark(&request.mark)?;
            signer.hear_peers(caller, &request)?;
            // A guard that has lost commits records nothing.
            if let Some(reported) = request.progress.filter(|_| signer.guard.impairment().is_none()) {
                signer.guard.decide(|draft| {
                    draft.node().term.admit(caller, request.term)?;
                    progress::record(draft, reported);
                    Ok(())
                })?;
            }
            signer.end_delays();
            let progress = Some(signer.guard.look(|draft| progress::recorded(draft)));
            Ok(v1::KeepTermResponse { mark: signer.guard.mark()?, progress, old_copies: Some(signer.old_copies()) })
        })
    }

    pub fn ecdh(&mut self, request: v1::EcdhRequest) -> Result<Parsed<'a, v1::EcdhResponse>, Error> {
        let signer = self.signer;
        if request.more_points.len() >= ECDHS_AT_ONCE {
            return Err(Error::misuse("more_points", format!("must be fewer than {ECDHS_AT_ONCE}")));
        }
        let more: Vec<_> = request.more_points.iter().map(|point| parse::public_key("more_points", point)).collect();
        let mut point = parse::public_key("point", &request.point)?;
        if let Some(tweak) = &request.tweak {
            // (key * tweak) * point is key * (point * tweak), and a token cannot multiply its key.
            point = point
                .mul_tweak(secp(), &parse::tweak("tweak", tweak)?)
                .map_err(|error| Error::misuse("tweak", error.to_string()))?;
        }
        Decision::None.then(move || {
            let secret =
                |point: PublicKey| signer.identity.ecdh(&point).map(|shared| shared.to_vec()).map_err(from_custody);
            // An invalid point gets an empty secret, so that it does not fail the others.
            let more_secrets = more.into_iter().map(|point| point.map_or(Ok(Vec::new()), secret));
            Ok(v1::EcdhResponse {
                shared_secret: secret(point)?,
                more_secrets: more_secrets.collect::<Result<_, _>>()?,
            })
        })
    }

    pub fn sign_invoice(
        &mut self,
        request: v1::SignInvoiceRequest,
    ) -> Result<Parsed<'a, v1::SignInvoiceResponse>, Error> {
        let signer = self.signer;
        let (invoice, digest, _) = SignedRawBolt11Invoice::from_str(&request.invoice)
            .map_err(|error| Error::misuse("invoice", error.to_string()))?
            .into_parts();
        let hash = invoice.payment_hash().map(|hash| Bytes(hash.0.to_byte_array()));
        let hash = hash.ok_or_else(|| Error::misuse("invoice", "has no payment hash"))?;
        let msat = invoice.amount_pico_btc().unwrap_or(0) / 10;
        signer.guard.make_room_for_invoice(&hash, msat)?;
        let rules = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            check_invoice(&signer.rules, signer.network, &signer.identity.public_key(), &invoice)?;
            check_date(&signer.rules, &invoice, draft.clock_ms())?;
            let until_ms = expires_ms(&invoice).max(draft.now_ms()).saturating_add(HELD_MS);
            Ok(receipts::expect(draft, &hash, msat, until_ms)?)
        };
        Decision::Several(Box::new(rules)).then(move || {
            let (recovery_id, signature) = signer.sign_as_node(&digest)?.serialize_compact();
            Ok(v1::SignInvoiceResponse {
                signature: signature.to_vec(),
                // Its type only has values from 0 to 3.
                recovery_id: recovery_id.to_i32() as u32,
            })
        })
    }

    pub fn sign_message(
        &mut self,
        request: v1::SignMessageRequest,
    ) -> Result<Parsed<'a, v1::SignMessageResponse>, Error> {
        let signer = self.signer;
        let length = request.message.len();
        if length > MAX_MESSAGE_BYTES {
            let why = format!("must be at most {MAX_MESSAGE_BYTES} bytes, is {length}: sign its hash instead");
            return Err(Error::misuse("message", why));
        }
        let mut engine = sha256d::Hash::engine();
        engine.input(MESSAGE_PREFIX);
        engine.input(&request.message);
        let digest = sha256d::Hash::from_engine(engine).to_byte_array();
        let Some(signed) = &request.order else {
            return Ok(Rule::Order.refuse("a message needs an order: make one with `holdfast order sign message`")?);
        };
        self.approve_message(signed, &signer.check_message_order(&request.message, signed)?)?;
        Decision::None.then(move || {
            let (recovery_id, signature) = signer.sign_as_node(&digest)?.serialize_compact();
            // As in Bitcoin's signed messages: 27, the recovery id (0 to 3), and 4 for a compressed key.
            let mut bytes = vec![31 + recovery_id.to_i32() as u8];
            bytes.extend(signature);
            Ok(v1::SignMessageResponse { signature: zbase32(&bytes) })
        })
    }

    pub fn sign_receipts(
        &mut self,
        request: v1::SignReceiptsRequest,
    ) -> Result<Parsed<'a, v1::SignReceiptsResponse>, Error> {
        let signer = self.signer;
        if request.payment_hashes.len() > SIGNED_AT_ONCE {
            return Err(Error::misuse("payment_hashes", format!("must be at most {SIGNED_AT_ONCE}")));
        }
        let hashes = request.payment_hashes.iter().map(|hash| parse::array("payment_hashes", hash));
        let hashes: Vec<[u8; 32]> = hashes.collect::<Result<_, _>>()?;
        Decision::None.then(move || {
            // A decision waits until the records that it has read are durable.
            let arrivals: Vec<_> = signer.guard.decide(|draft| {
                let of = |hash| (receipts::arrival(draft, &hash), receipts::section(&hash).newest(draft));
                Ok(hashes.iter().copied().map(Bytes).map(of).collect())
            })?;
            let mut answer = v1::SignReceiptsResponse::default();
            for (hash, (arrival, archived)) in hashes.iter().zip(arrivals) {
                match signer.check_archive(&Bytes(*hash), arrival, archived)? {
                    Arrival::Ours { msat } => {
                        let (_, signature) =
                            signer.sign_as_node(&digest(signer.network, hash, msat))?.serialize_compact();
                        let (payment_hash, signature) = (hash.to_vec(), signature.to_vec());
                        answer.receipts.push(v1::Receipt { payment_hash, amount_msat: msat, signature });
                    }
                    Arrival::Awaited => answer.awaited_hashes.push(hash.to_vec()),
                    Arrival::Unknown => {}
                }
            }
            Ok(answer)
        })
    }
}

impl SignerCore {
    /// Withholds the receipt of a payment that falls short of an invoice in the archive.
    fn check_archive(&self, hash: &Bytes<32>, arrival: Arrival, newest: Option<Link>) -> Result<Arrival, Error> {
        let (Arrival::Ours { msat }, Some(newest)) = (arrival, newest) else { return Ok(arrival) };
        match self.guard.archived_invoice_msat(hash, newest) {
            Ok(asked_msat) => Ok(if msat < asked_msat { Arrival::Unknown } else { arrival }),
            // Payments in other sections still get theirs.
            Err(error @ StoreError::Damaged(_)) => {
                tracing::error!(%error, ?hash, "cannot sign a receipt");
                Ok(Arrival::Awaited)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Services take a signed message for the owner's consent.
    fn check_message_order(&self, message: &[u8], signed: &v1::SignedOrder) -> Result<Identity, Refusal> {
        let node_id = self.identity.public_key().serialize();
        let (by, order) = verify(self.credentials.as_ref(), self.approvers.as_deref(), &node_id, signed)?;
        if order.message_hash != sha256::Hash::hash(message).to_byte_array() {
            return Rule::Order
                .refuse("the order is not for this message: make one with `holdfast order sign message`");
        }
        if order.expires.saturating_mul(1000) <= self.guard.look(|draft| draft.clock_ms()) {
            return Rule::Order.refuse("the order has expired: sign a new one, and check this machine's clock");
        }
        self.guard.node().admit(&by).or_else(|revoked| Rule::Order.refuse(revoked.why))?;
        Ok(by)
    }

    pub(super) fn sign_as_node(&self, digest: &[u8; 32]) -> Result<RecoverableSignature, Error> {
        let signature = self.identity.sign(digest).map_err(from_custody)?;
        self.metrics.signed(1);
        Ok(signature)
    }
}

/// Human-oriented base 32, without padding.
fn zbase32(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 32] = b"ybndrfg8ejkmcpqxot1uwisza345h769";
    let bit = |i: usize| bytes.get(i / 8).is_some_and(|byte| byte >> (7 - i % 8) & 1 == 1);
    (0..(bytes.len() * 8).div_ceil(5))
        .map(|digit| {
            let value = (0..5).fold(0, |value, i| value << 1 | usize::from(bit(digit * 5 + i)));
            char::from(ALPHABET[value])
        })
        .collect()
}
