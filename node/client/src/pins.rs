//! Checks a replica's answers against the node's public keys. A hijacked one could hand out its own invoices and addresses.

use std::{
    any::Any,
    collections::HashMap,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

use bitcoin::{
    BlockHash, Network,
    bip32::ChildNumber,
    hashes::{Hash, sha256},
    secp256k1::{Message, PublicKey, Secp256k1, VerifyOnly, ecdsa::Signature},
};
use holdfast_input::{
    config::{self, Config},
    value::pasted,
};
use holdfast_orders::Bill;
use holdfast_proto::{
    node::{Word, signed, v1},
    proofs, receipts,
};
use lightning_invoice::{Bolt11Invoice, Bolt11InvoiceDescriptionRef};
use miniscript::{Descriptor, DescriptorPublicKey};
use parking_lot::Mutex;
use serde::Deserialize;

/// When this many invoices have passed, all are forgotten. That bounds their memory to 3 MB.
const REMEMBERED: usize = 20_000;

/// What `holdfast-signer pins` has printed.
#[derive(Debug)]
pub struct Pins {
    node_id: PublicKey,
    network: Network,
    descriptors: Vec<Descriptor<DescriptorPublicKey>>,
    secp: Secp256k1<VerifyOnly>,
    /// The invoices that have passed, by the hash of their text. Each lookup, list and event would verify them again.
    passed: Mutex<HashMap<sha256::Hash, OwnInvoice>>,
}

/// What an invoice of the pinned node says.
#[derive(Clone, Copy, Debug)]
struct OwnInvoice {
    payment_hash: sha256::Hash,
    amount_msat: Option<u64>,
}

impl Pins {
    pub fn load(path: &Path) -> Result<Self, String> {
        fn parse<T: FromStr>(path: &Path, key: &str, text: &str) -> Result<T, String> {
            text.parse().map_err(|_| format!("{}: `{key}` is not valid", path.display()))
        }
        let read = || {
            let file: File = config::load_with(path, &[]).map_err(|error| error.to_string())?;
            let descriptors = file.descriptors.iter().map(|text| parse(path, "descriptors", text));
            let mut descriptors = descriptors.collect::<Result<Vec<_>, String>>()?;
            let taproot: Vec<_> = descriptors.iter().filter_map(with_taproot).collect();
            descriptors.extend(taproot);
            Ok(Self {
                node_id: parse(path, "node_id", &file.node_id)?,
                network: parse(path, "network", &file.network)?,
                descriptors,
                secp: Secp256k1::verification_only(),
                passed: Mutex::default(),
            })
        };
        read().map_err(|why: String| format!("pins: {why}: `holdfast-signer pins` prints this file"))
    }

    pub fn node_id(&self) -> PublicKey {
        self.node_id
    }

    pub fn network(&self) -> Network {
        self.network
    }

    /// Checks any answer of the API. Those pass that name nothing to pay to.
    pub fn check(&self, answer: &dyn Any) -> Result<(), Mismatch> {
        fn on<T: 'static>(answer: &dyn Any, check: impl Fn(&T) -> Result<(), Mismatch>) -> Result<(), Mismatch> {
            answer.downcast_ref().map_or(Ok(()), check)
        }
        on(answer, |info| self.info(info))?;
        on(answer, |descriptors| self.wallet(descriptors))?;
        on(answer, |address| self.address(address, false))?;
        on(answer, |invoice| self.invoice(invoice))?;
        on(answer, |payment| self.payment(payment))?;
        on(answer, offer)?;
        on(answer, |list: &v1::ListAddressesResponse| {
            list.addresses.iter().try_for_each(|it| self.address(it, it.change))
        })?;
        on(answer, |list: &v1::ListInvoicesResponse| list.invoices.iter().try_for_each(|it| self.invoice(it)))?;
        on(answer, |list: &v1::ListPaymentsResponse| list.payments.iter().try_for_each(|it| self.payment(it)))?;
        on(answer, |list: &v1::ListOffersResponse| list.offers.iter().try_for_each(offer))
    }

    /// A replica can have any invoice signed, so a new one must also say what you asked for. Includes [`Self::check`].
    pub fn check_new_invoice(&self, asked: &v1::CreateInvoiceRequest, made: &v1::Invoice) -> Result<(), Mismatch> {
        let invoice = self.bolt11(&made.invoice, &made.payment_hash)?;
        let is = |given: &str, hash: &sha256::Hash| pasted(given).eq_ignore_ascii_case(&hash.to_string());
        let is_described = match invoice.description() {
            Bolt11InvoiceDescriptionRef::Direct(text) => {
                asked.description_hash.is_empty() && text.as_inner().0 == asked.description
            }
            Bolt11InvoiceDescriptionRef::Hash(hash) => is(&asked.description_hash, &hash.0),
        };
        let has_hash = match hex::decode(pasted(&asked.preimage)) {
            Ok(preimage) if !preimage.is_empty() => sha256::Hash::hash(&preimage) == *invoice.payment_hash(),
            _ => asked.payment_hash.is_empty() || is(&asked.payment_hash, invoice.payment_hash()),
        };
        let has_amount =
            invoice.amount_milli_satoshis().map(signed) == asked.amount_msat && made.amount_msat == asked.amount_msat;
        let has_expiry = asked.expiry.is_none_or(|expiry| signed(invoice.expiry_time().as_secs()) == expiry.seconds);
        Mismatch::unless(
            is_described && has_hash && has_amount && has_expiry,
            "an invoice that differs from the request",
        )
    }

    /// No pin can tell whom an offer pays, because the replica holds its key. Only a receipt shows that.
    pub fn check_new_offer(&self, asked: &v1::CreateOfferRequest, made: &v1::Offer) -> Result<(), Mismatch> {
        offer(made)?;
        Mismatch::unless(made.amount_msat == asked.amount_msat, "an offer that differs from the request")
    }

    pub fn check_receipt(&self, receipt: &v1::Receipt) -> Result<(), Mismatch> {
        let verify = || {
            let hash = <[u8; 32]>::try_from(hex::decode(&receipt.payment_hash).ok()?).ok()?;
            let digest = receipts::digest(self.network, &hash, receipt.amount_msat.try_into().ok()?);
            self.verify(digest, &hex::decode(&receipt.signature).ok()?)
        };
        Mismatch::unless(verify().is_some(), "a receipt that the pinned node has not signed")
    }

    /// Returns the height and the hash of a tip, if the signers have signed it.
    pub fn check_tip(&self, tip: &v1::SignedTip) -> Result<(u32, BlockHash), Mismatch> {
        let verify = || {
            let height = u32::try_from(tip.block_height).ok()?;
            let hash: BlockHash = tip.block_hash.parse().ok()?;
            self.verify(proofs::tip_digest(self.network, height, hash), &tip.signature).map(|()| (height, hash))
        };
        verify().ok_or(Mismatch("a tip that the pinned node has not signed"))
    }

    /// Checks that an address has this index in the receive branch, or else in the change branch.
    pub fn check_address(&self, address: &str, index: i32, is_change: bool) -> Result<(), Mismatch> {
        self.address(&v1::WalletAddress { address: address.to_owned(), index, ..Default::default() }, is_change)
    }

    fn verify(&self, digest: [u8; 32], signature: &[u8]) -> Option<()> {
        let signature = Signature::from_compact(signature).ok()?;
        self.secp.verify_ecdsa(&Message::from_digest(digest), &signature, &self.node_id).ok()
    }

    fn info(&self, info: &v1::GetInfoResponse) -> Result<(), Mismatch> {
        // A standby knows no id until a signer has answered it.
        let is_ours = info.node_id == self.node_id.to_string() || info.node_id.is_empty() && !info.leading;
        Mismatch::unless(is_ours && info.network().word() == self.network.to_string(), "another node id or network")
    }

    fn wallet(&self, wallet: &v1::GetDescriptorsResponse) -> Result<(), Mismatch> {
        let is_pinned = |(text, is_change): (&String, bool)| {
            text.is_empty()
                || text
                    .parse::<Descriptor<DescriptorPublicKey>>()
                    .is_ok_and(|given| self.branch(is_change).any(|it| *it == given))
        };
        Mismatch::unless(
            [(&wallet.receive, false), (&wallet.receive_taproot, false), (&wallet.change, true)]
                .into_iter()
                .all(is_pinned),
            "a descriptor that is not pinned",
        )
    }

    /// A replica can pay change addresses with your own coins, so none must pass for a receive address.
    fn branch(&self, is_change: bool) -> impl Iterator<Item = &Descriptor<DescriptorPublicKey>> {
        self.descriptors.iter().filter(move |pinned| key_on(pinned, 1).is_some() == is_change)
    }

    fn address(&self, given: &v1::WalletAddress, is_change: bool) -> Result<(), Mismatch> {
        let derive = |descriptor: &Descriptor<DescriptorPublicKey>| {
            let derived = descriptor.derived_descriptor(&self.secp, given.index.try_into().ok()?).ok()?;
            derived.address(self.network).ok()
        };
        let is_ours = self.branch(is_change).filter_map(derive).any(|ours| ours.to_string() == given.address);
        Mismatch::unless(is_ours, "an address outside the pinned wallet")
    }

    fn invoice(&self, given: &v1::Invoice) -> Result<(), Mismatch> {
        // A restored database may lack the text.
        if given.invoice.is_empty() {
            return Ok(());
        }
        let amount_msat = self.checked_amount_msat(&given.invoice, &given.payment_hash)?;
        Mismatch::unless(amount_msat.map(signed) == given.amount_msat, "an invoice for another amount")
    }

    fn payment(&self, given: &v1::Payment) -> Result<(), Mismatch> {
        let has_bolt11 = !given.invoice.bytes().all(|digit| digit.is_ascii_hexdigit());
        if has_bolt11 && given.direction() != v1::PaymentDirection::Outbound {
            self.checked_amount_msat(&given.invoice, &given.payment_hash)?;
        }
        Ok(())
    }

    /// Checks like [`Self::bolt11`], but does not parse a text again that has passed with this hash.
    fn checked_amount_msat(&self, text: &str, payment_hash: &str) -> Result<Option<u64>, Mismatch> {
        let known = self.passed.lock().get(&sha256::Hash::hash(text.as_bytes())).copied();
        match known {
            Some(own) if own.payment_hash.to_string() == payment_hash => Ok(own.amount_msat),
            _ => Ok(self.bolt11(text, payment_hash)?.amount_milli_satoshis()),
        }
    }

    fn bolt11(&self, text: &str, payment_hash: &str) -> Result<Bolt11Invoice, Mismatch> {
        let invoice: Bolt11Invoice = text.parse().map_err(|_| Mismatch("an invoice that is not valid"))?;
        Mismatch::unless(invoice.get_payee_pub_key() == self.node_id, "an invoice of another node")?;
        // Such a date can be the end of the amount that the signer saw, in an invoice with the same signature.
        let is_dated = u32::try_from(invoice.duration_since_epoch().as_secs()).is_ok();
        Mismatch::unless(is_dated, "an invoice that is dated 2106 or later")?;
        // The node adds none, and a payer's wallet may prefer it.
        Mismatch::unless(invoice.fallbacks().is_empty(), "an invoice with an on-chain address")?;
        Mismatch::unless(invoice.payment_hash().to_string() == payment_hash, "an invoice with another hash")?;
        let own = OwnInvoice { payment_hash: *invoice.payment_hash(), amount_msat: invoice.amount_milli_satoshis() };
        let mut passed = self.passed.lock();
        if passed.len() >= REMEMBERED {
            passed.clear();
        }
        passed.insert(sha256::Hash::hash(text.as_bytes()), own);
        Ok(invoice)
    }
}

/// The taproot addresses of the receive keys. The wallet does not watch those of the change keys.
fn with_taproot(pinned: &Descriptor<DescriptorPublicKey>) -> Option<Descriptor<DescriptorPublicKey>> {
    Descriptor::new_tr(key_on(pinned, 0)?.clone(), None).ok()
}

/// The descriptor's key, if it is that of this branch.
fn key_on(pinned: &Descriptor<DescriptorPublicKey>, index: u32) -> Option<&DescriptorPublicKey> {
    let Descriptor::Wpkh(only) = pinned else { return None };
    let path: Vec<ChildNumber> = only.as_inner().full_derivation_path()?.into();
    (path.last() == Some(&ChildNumber::Normal { index })).then_some(only.as_inner())
}

fn offer(given: &v1::Offer) -> Result<(), Mismatch> {
    let bill = Bill::parse(&given.offer).filter(|_| given.offer.starts_with("lno1"));
    Mismatch::unless(
        bill.is_some_and(|bill| bill.amount_msat.map(signed) == given.amount_msat),
        "an offer for another amount",
    )
}

/// An answer that an honest replica of the pinned node never gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch(&'static str);

impl Mismatch {
    /// `sent` completes "the replica has sent".
    pub const fn new(sent: &'static str) -> Self {
        Self(sent)
    }

    /// Fails with [`Self::new`] unless the answer `is_right`.
    pub fn unless(is_right: bool, sent: &'static str) -> Result<(), Self> {
        if is_right { Ok(()) } else { Err(Self(sent)) }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the replica has sent {}: if `pins` is this node's file, run `holdfast signer pause`", self.0)
    }
}

impl std::error::Error for Mismatch {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    node_id: String,
    network: String,
    descriptors: Vec<String>,
}

impl Config for File {
    const PREFIX: &str = "HOLDFAST_PINS";
    const DEFAULT_FILE: &str = "/etc/holdfast/pins.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        vec![]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bitcoin::{
        bip32::{Xpriv, Xpub},
        secp256k1::SecretKey,
    };
    use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};

    use super::*;

    fn pinned(node_id: PublicKey, descriptors: Vec<Descriptor<DescriptorPublicKey>>) -> Pins {
        let secp = Secp256k1::verification_only();
        Pins { node_id, network: Network::Regtest, descriptors, secp, passed: Mutex::default() }
    }

    #[test]
    fn an_invoice_that_has_passed_vouches_for_no_other_text_hash_or_amount() {
        let secp = Secp256k1::new();
        let [ours, theirs] = [1, 2].map(|byte| SecretKey::from_slice(&[byte; 32]).unwrap());
        let hash = sha256::Hash::hash(b"tea");
        let signed_by = |key: &SecretKey| {
            let builder = InvoiceBuilder::new(Currency::Regtest)
                .description("tea".into())
                .amount_milli_satoshis(1000)
                .payment_hash(hash)
                .payment_secret(PaymentSecret([3; 32]))
                .duration_since_epoch(Duration::from_secs(1_800_000_000))
                .min_final_cltv_expiry_delta(42);
            let invoice = builder.build_signed(|digest| secp.sign_ecdsa_recoverable(digest, key)).unwrap().to_string();
            v1::Invoice { invoice, payment_hash: hash.to_string(), amount_msat: Some(1000), ..Default::default() }
        };
        let pins = pinned(ours.public_key(&secp), vec![]);
        let answers = [
            signed_by(&ours),
            signed_by(&theirs),
            v1::Invoice { payment_hash: "00".repeat(32), ..signed_by(&ours) },
            v1::Invoice { amount_msat: Some(2000), ..signed_by(&ours) },
        ];
        for _ in 0..2 {
            assert_eq!(answers.each_ref().map(|answer| pins.check(answer).is_ok()), [true, false, false, false]);
        }
        assert_eq!(pins.passed.lock().len(), 1);
    }

    #[test]
    fn change_does_not_pass_for_a_receive_address() {
        let (network, secp) = (Network::Regtest, Secp256k1::new());
        let account = Xpub::from_priv(&secp, &Xpriv::new_master(network, &[7; 32]).unwrap());
        let descriptors = (0..2).map(|branch| format!("wpkh({account}/{branch}/*)").parse().unwrap()).collect();
        let pins = pinned(account.public_key, descriptors);
        for (descriptor, is_change) in pins.descriptors.iter().zip([false, true]) {
            let wallet = v1::GetDescriptorsResponse { receive: descriptor.to_string(), ..Default::default() };
            assert_eq!(pins.check(&wallet).is_err(), is_change);
            let address = descriptor.derived_descriptor(&secp, 0).unwrap().address(network).unwrap();
            for change in [false, true] {
                let new = v1::WalletAddress { address: address.to_string(), change, ..Default::default() };
                assert_eq!(pins.check(&new).is_err(), is_change);
                let list = v1::ListAddressesResponse { addresses: vec![new], ..Default::default() };
                assert_eq!(pins.check(&list).is_ok(), change == is_change);
            }
        }
    }
}
