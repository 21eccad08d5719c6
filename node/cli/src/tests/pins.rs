//! With pins, the command prints nothing that would pay somebody else.

use bitcoin::{
    Address, Network, PubkeyHash,
    bip32::{ChildNumber, Xpriv, Xpub},
    hashes::{Hash, sha256},
    secp256k1::Secp256k1,
};
use lightning_invoice::{Currency, Fallback, InvoiceBuilder, PaymentSecret};

use super::*;

pub const OURS: u8 = 1;
pub const THIEFS: u8 = 2;

pub fn secret(owner: u8) -> Xpriv {
    Xpriv::new_master(Network::Regtest, &[owner; 32]).unwrap()
}

fn public(owner: u8) -> Xpub {
    Xpub::from_priv(&Secp256k1::new(), &secret(owner))
}

pub fn pins() -> String {
    format!(
        "node_id = '{}'\nnetwork = 'regtest'\ndescriptors = ['wpkh({}/*)']\n",
        public(OURS).public_key,
        public(OURS)
    )
}

fn invoice(owner: u8, sat: u32, fallback: Option<Fallback>) -> v1::Invoice {
    dated_invoice(owner, sat, fallback, 1_700_000_000)
}

fn dated_invoice(owner: u8, sat: u32, fallback: Option<Fallback>, secs: u64) -> v1::Invoice {
    let (hash, msat) = (sha256::Hash::hash(&[7; 32]), sat * 1000);
    let builder = InvoiceBuilder::new(Currency::Regtest)
        .description("tea".into())
        .payment_hash(hash)
        .payment_secret(PaymentSecret([2; 32]))
        .duration_since_epoch(Duration::from_secs(secs))
        .min_final_cltv_expiry_delta(42)
        .amount_milli_satoshis(msat.into());
    let builder = fallback.into_iter().fold(builder, |builder, fallback| builder.fallback(fallback));
    let signed =
        builder.build_signed(|digest| Secp256k1::new().sign_ecdsa_recoverable(digest, &secret(owner).private_key));
    let (invoice, payment_hash) = (signed.unwrap().to_string(), hash.to_string());
    v1::Invoice { invoice, payment_hash, amount_msat: Some(msat.into()), ..Default::default() }
}

pub async fn exit(pins: &str, line: &str, fake: Fake) -> Exit {
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(fake).await;
    let config = trust.settings(&[&endpoint]);
    fs::write(&config, fs::read_to_string(&config).unwrap() + "\npins = 'pins.toml'").unwrap();
    fs::write(trust.file("pins.toml"), pins).unwrap();
    let words: Vec<&str> = ["--config", &config].into_iter().chain(line.split(' ')).collect();
    holdfast(&words).await.map_or_else(|failure| failure.exit, |output| output.exit)
}

#[tokio::test]
async fn only_the_pinned_nodes_invoices_addresses_and_keys_are_printed() {
    for (owner, expected) in [(OURS, Exit::Ok), (THIEFS, Exit::NoPermission)] {
        let key = public(owner).ckd_pub(&Secp256k1::new(), ChildNumber::Normal { index: 5 }).unwrap().to_pub();
        let address = Address::p2wpkh(&key, Network::Regtest).to_string();
        let (address, made) = (v1::WalletAddress { address, index: 5, ..Default::default() }, invoice(owner, 5, None));
        let (node_id, network) = (public(owner).public_key.to_string(), v1::Network::Regtest.into());
        let receive = format!("wpkh({}/*)", public(owner));
        let fake = Fake::leading()
            .answers("get_info", &v1::GetInfoResponse { node_id, network, ..Default::default() })
            .answers("get_descriptors", &v1::GetDescriptorsResponse { receive, ..Default::default() })
            .answers("new_address", &address)
            .answers("list_addresses", &v1::ListAddressesResponse { addresses: vec![address], ..Default::default() })
            .answers("create_invoice", &made)
            .answers("list_invoices", &v1::ListInvoicesResponse { invoices: vec![made], ..Default::default() });
        for line in [
            "order sign fee 5",
            "wallet descriptors",
            "address",
            "wallet addresses",
            "invoice create 5sat tea",
            "invoice list",
        ] {
            assert_eq!(exit(&pins(), line, fake.clone()).await, expected, "{line}");
        }
    }
}

#[tokio::test]
async fn a_taproot_address_must_have_a_pinned_receive_key() {
    let pins = pins().replace("/*)'", &format!("/0/*)', 'wpkh({}/1/*)'", public(OURS)));
    for (owner, branch, expected) in
        [(OURS, 0, Exit::Ok), (OURS, 1, Exit::NoPermission), (THIEFS, 0, Exit::NoPermission)]
    {
        let (secp, path) = (Secp256k1::new(), [branch, 5].map(|index| ChildNumber::Normal { index }));
        let key = public(owner).derive_pub(&secp, &path).unwrap().to_x_only_pub();
        let address = Address::p2tr(&secp, key, None, Network::Regtest).to_string();
        let receive_taproot = format!("tr({}/{branch}/*)", public(owner));
        let fake = Fake::leading()
            .answers("get_descriptors", &v1::GetDescriptorsResponse { receive_taproot, ..Default::default() })
            .answers("new_address", &v1::WalletAddress { address, index: 5, taproot: true, ..Default::default() });
        for line in ["wallet descriptors", "address --taproot"] {
            assert_eq!(exit(&pins, line, fake.clone()).await, expected, "{line}");
        }
    }
}

#[tokio::test]
async fn a_new_invoice_or_offer_must_be_the_requested_one() {
    let other = "ab".repeat(32);
    for (flags, fallback) in [
        ("6sat tea".to_owned(), None),
        ("5sat coffee".to_owned(), None),
        ("5sat tea --expiry 2h".to_owned(), None),
        (format!("5sat tea --hash {other}"), None),
        (format!("5sat tea --preimage {other}"), None),
        ("5sat tea".to_owned(), Some(Fallback::PubKeyHash(PubkeyHash::all_zeros()))),
    ] {
        let fake = Fake::leading().answers("create_invoice", &invoice(OURS, 5, fallback));
        assert_eq!(exit(&pins(), &format!("invoice create {flags}"), fake).await, Exit::NoPermission, "{flags}");
    }
    let offer = "lno1pgx9getnwss8vetrw3hhyuckyypwa3eyt44h6txtxquqh7lz5djge4afgfjn7k4rgrkuag0jsd5xvxg".to_owned();
    let fake = Fake::leading().answers("create_offer", &v1::Offer { offer, ..Default::default() });
    assert_eq!(exit(&pins(), "offer create any", fake.clone()).await, Exit::Ok);
    assert_eq!(exit(&pins(), "offer create 5sat", fake).await, Exit::NoPermission);
}

#[tokio::test]
async fn the_date_of_an_invoice_must_not_begin_like_an_amount() {
    let fake = Fake::leading().answers("create_invoice", &dated_invoice(OURS, 5, None, u64::from(b'0') << 27));
    assert_eq!(exit(&pins(), "invoice create 5sat tea", fake).await, Exit::NoPermission);
}

#[tokio::test]
async fn damaged_pins_stop_the_command_and_those_that_windows_has_saved_work() {
    for damaged in [String::new(), pins().replace("wpkh", "wkph"), pins().replace("'0", "'9"), pins() + "nodeid = 1"] {
        assert_eq!(exit(&damaged, "balance", Fake::leading()).await, Exit::Config, "{damaged}");
    }
    let saved = format!("\u{feff}{}", pins().replace('\n', "\r\n"));
    assert_eq!(exit(&saved, "balance", Fake::leading()).await, Exit::Ok);
}
