//! P7 and P8: tests tokens that fail, hang or disappear, and that the signer uses them again without an operator.

use std::{
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::Secp256k1;
use cryptoki::types::AuthPin;
use holdfast_signer::custody::{Custody, CustodyError};

use super::{
    softhsm::{PIN, Token, in_its_own_process, write_private},
    suite::{assert_unavailable, assert_wrong, key, wait_for},
};

/// While the token directory is gone, calls fail as unavailable and in no other way. Once it is back, the token is used
/// again.
#[test]
fn an_outage_under_load_is_a_pause() {
    in_its_own_process(|hsm| {
        let token = hsm.token("one");
        let subject = token.subject();
        let custody = subject.init().unwrap();
        let node_id = custody.identity().public_key();
        under_load(&*custody, |answers| {
            for _ in 0..5 {
                answers();
                (subject.lose)();
                // SoftHSM only notices when it needs something that it has not cached.
                assert_unavailable(subject.open(&node_id), "a lost token");
                (subject.restore)();
            }
        });
    });
}

/// The same for a token that reports its removal.
#[test]
fn a_token_pulled_out_under_load_is_a_pause() {
    in_its_own_process(|hsm| {
        let token = hsm.wrapped_token("one");
        let custody = token.subject().init().unwrap();
        let outages = under_load(&*custody, |answers| {
            for _ in 0..5 {
                answers();
                hsm.tell("removed", "");
                wait_for("the outage to show", || custody.self_test().is_err());
                hsm.untell("removed");
            }
        });
        assert!(outages > 0, "nobody noticed");
    });
}

/// Runs `story` while callers sign and derive. Every answer must be right or unavailable, and afterwards all calls must
/// succeed. Returns the number of calls that were unavailable.
fn under_load(custody: &dyn Custody, story: impl FnOnce(&dyn Fn())) -> u64 {
    let seed = custody.unseal().unwrap();
    let (stop, answers, outages) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    thread::scope(|scope| {
        for caller in 0..4 {
            let (stop, answers, outages, identity) = (&stop, &answers, &outages, custody.identity());
            scope.spawn(move || {
                let point = key(caller).public_key(&Secp256k1::new());
                let right = identity.ecdh(&point).unwrap();
                while !stop.load(Ordering::Relaxed) {
                    match identity.ecdh(&point).and_then(|x| identity.sign(&x).map(|_| x)) {
                        Ok(x) => {
                            assert_eq!(*x, *right);
                            answers.fetch_add(1, Ordering::Relaxed)
                        }
                        Err(CustodyError::Unavailable(_)) => outages.fetch_add(1, Ordering::Relaxed),
                        Err(wrong) => panic!("an outage was taken for a refusal: {wrong}"),
                    };
                }
            });
        }
        let answered = || {
            let before = answers.load(Ordering::Relaxed);
            wait_for("answers", || answers.load(Ordering::Relaxed) > before + 50);
        };
        story(&answered);
        answered();
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(*custody.unseal().unwrap(), *seed);
    outages.into_inner()
}

#[test]
fn a_running_backend_survives_logout_and_the_loss_of_its_token() {
    in_its_own_process(|hsm| {
        let token = hsm.token("one");
        let subject = token.subject();
        let custody = subject.init().unwrap();
        for _ in 0..3 {
            token.session().logout().unwrap();
            custody.self_test().unwrap();
        }
        for _ in 0..3 {
            (subject.lose)();
            // Logged out, it has to find its keys again, and cannot.
            log_out_of_a_lost_token(&token);
            assert_unavailable(custody.self_test(), "a lost token");
            assert_unavailable(custody.unseal(), "a lost token");
            (subject.restore)();
            recovers(&*custody);
        }
    });
}

/// Every error of a failing token is an outage, except for the few codes that mean that it lacks a capability.
#[test]
fn failures_are_unavailable_and_incapacity_is_wrong() {
    in_its_own_process(|hsm| {
        let token = hsm.wrapped_token("one");
        let custody = token.subject().init().unwrap();
        // General error, function failed, device error, device memory, device removed, key handle invalid, operation
        // active, session closed, session handle invalid, token not present, user not logged in, a vendor's own.
        for code in ["5", "6", "30", "31", "32", "60", "90", "b0", "b3", "e0", "101", "80000001"] {
            hsm.tell("fail", code);
            assert_unavailable(custody.self_test(), code);
            hsm.untell("fail");
            recovers(&*custody);
        }
        // Key function not permitted, mechanism invalid, mechanism parameter invalid, function not supported.
        for code in ["68", "70", "71", "54"] {
            hsm.tell("fail", code);
            assert_wrong(custody.self_test(), code);
            hsm.untell("fail");
            custody.self_test().unwrap();
        }
    });
}

/// If a call hangs, its caller waits until the deadline, and the others are not affected.
#[test]
fn a_hanging_token_is_unavailable() {
    in_its_own_process(|hsm| {
        let mut token = hsm.wrapped_token("one");
        token.config.timeout = Duration::from_secs(2);
        let custody = token.subject().init().unwrap();
        let identity = custody.identity();
        let point = key(0).public_key(&Secp256k1::new());

        hsm.tell("hang", "");
        let started = Instant::now();
        let late = assert_unavailable(identity.sign(&[1; 32]), "a hanging signature");
        assert!(late.contains("no answer within 2000 ms"), "{late}");
        assert!(started.elapsed() < Duration::from_secs(30), "the caller waited for the token");
        // One of three sessions hangs. The others work, even when they have to log in again.
        identity.ecdh(&point).unwrap();
        token.session().logout().unwrap();
        identity.ecdh(&point).unwrap();
        // Now all of them.
        for _ in 0..2 {
            assert_unavailable(identity.sign(&[1; 32]), "a hanging signature");
        }
        wait_for("a new session", || identity.ecdh(&point).is_ok());
        hsm.untell("hang");
        recovers(&*custody);
    });
}

/// A network HSM was cut off. The calls of that time never return, but later ones would.
#[test]
fn p7_new_sessions_replace_those_that_are_stuck() {
    in_its_own_process(|hsm| {
        let mut token = hsm.wrapped_token("one");
        token.config.timeout = Duration::from_secs(1);
        token.config.sessions = 2;
        // The signer locks the tokens' folder only for a library with this in its name.
        let module = token.config.module.with_file_name("softhsm-wrapper.so");
        fs::rename(&token.config.module, &module).unwrap();
        token.config.module = module;
        let custody = token.subject().init().unwrap();
        hsm.tell("stuck", "");
        for _ in 0..4 {
            assert_unavailable(custody.identity().sign(&[1; 32]), "a stuck signature");
        }
        assert!(!custody.needs_new_process());
        hsm.untell("stuck");
        recovers(&*custody);
        let folder = fs::File::open(hsm.tokens()).unwrap();
        let began = Instant::now();
        while folder.try_lock().is_err() {
            assert!(began.elapsed() < Duration::from_secs(10), "a stuck call keeps other processes from the token");
            thread::sleep(Duration::from_millis(20));
        }
    });
}

#[test]
fn one_failed_decryption_is_not_taken_for_a_changed_file() {
    in_its_own_process(|hsm| {
        let custody = hsm.wrapped_token("one").subject().init().unwrap();
        hsm.tell("fail-decrypt", "");
        custody.unseal().unwrap();
        assert!(!hsm.signal("fail-decrypt").exists());
    });
}

/// Tokens lock themselves after a few wrong PINs.
#[test]
fn a_wrong_pin_is_tried_once() {
    in_its_own_process(|hsm| {
        let token = hsm.wrapped_token("one");
        let subject = token.subject();
        let custody = subject.init().unwrap();
        let node_id = custody.identity().public_key();
        let logins = || hsm.told("logins").len();

        write_private(&token.config.pin_file, "000000");
        // Existing sessions stay logged in. Only the next login needs the PIN.
        custody.self_test().unwrap();
        token.session().logout().unwrap();
        let before = logins();
        let first = assert_wrong(custody.self_test(), "a wrong PIN");
        assert!(first.contains("wrong PIN for PKCS#11 token one (PinIncorrect)"), "{first}");
        for _ in 0..5 {
            let again = assert_wrong(custody.self_test(), "a wrong PIN");
            assert!(again.contains("not tried again until"), "{again}");
        }
        assert_eq!(logins(), before + 1);
        assert!(custody.has_refused_pin());
        write_private(&token.config.pin_file, PIN);
        custody.self_test().unwrap();
        assert!(!custody.has_refused_pin());

        drop(custody);
        write_private(&token.config.pin_file, "000000");
        let before = logins();
        let opened = subject.open(&node_id);
        assert!(assert_wrong(opened, "a wrong PIN").contains("wrong PIN for PKCS#11 token one"));
        assert_eq!(logins(), before + 1);
    });
}

/// Earlier releases took the mark as part of the PIN, so a token may have been set up with it.
#[test]
fn a_pin_file_with_a_byte_order_mark_opens_the_token_and_no_pin_is_tried_twice() {
    in_its_own_process(|hsm| {
        let (token, marked) = (hsm.wrapped_token("one"), format!("\u{feff}{PIN}"));
        let logins = || hsm.told("logins").len();
        write_private(&token.config.pin_file, &format!("{marked}\r\n"));
        let custody = token.subject().init().unwrap();
        let session = token.session();
        session.logout().unwrap();
        let before = logins();
        custody.self_test().unwrap();
        assert_eq!(logins(), before + 1);

        session.set_pin(&AuthPin::from(PIN), &AuthPin::from(marked.as_str())).unwrap();
        for tries in [2, 1] {
            session.logout().unwrap();
            let before = logins();
            custody.self_test().unwrap();
            assert_eq!(logins(), before + tries);
        }

        session.logout().unwrap();
        let before = logins();
        for wrong in ["\u{feff}000000", "000000", "111111", "\u{feff}000000\n"] {
            write_private(&token.config.pin_file, wrong);
            assert!(assert_wrong(custody.self_test(), "a wrong PIN").contains("wrong PIN"));
        }
        assert_eq!(logins(), before + 3);
    });
}

/// The signer does not log in to a token that has one attempt left, or none, because the file may still contain a PIN
/// that the token refused at an earlier start.
#[test]
fn the_last_try_is_left_to_the_operator() {
    in_its_own_process(|hsm| {
        let token = hsm.wrapped_token("one");
        let subject = token.subject();
        let node_id = subject.init().unwrap().identity().public_key();
        let before = hsm.told("logins");
        for (flags, message) in
            [("20000", "one more wrong PIN locks it"), ("40000", "the PIN of PKCS#11 token one is locked")]
        {
            hsm.tell("token-flags", flags);
            assert!(assert_wrong(subject.open(&node_id), message).contains(message));
        }
        assert_eq!(hsm.told("logins"), before, "it was asked");
        hsm.untell("token-flags");
        subject.open(&node_id).unwrap();
    });
}

/// The PIN changes while the signer runs. The signer continues, and reads the new PIN when it has to log in again.
#[test]
fn a_changed_pin_is_taken_from_the_file() {
    in_its_own_process(|hsm| {
        let token = hsm.token("one");
        let custody = token.subject().init().unwrap();
        let (old, new) = (AuthPin::from(PIN), AuthPin::from("new-pin-7"));
        let session = token.session();
        session.set_pin(&old, &new).unwrap();
        custody.self_test().unwrap();
        session.logout().unwrap();
        assert!(assert_wrong(custody.self_test(), "the old PIN").contains("wrong PIN"));
        write_private(&token.config.pin_file, "new-pin-7");
        custody.self_test().unwrap();
        custody.unseal().unwrap();
        // A missing file is an outage, not a refusal.
        fs::rename(&token.config.pin_file, token.config.pin_file.with_extension("old")).unwrap();
        session.logout().unwrap();
        assert_unavailable(custody.self_test(), "no PIN file");
        write_private(&token.config.pin_file, "new-pin-7");
        recovers(&*custody);
    });
}

/// Logs this process out of a lost token, so that SoftHSM forgets the keys that it has cached.
fn log_out_of_a_lost_token(token: &Token) {
    let library = cryptoki::context::Pkcs11::new(super::softhsm::MODULE).unwrap();
    for slot in library.get_slots_with_token().unwrap_or_default() {
        let ours = library.get_token_info(slot).is_ok_and(|info| info.label() == token.label);
        if let (true, Ok(session)) = (ours, library.open_ro_session(slot)) {
            // It may not be logged in, or be closed by a restart of the library meanwhile.
            let _ = session.logout();
        }
    }
}

fn recovers(custody: &dyn Custody) {
    wait_for("the token to be used again", || custody.self_test().is_ok() && custody.unseal().is_ok());
}

/// The stuck call keeps the library from restarting.
#[test]
fn p10_beside_a_stuck_call_a_failing_library_needs_a_new_process_once_the_token_is_there() {
    in_its_own_process(|hsm| {
        let mut token = hsm.wrapped_token("one");
        token.config.timeout = Duration::from_secs(2);
        let custody = token.subject().init().unwrap();
        hsm.tell("stuck", "");
        assert_unavailable(custody.identity().sign(&[1; 32]), "a stuck signature");
        hsm.untell("stuck");
        recovers(&*custody);

        hsm.tell("removed", "");
        for _ in 0..3 {
            assert_unavailable(custody.self_test(), "a removed token");
            assert!(!custody.needs_new_process(), "a new process could not start");
        }
        hsm.tell("fail", "b3");
        hsm.untell("removed");
        wait_for("the wish for a new process", || custody.self_test().is_err() && custody.needs_new_process());
        wait_for("the seed", || custody.unseal().is_ok());
        assert!(custody.needs_new_process(), "a token that only decrypts counts as mended");
    });
}
