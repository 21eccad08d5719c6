//! Changes the token's PIN.

use std::{path::Path, time::Instant};

use cryptoki::types::AuthPin;
use holdfast_signer_keys::{error::CustodyError, memory::on_clean_stack};

use super::{
    Pkcs11Custody,
    error::CallError,
    login::{Pin, find_token},
    module::Module,
};
use crate::private_file;

/// Sets the PIN in the file `new`. If the token has it already, that costs one failed login with the old one.
pub fn change(config: &Pkcs11Custody, new: &Path, deadline: Instant) -> Result<(), CallError> {
    let module = Module::of(&config.module);
    let entered = module.enter(deadline)?.exclusive(deadline)?;
    let (slot, _) = find_token(&entered, &config.token)?;
    let session = entered.library.open_rw_session(slot)?;
    let old = Pin::new(config.pin_file.clone());
    match old.log_in(&entered.library, slot, &session) {
        Err(CallError { error: CustodyError::Wrong(_), .. }) if old.unrefused()?.is_none() => {
            return Pin::new(new.to_owned()).log_in(&entered.library, slot, &session);
        }
        result => result?,
    }
    let old = old.unrefused()?.ok_or_else(|| CallError::refused("the PIN file has changed meanwhile"))?;
    let pin = private_file::read_line(new, "PIN file")?;
    on_clean_stack(|| session.set_pin(&AuthPin::from(old.as_str()), &AuthPin::from(pin.as_str()))).map_err(|error| {
        CallError::refused(format!(
            "the PKCS#11 token does not take the new PIN ({}): choose one that it allows, or set it with the vendor's \
             tool and repeat this command",
            CallError::from(error).what()
        ))
    })?;

    // The caller overwrites the old PIN next. A library may answer from its memory, so ask one that has started afresh.
    let generation = entered.generation;
    drop(session);
    drop(entered);
    module.restart(generation, deadline).and_then(|()| log_in(&module, config, new, deadline)).map_err(|failure| {
        CallError::away(format!(
            "cannot confirm that the PKCS#11 token has stored the new PIN ({}): keep both PINs, and repeat this \
             command",
            failure.what()
        ))
    })
}

fn log_in(module: &Module, config: &Pkcs11Custody, pin_file: &Path, deadline: Instant) -> Result<(), CallError> {
    let entered = module.enter(deadline)?.exclusive(deadline)?;
    let (slot, _) = find_token(&entered, &config.token)?;
    let session = entered.library.open_rw_session(slot)?;
    Pin::new(pin_file.to_owned()).log_in(&entered.library, slot, &session)
}
