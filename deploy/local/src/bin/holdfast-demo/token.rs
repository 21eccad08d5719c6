//! Shows that PKCS#11 does not reveal the node key, even to a program that has the token's PIN.

use std::{env, fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::secp256k1::{PublicKey, constants::UNCOMPRESSED_PUBLIC_KEY_SIZE};
use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    error::{Error, RvError},
    object::{Attribute, AttributeInfo, AttributeType, ObjectClass, ObjectHandle},
    session::{Session, UserType},
    types::AuthPin,
};
use holdfast_local::{Deployment, process::Launch};

use crate::narrator::{detail, say};

const LABEL: &str = "holdfast-identity";

/// Runs [`check`] on each signer's token. Each needs a process of its own, because SoftHSM finds its folder through the
/// environment.
pub fn show(deployment: &Deployment) -> Result<()> {
    say("each signer has its own clone of a SoftHSM token; we log in with the PIN, and ask for the node key");
    for signer in deployment.signers() {
        let token = signer.token();
        let [module, pin_file, configuration] =
            [token.module(), token.pin_file(), token.configuration()].map(|path| path.display().to_string());
        let checker = Launch::new(env::current_exe()?, ["--check-token", &module, &pin_file]);
        let public_key = checker.env("SOFTHSM2_CONF", configuration).run()?;
        let node_id = fs::read_to_string(signer.data().join("node_id"))?;
        ensure!(public_key.trim() == node_id.trim(), "the token holds the key of {public_key}, not of {node_id}");
        let short_id = format!("{node_id:.8}…");
        detail(&format!(
            "{}: the token has the key of {short_id}, and refuses: CKR_ATTRIBUTE_SENSITIVE",
            signer.name()
        ));
    }
    detail("SoftHSM only imitates an HSM: anyone with its folder and its PIN can still copy the key");
    Ok(())
}

/// Prints the public node key. Fails if the token reveals the private key, or lets us lift its protection.
pub fn check(module: &Path, pin_file: &Path) -> Result<()> {
    let library = Pkcs11::new(module)?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))?;
    let slot = library.get_slots_with_initialized_token()?.pop().context("SoftHSM has no token")?;
    let session = library.open_rw_session(slot)?;
    session.login(UserType::User, Some(&AuthPin::from(fs::read_to_string(pin_file)?)))?;

    let private = find(&session, ObjectClass::PRIVATE_KEY)?;
    let value = session.get_attribute_info(private, &[AttributeType::Value])?;
    ensure!(matches!(value[..], [AttributeInfo::Sensitive]), "the token does not protect the node key: {value:?}");
    for weaker in [Attribute::Sensitive(false), Attribute::Extractable(true)] {
        let name = weaker.attribute_type();
        match session.update_attributes(private, &[weaker]) {
            Err(Error::Pkcs11(RvError::AttributeReadOnly | RvError::ActionProhibited, _)) => {}
            answer => bail!("the token must refuse to change {name}, but answers {answer:?}"),
        }
    }

    let public = session.get_attributes(find(&session, ObjectClass::PUBLIC_KEY)?, &[AttributeType::EcPoint])?;
    let [Attribute::EcPoint(der)] = public.as_slice() else { bail!("{LABEL} has no public point") };
    let point = der.last_chunk::<UNCOMPRESSED_PUBLIC_KEY_SIZE>().context("the public point is too short")?;
    println!("{}", PublicKey::from_slice(point)?);
    drop(session);
    Ok(library.finalize()?)
}

fn find(session: &Session, class: ObjectClass) -> Result<ObjectHandle> {
    let mut found = session.find_objects(&[Attribute::Class(class), Attribute::Label(LABEL.into())])?;
    found.pop().with_context(|| format!("the token has no {class} named {LABEL}"))
}
