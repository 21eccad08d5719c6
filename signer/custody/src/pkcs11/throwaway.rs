//! A token in which `qualify` creates keys, under a label that nobody else has.

use cryptoki::{
    object::{Attribute, ObjectClass},
    session::Session,
    slot::TokenInfo,
};
use holdfast_signer_keys::error::CustodyError;

use super::{
    INIT_TIMEOUT, Pkcs11Custody,
    error::CallError,
    login::{Pin, find_token},
    module::Module,
    objects, on_own_thread,
};

/// Logs in, and returns the token's model.
pub fn log_in(config: &Pkcs11Custody) -> Result<String, CustodyError> {
    in_session(config, |_, token| {
        Ok(format!("{} by {}, firmware {}", token.model(), token.manufacturer_id(), token.firmware_version()))
    })
}

/// Destroys the keys with the configured label.
pub fn remove(config: &Pkcs11Custody) -> Result<(), CustodyError> {
    let label = config.label.clone();
    in_session(config, move |session, _| {
        for label in [objects::identity_label(&label), objects::seal_label(&label)] {
            for class in [ObjectClass::PRIVATE_KEY, ObjectClass::SECRET_KEY, ObjectClass::PUBLIC_KEY] {
                let template = [Attribute::Class(class), Attribute::Label(label.clone().into())];
                objects::destroy(session, session.find_objects(&template)?);
            }
        }
        match objects::labels_in_use(session, &label)?.as_slice() {
            [] => Ok(()),
            left => Err(CallError::refused(format!("the PKCS#11 token did not destroy {}", left.join(" and ")))),
        }
    })
}

fn in_session<T: Send + 'static>(
    config: &Pkcs11Custody,
    work: impl FnOnce(&Session, &TokenInfo) -> Result<T, CallError> + Send + 'static,
) -> Result<T, CustodyError> {
    let config = config.clone();
    on_own_thread(INIT_TIMEOUT, move |deadline| {
        let module = Module::of(&config.module);
        let entered = module.enter(deadline)?.exclusive(deadline)?;
        let (slot, token) = find_token(&entered, &config.token)?;
        let session = entered.library.open_rw_session(slot)?;
        Pin::new(config.pin_file).log_in(&entered.library, slot, &session)?;
        work(&session, &token)
    })
}
