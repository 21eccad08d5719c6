//! Finds the token and logs in. Tries a wrong PIN only once, because tokens lock themselves after a few.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
};

use cryptoki::{
    context::Pkcs11,
    error::{Error, RvError},
    session::{Session, SessionState, UserType},
    slot::{Slot, TokenInfo},
    types::AuthPin,
};
use holdfast_signer_harden::stop::{self, Delay};
use holdfast_signer_keys::memory::on_clean_stack;
use parking_lot::Mutex;

use super::{
    TokenUri,
    error::{CallError, name},
    module::Entered,
};
use crate::private_file::{self, SecretText};

/// Finds the one slot whose token has this address.
pub fn find_token(entered: &Entered<'_>, uri: &TokenUri) -> Result<(Slot, TokenInfo), CallError> {
    let library = &entered.library;
    // Skip a slot that does not describe its token: it may belong to another program.
    let told = |slot| library.get_token_info(slot).ok().map(|info| (slot, info));
    let mut tokens: Vec<_> = library.get_slots_with_token()?.into_iter().filter_map(told).collect();
    tokens.retain(|(_, info)| uri.matches(info));
    match (tokens.pop(), tokens.len()) {
        (Some(token), 0) => Ok(token),
        (Some(_), others) => {
            Err(CallError::refused(format!("{} PKCS#11 tokens have the address {uri}: add serial= to it", others + 1)))
        }
        (None, _) if library.get_library_info().is_ok_and(|info| info.manufacturer_id() == "SoftHSM") => {
            Err(CallError::away(match entered.denied_file() {
                Some(denied) => format!("cannot open the PKCS#11 token {uri}; {denied}"),
                None => format!(
                    "no PKCS#11 token has the address {uri}; check SOFTHSM2_CONF. If a kill or a power cut has damaged \
                     the token, restore its folder from your copy"
                ),
            }))
        }
        (None, _) => Err(CallError::away(format!("no PKCS#11 token has the address {uri}"))),
    }
}

/// Keeps the process from ending during a write to the token. A login is one, even with a wrong PIN.
pub fn begin_write() -> Result<Delay, CallError> {
    stop::delay().map_err(|e| CallError::away(format!("cannot handle signals: {e}")))
}

pub struct Pin {
    file: PathBuf,
    /// The PINs that the token has refused since it last accepted one. No session tries them again.
    refused: Mutex<Vec<SecretText>>,
    /// This needs no lock, which a login that hangs would hold.
    is_refused: AtomicBool,
}

impl Pin {
    pub fn new(file: PathBuf) -> Self {
        Self { file, refused: Mutex::default(), is_refused: AtomicBool::new(false) }
    }

    /// Whether the token has refused the last PIN that was tried.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// The PIN in the file, unless the token has refused it.
    pub fn unrefused(&self) -> Result<Option<SecretText>, CallError> {
        let refused = self.refused.lock();
        let mut readings = private_file::readings(&self.file, "PIN file")?.into_iter();
        Ok(readings.find(|pin| refused.iter().all(|refused| refused.as_str() != pin.as_str())))
    }

    /// Logs in unless the process is logged in. One login counts for all sessions of a process.
    pub fn log_in(&self, library: &Pkcs11, slot: Slot, session: &Session) -> Result<(), CallError> {
        // Held throughout, so that two sessions never try the same wrong PIN.
        let mut refused = self.refused.lock();
        let token = library.get_token_info(slot)?;
        let state = session.get_session_info()?.session_state();
        if !token.login_required() || matches!(state, SessionState::RoUser | SessionState::RwUser) {
            return Ok(());
        }
        must_have_tries(&token)?;
        let (label, file) = (token.label(), self.file.display());
        let mut why = format!(": it was refused before and is not tried again until {file} changes");
        for (index, pin) in private_file::readings(&self.file, "PIN file")?.into_iter().enumerate() {
            if refused.iter().any(|refused| refused.as_str() == pin.as_str()) {
                continue;
            }
            let is_marked = index > 0;
            if is_marked {
                must_have_tries(&library.get_token_info(slot)?)?;
            }
            let _writing = begin_write()?;
            // The library gets a copy, which is overwritten after the call, as is what the library leaves on the stack.
            match on_clean_stack(|| session.login(UserType::User, Some(&AuthPin::from(pin.as_str())))) {
                Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => {
                    self.is_refused.store(false, Ordering::Relaxed);
                    if is_marked {
                        tracing::warn!(
                            "the PIN of PKCS#11 token {label} includes the byte order mark of {file}, so each start \
                             costs one failed login: set a PIN without it"
                        );
                    } else {
                        refused.clear();
                    }
                    return Ok(());
                }
                Err(Error::Pkcs11(code, _)) if is_refusal(&code) => {
                    refused.push(pin);
                    self.is_refused.store(true, Ordering::Relaxed);
                    why = format!(" ({}); it is not tried again", name(&code));
                }
                Err(e) => return Err(e.into()),
            }
        }
        Err(CallError::refused(format!("wrong PIN for PKCS#11 token {label}{why}")))
    }
}

fn must_have_tries(token: &TokenInfo) -> Result<(), CallError> {
    let label = token.label();
    if token.user_pin_locked() {
        return Err(CallError::refused(format!("the PIN of PKCS#11 token {label} is locked")));
    }
    if token.user_pin_final_try() {
        let why = "one more wrong PIN locks it; log in with another program first, which resets the count";
        return Err(CallError::refused(format!("not logging in to PKCS#11 token {label}: {why}")));
    }
    Ok(())
}

fn is_refusal(code: &RvError) -> bool {
    matches!(
        code,
        RvError::PinIncorrect
            | RvError::PinInvalid
            | RvError::PinLenRange
            | RvError::PinExpired
            | RvError::PinLocked
            | RvError::UserPinNotInitialized
    )
}
