//! Gets quotes from the TPM, with tpm2-tools.

use std::{
    fs,
    path::{Path, PathBuf},
};

use holdfast_proto::error::Error;
use holdfast_sealed::{
    quote::{PCRS, qualifying_data},
    v1,
};
use tokio::{process::Command, sync::Mutex};

use crate::{machine::internal, programs::output_of};

/// The key derives from the endorsement seed and these, so it is the same for the TPM's whole life.
const KEY: &str = "ecc256:ecdsa-sha256:null";
const ATTRIBUTES: &str = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|sign|noda";

pub struct Tpm {
    /// For the tools' files, which one quote uses at a time.
    folder: Mutex<PathBuf>,
    key: Vec<u8>,
}

impl Tpm {
    pub async fn open(folder: &Path) -> Result<Self, Error> {
        let key = ["--hierarchy", "endorsement", "--key-algorithm", KEY, "--attributes", ATTRIBUTES];
        let files = ["--key-context", "key.context", "--format", "der", "--output", "key.der"];
        tool(folder, "createprimary", &[key, files].concat()).await?;
        Ok(Self { key: fs::read(folder.join("key.der")).map_err(internal)?, folder: Mutex::new(folder.to_owned()) })
    }

    pub async fn quote(&self, nonce: &[u8; 32], state: Vec<u8>) -> Result<v1::Attestation, Error> {
        let (folder, data) = (self.folder.lock().await, hex::encode(qualifying_data(nonce, &state)));
        let asked = ["--key-context", "key.context", "--pcr-list", PCRS, "--qualification", &data];
        let files = ["--message", "quote", "--signature", "signature", "--format", "plain"];
        tool(&folder, "quote", &[asked, files].concat()).await?;
        tool(&folder, "pcrread", &[PCRS, "--output", "pcrs"]).await?;
        let read = |name| fs::read(folder.join(name)).map_err(internal);
        Ok(v1::Attestation {
            state,
            key: self.key.clone(),
            quote: read("quote")?,
            signature: read("signature")?,
            pcrs: read("pcrs")?,
        })
    }
}

async fn tool(folder: &Path, name: &str, arguments: &[&str]) -> Result<(), Error> {
    let result = output_of(Command::new(format!("tpm2_{name}")).args(arguments).current_dir(folder), &[]).await;
    // A TPM without the kernel's resource manager has room for only three keys.
    let _ = output_of(Command::new("tpm2_flushcontext").arg("--transient-object"), &[]).await;
    result.map(drop)
}
