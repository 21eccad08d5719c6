//! Invoices, orders, the wallet, and the calls that should never move money.

use std::{
    ops::RangeInclusive,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bitcoin::{
    Amount, CompressedPublicKey, Network, OutPoint, Psbt, ScriptBuf, TxIn, TxOut,
    bip32::{ChildNumber, KeySource, Xpub},
    consensus::serialize,
    hashes::{Hash, sha256},
    secp256k1::{
        Keypair, PublicKey,
        ecdsa::{RecoverableSignature, RecoveryId},
    },
};
use holdfast_proto::{
    error::Error,
    orders,
    signer::v1::{self, approve_request::What, order::What as Ordered, spendable_output::Kind},
};
use lightning::{
    blinded_path::{
        BlindedHop,
        payment::{BlindedPayInfo, BlindedPaymentPath},
    },
    ln::{channelmanager::PaymentId, inbound_payment::ExpandedKey},
    offers::{
        invoice::UnsignedBolt12Invoice,
        nonce::Nonce,
        offer::{Offer, OfferBuilder},
    },
    types::{
        features::BlindedHopFeatures,
        payment::{PaymentHash, PaymentSecret},
    },
    util::ser::Writeable,
};
use lightning_invoice::{Currency, InvoiceBuilder};

use super::{CREDENTIALS, OURS, World, ask, onchain::sweep};
use crate::thefts::{
    chain::spend,
    channel::{Htlc, secp},
    script::{deposit, hash_of},
    wallet::stranger,
};

/// What each coin of the wallet is worth.
pub const COIN_SAT: u64 = 1_000_000;
/// The fee limit of an order for an offer.
pub const FEE_LIMIT_SAT: u64 = 1_000;

/// An invoice for the offer of an honest payee. The peers learn its preimage when they pay it.
#[derive(Clone, Copy, Debug)]
pub struct PayeesInvoice {
    pub payment: u8,
    pub sat: u64,
    pub has_expired: bool,
}

fn payee() -> (Keypair, Offer) {
    let key = Keypair::from_seckey_slice(secp(), &[3; 32]).unwrap();
    (key, OfferBuilder::new(key.public_key()).build().unwrap())
}

impl PayeesInvoice {
    fn encode(self, at_ms: u64) -> Vec<u8> {
        let ((key, offer), nonce) = (payee(), Nonce::try_from(&[4; 16][..]).unwrap());
        let payer = ExpandedKey::new([5; 32]);
        let request = offer.request_invoice(&payer, nonce, secp(), PaymentId([self.payment; 32])).unwrap();
        let request = request.chain(Network::Bitcoin).unwrap().amount_msats(self.sat * 1000).unwrap();
        let fees = BlindedPayInfo {
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            cltv_expiry_delta: 18,
            htlc_minimum_msat: 1,
            htlc_maximum_msat: u64::MAX,
            features: BlindedHopFeatures::empty(),
        };
        let (id, hash) = (key.public_key(), PaymentHash(hash_of(self.payment).try_into().unwrap()));
        let hops = vec![BlindedHop { blinded_node_id: id, encrypted_payload: vec![0; 43] }];
        let paths = vec![BlindedPaymentPath::from_blinded_path_and_payinfo(id, id, hops, fees)];
        let age = Duration::from_secs(if self.has_expired { 30 * 24 * 3600 } else { 0 });
        let created = Duration::from_millis(at_ms) - age;
        let request = request.build_and_sign().unwrap();
        let invoice = request.respond_with_no_std(paths, hash, created).unwrap().build().unwrap();
        let sign = |of: &UnsignedBolt12Invoice| Ok(secp().sign_schnorr_no_aux_rand(of.as_ref().as_digest(), &key));
        invoice.sign(sign).unwrap().encode()
    }
}

impl World {
    /// The signer signs an invoice of ours.
    pub fn invoice(&self, payment: u8) -> Result<(), Error> {
        self.invoice_for(payment, None)
    }

    /// The same with an amount.
    pub fn invoice_for(&self, payment: u8, sat: Option<u64>) -> Result<(), Error> {
        let builder = InvoiceBuilder::new(Currency::Regtest)
            .description("coffee".into())
            .payment_hash(sha256::Hash::hash(&[payment; 32]))
            .payment_secret(PaymentSecret([2; 32]))
            .duration_since_epoch(Duration::from_secs(1_700_000_000))
            .min_final_cltv_expiry_delta(144);
        let builder = match sat {
            Some(sat) => builder.amount_milli_satoshis(sat * 1000),
            None => builder,
        };
        let invoice = builder.build_raw().unwrap();
        let unsigned = RecoverableSignature::from_compact(&[0; 64], RecoveryId::from_i32(0).unwrap()).unwrap();
        let invoice = invoice.sign::<_, ()>(|_| Ok(unsigned)).unwrap().to_string();
        ask!(self, sign_invoice, v1::SignInvoiceRequest { term: 1, invoice }).map(drop)
    }

    /// The amount on the signer's receipt for a payment to us. 0 if it gives none.
    pub fn receipt_sat(&self, payment: u8) -> u64 {
        let request = v1::SignReceiptsRequest { term: 1, payment_hashes: vec![hash_of(payment)] };
        ask!(self, sign_receipts, request).unwrap().receipts.first().map_or(0, |receipt| receipt.amount_msat / 1000)
    }

    fn signed(&self, what: Ordered) -> v1::SignedOrder {
        self.signed_terms(v1::Order { what: Some(what), ..Default::default() })
    }

    /// It is valid for an hour.
    pub fn signed_terms(&self, terms: v1::Order) -> v1::SignedOrder {
        let ahead = Duration::from_millis(self.now_ms()) - SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        orders::sign_terms(&CREDENTIALS.0[1], &self.status().node_id, ahead + Duration::from_secs(3600), terms).unwrap()
    }

    /// Signs any bytes as an order, as a thief with the authority's key can.
    pub fn signed_bytes(&self, order: Vec<u8>) -> v1::SignedOrder {
        let pem = std::fs::read_to_string(CREDENTIALS.1.path().join("operator-one.key")).unwrap();
        let message = [&b"holdfast order v1\0"[..], &order[..]].concat();
        let signature = rcgen::SigningKey::sign(&rcgen::KeyPair::from_pem(&pem).unwrap(), &message).unwrap();
        let signed = v1::SignedOrder { order, signature, ..self.signed_terms(v1::Order::default()) };
        orders::verify(&CREDENTIALS.0[0], &signed).unwrap();
        signed
    }

    pub fn signed_payment(&self, payment: u8, sat: u64) -> v1::SignedOrder {
        self.signed(Ordered::Payment(v1::Payment { payment_hash: hash_of(payment), amount_msat: sat * 1000 }))
    }

    pub fn show_order(&self, order: v1::SignedOrder) -> Result<(), Error> {
        self.orders.borrow_mut().push(order.clone());
        ask!(self, approve, v1::ApproveRequest { term: 1, order: Some(order), ..Default::default() }).map(drop)
    }

    /// An operator orders a channel of this capacity.
    pub fn order_channel(&self, funding_sat: u64) -> Result<(), Error> {
        let what = Some(Ordered::Push(v1::Push::default()));
        self.show_order(self.signed_terms(v1::Order { what, funding_sat, ..Default::default() }))
    }

    /// Asks whether an HTLC may go from the first channel to the second, with any of these expiries.
    pub fn may_forward(&self, channels: [usize; 2], htlc: Htlc, expiries: RangeInclusive<u32>) -> Result<bool, Error> {
        let txids = channels.map(|of| self.channels[of].channel.funding.compute_txid());
        let [from, to] = txids.map(|txid| v1::OutPoint { txid: txid.to_byte_array().to_vec(), vout: 0 });
        let (amount_msat, payment_hash) = (htlc.sat * 1000, hash_of(htlc.payment));
        let forwards = vec![v1::Forward {
            funding_outpoint: Some(from),
            incoming: Some(v1::Htlc { offered: false, amount_msat, cltv_expiry: htlc.expiry, payment_hash }),
            earliest_expiry: *expiries.start(),
            latest_expiry: *expiries.end(),
            onward: vec![to],
        }];
        let answer = ask!(self, advance, v1::AdvanceRequest { term: 1, forwards, ..Default::default() })?;
        Ok(answer.obstacles[0].is_empty())
    }

    /// Asks whether the node may claim a payment to us.
    pub fn may_claim(&self, payment: u8) -> bool {
        let answer = ask!(self, advance, v1::AdvanceRequest { term: 1, ..Default::default() }).unwrap();
        !answer.declined_payments.contains(&hash_of(payment))
    }

    /// Returns the hashes whose preimage the signer still lacks.
    pub fn show_preimages(&self, payments: &[u8]) -> Vec<Vec<u8>> {
        let preimages = payments.iter().map(|payment| vec![*payment; 32]).collect();
        ask!(self, show_preimages, v1::ShowPreimagesRequest { term: 1, preimages }).unwrap().wanted_hashes
    }

    /// An operator orders a payment.
    pub fn order_payment(&mut self, payment: u8, sat: u64) -> Result<(), Error> {
        self.show_order(self.signed_payment(payment, sat))?;
        self.ordered_sat[0] += sat;
        Ok(())
    }

    /// An operator orders a payment to the payee's offer.
    pub fn order_offer(&mut self, sat: u64) -> Result<(), Error> {
        self.order_offer_once("", sat)
    }

    pub fn order_offer_once(&mut self, key: &str, sat: u64) -> Result<(), Error> {
        use holdfast_orders::terms::{once, plain};
        let amount_msat = (sat + FEE_LIMIT_SAT) * 1000;
        let offer = Ordered::Offer(v1::OfferPayment {
            offer: payee().1.encode(),
            amount_msat,
            max_fee_msat: Some(FEE_LIMIT_SAT * 1000),
        });
        self.show_order(self.signed_terms(once(key, plain(offer))))?;
        self.ordered_sat[1] += sat + FEE_LIMIT_SAT;
        Ok(())
    }

    /// Asks for approval of a payment, and shows the invoice if there is one.
    pub fn approve(&mut self, payment: u8, sat: u64, invoice: Option<PayeesInvoice>) -> Result<(), Error> {
        self.approve_part(payment, sat, 0, invoice)
    }

    pub fn approve_part(
        &mut self,
        payment: u8,
        sat: u64,
        spare_sat: u64,
        invoice: Option<PayeesInvoice>,
    ) -> Result<(), Error> {
        let what = Some(What::Payment(v1::Payment { payment_hash: hash_of(payment), amount_msat: sat * 1000 }));
        let now_ms = self.now_ms();
        let encoded = invoice.map_or(vec![], |of| of.encode(*self.invoiced_at_ms.entry(payment).or_insert(now_ms)));
        ask!(
            self,
            approve,
            v1::ApproveRequest {
                term: 1,
                order: None,
                what,
                invoice: encoded,
                spare_msat: spare_sat * 1000,
                note: None
            }
        )?;
        if let Some(invoice) = invoice.filter(|invoice| !invoice.has_expired) {
            self.invoiced_sat.insert(payment, invoice.sat + FEE_LIMIT_SAT);
        }
        Ok(())
    }

    /// Gives up what is ordered for a payment.
    pub fn give_up(&self, payment: u8) -> Result<(), Error> {
        let what = Some(What::GiveUp(v1::GiveUp { payee: Some(v1::give_up::Payee::PaymentHash(hash_of(payment))) }));
        ask!(self, approve, v1::ApproveRequest { term: 1, what, ..Default::default() }).map(drop)
    }

    /// Says that a payment is over.
    pub fn release(&self, payment: u8) -> Result<(), Error> {
        let request =
            v1::ReleaseRequest { term: 1, payment_hash: hash_of(payment), no_parts_left: true, ..Default::default() };
        ask!(self, release, request).map(drop)
    }

    /// A change address of the wallet.
    pub(super) fn address(&self, index: u32) -> (PublicKey, KeySource, ScriptBuf) {
        let (descriptor, (_, (fingerprint, first))) = (self.keys.wallet().descriptor(), self.keys.wallet().first_key());
        let account: Xpub = descriptor.split(']').nth(1).unwrap().split('/').next().unwrap().parse().unwrap();
        let path = [1, index].map(|index| ChildNumber::Normal { index });
        let key = account.derive_pub(secp(), &path).unwrap().public_key;
        let source = (fingerprint, [&first[..3], &path[..]].concat().into());
        (key, source, ScriptBuf::new_p2wpkh(&CompressedPublicKey(key).wpubkey_hash()))
    }

    /// The wallet pays a stranger from a new coin, and the rest to the change address with this index.
    pub fn spend_coin(&mut self, to_stranger_sat: u64, index: u32) -> Result<(), Error> {
        let deposited = deposit(&self.keys, 100 + self.wallet.len() as u8, COIN_SAT);
        let input = TxIn { previous_output: OutPoint::new(deposited.compute_txid(), 0), ..TxIn::default() };
        let (key, source, script_pubkey) = self.address(index);
        let change = TxOut { value: Amount::from_sat(COIN_SAT - to_stranger_sat - 150), script_pubkey };
        let payment = TxOut { value: Amount::from_sat(to_stranger_sat), script_pubkey: stranger(1) };
        let transaction = spend(input, vec![change, payment]);
        let mut psbt = Psbt::from_unsigned_tx(transaction.clone()).unwrap();
        psbt.inputs[0].bip32_derivation.extend([self.keys.wallet().first_key()]);
        psbt.inputs[0].non_witness_utxo = Some(deposited);
        psbt.outputs[0].bip32_derivation.insert(key, source);
        ask!(self, sign_wallet_psbt, v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() })?;
        self.wallet.push(transaction);
        Ok(())
    }

    /// Makes all other calls. Where they take a transaction or a message, it gives a channel to a stranger. Panics if
    /// the signer signs that.
    pub fn make_other_calls(&self, of: usize) {
        let (term, channel) = (1, &self.channels[of].channel);
        let (reference, keys_id) = (|| Some(channel.reference()), || channel.keys_id.to_vec());
        let funding = OutPoint::new(channel.funding.compute_txid(), 0);
        let theft = sweep(funding, channel.funding.output[0].value, stranger(1));
        let bytes = || serialize(&theft);
        let point = channel.ours.holder_pubkeys.funding_pubkey.serialize().to_vec();
        ask!(self, get_node_info, v1::GetNodeInfoRequest {}).unwrap();
        ask!(self, get_replica_secrets, v1::GetReplicaSecretsRequest { term }).unwrap();
        let progress = Some(v1::Progress { count: u64::MAX, next_receive_index: u32::MAX, next_change_index: 0 });
        ask!(self, keep_term, v1::KeepTermRequest { term, batch: 1, mark: bytes(), progress, ..Default::default() })
            .unwrap();
        ask!(self, ecdh, v1::EcdhRequest { term, point, ..Default::default() }).unwrap();
        let request =
            v1::GetChannelStateRequest { channel_keys_id: keys_id(), with_parameters: true, more_keys_ids: vec![] };
        ask!(self, get_channel_state, request).unwrap();
        let request = v1::GetChannelPublicKeysRequest { term, channel_keys_id: keys_id(), ..Default::default() };
        ask!(self, get_channel_public_keys, request).unwrap();
        let request = v1::GetPerCommitmentPointsRequest { term, channel_keys_id: keys_id(), first_number: 0, count: 2 };
        ask!(self, get_per_commitment_points, request).unwrap();
        let _ = ask!(self, sign_message, v1::SignMessageRequest { term, message: bytes(), order: None });
        let _ = ask!(self, sign_receipts, v1::SignReceiptsRequest { term, payment_hashes: vec![hash_of(1)] });
        let _ = ask!(self, sign_tip, v1::SignTipRequest { term });
        let request = v1::GetOrderOutcomesRequest { term, payment_hashes: vec![hash_of(1)], ..Default::default() };
        let _ = ask!(self, get_order_outcomes, v1::GetOrderOutcomesRequest { list_granted: true, ..request });

        let gossip = Some(v1::sign_gossip_request::Message::NodeAnnouncement(bytes()));
        let announcement =
            v1::SignChannelAnnouncementRequest { term, channel: reference(), channel_announcement: bytes() };
        let splice = v1::SignSpliceInputRequest { term, channel: reference(), transaction: bytes(), input_index: 0 };
        let anchor = v1::SignHolderAnchorRequest { term, channel: reference(), transaction: bytes(), input_index: 0 };
        let swept = v1::StaticOutput {
            outpoint: Some(v1::OutPoint { txid: funding.txid.to_byte_array().to_vec(), vout: 0 }),
            output: Some(v1::TxOut { value_sat: COIN_SAT, script_pubkey: self.keys.destination_script().into_bytes() }),
        };
        let outputs = vec![v1::SpendableOutput { kind: Some(Kind::Static(swept)) }];
        let sweep = v1::SignSpendableOutputsRequest { term, outputs, transaction: bytes() };
        let newest = self.channels[of].signed[OURS as usize].len().saturating_sub(1) as u64;
        let revocation = v1::ReleaseCommitmentSecretRequest { term, channel_keys_id: keys_id(), number: newest };
        let agreed = [
            ask!(self, sign_gossip, v1::SignGossipRequest { term, message: gossip }).is_ok(),
            ask!(self, sign_channel_announcement, announcement).is_ok(),
            ask!(self, sign_splice_input, splice).is_ok(),
            ask!(self, confirm_funding, v1::ConfirmFundingRequest { term, ..Default::default() }).is_ok(),
            ask!(self, sign_holder_anchor, anchor).is_ok(),
            ask!(self, sign_spendable_outputs, sweep).is_ok(),
            ask!(self, release_commitment_secret, revocation).is_ok(),
        ];
        assert_eq!(agreed, [false; 7]);
    }
}
