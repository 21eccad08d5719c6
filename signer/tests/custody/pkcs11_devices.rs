//! Runs the conformance suite over the profile of each device that has a page, with the configuration that we ship for it.

use std::{fs, path::Path};

use holdfast_signer::{
    config::{CustodyConfig, Pkcs11Custody, SignerConfig},
    custody::{self, IdentityPlace},
};

use super::{
    softhsm::{SoftHsm, Token, in_its_own_process},
    suite::{NETWORK, assert_wrong, check, conforms},
};

fn device(hsm: &SoftHsm, name: &str) -> Token {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut token = hsm.wrapped_token("one");
    fs::copy(folder.join(format!("tests/custody/devices/{name}.txt")), hsm.signal("profile")).unwrap();
    // The suite makes a thousand calls. The payments in `softhsm-tests` wait as long as the device would.
    hsm.tell("slow-sign", "1");
    hsm.tell("slow-derive", "1");
    let shipped = SignerConfig::load(&folder.join(format!("../deploy/pkcs11/{name}/signer.toml"))).unwrap();
    let CustodyConfig::Pkcs11(shipped) = shipped.custody else { panic!("{name} has another backend") };
    token.config = Pkcs11Custody { module: token.config.module, pin_file: token.config.pin_file, ..shipped };
    token
}

#[test]
fn a_yubihsm_conforms() {
    in_its_own_process(|hsm| {
        let token = device(hsm, "yubihsm2");
        hsm.tell("hides", "162");
        let why = assert_wrong(token.subject().init(), "keys that cannot be checked");
        assert!(!why.contains("are left") && token.session().find_objects(&[]).unwrap().is_empty(), "{why}");
        hsm.untell("hides");
        conforms(&token.subject(), 50);
    });
}

#[test]
fn a_nitrokey_conforms() {
    in_its_own_process(|hsm| {
        conforms(&device(hsm, "nitrokey-hsm").subject(), 50);
    });
}

#[test]
fn a_cloudhsm_conforms_with_a_sealed_identity() {
    in_its_own_process(|hsm| {
        let subject = device(hsm, "cloudhsm").subject();
        assert!(assert_wrong(subject.init(), "a node key in the token").contains("init --identity sealed"));
        let made = custody::init_with_identity(&subject.config, NETWORK, &subject.data_dir, IdentityPlace::Sealed);
        check(&subject, made.unwrap(), 50);
    });
}

/// Luna and ProtectServer do these in FIPS mode.
#[test]
fn a_token_may_choose_the_nonce() {
    in_its_own_process(|hsm| {
        let tokens = ["zeros", "none", "ignored"].map(|convention| hsm.token(convention));
        let wrapper = hsm.wrapper();
        for (mut token, bytes) in tokens.into_iter().zip([12, 16, 12]) {
            token.config.module.clone_from(&wrapper);
            hsm.tell("nonce", &token.label);
            let subject = token.subject();
            check(&subject, subject.init().unwrap(), 1);
            let sealed: toml::Table = fs::read_to_string(subject.sealed.unwrap()).unwrap().parse().unwrap();
            let length = |field: &str| sealed[field].as_str().unwrap().len() / 2;
            assert_eq!((length("nonce"), length("ciphertext")), (bytes, 48), "{}", token.label);
        }
    });
}

#[test]
fn a_nonce_that_comes_back_as_zeros_is_refused() {
    in_its_own_process(|hsm| {
        let token = hsm.wrapped_token("one");
        hsm.tell("nonce", "lost");
        let why = assert_wrong(token.subject().init(), "a nonce of zeros");
        assert!(why.contains("does not return its own"), "{why}");
        assert!(token.session().find_objects(&[]).unwrap().is_empty() && !token.data_dir.join("seed.sealed").exists());
    });
}
