//! Compiles the contract with protox, so that no protoc is needed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["holdfast/sealed/v1/sealed.proto"], ["proto"])?;
    Ok(tonic_prost_build::configure().skip_debug(["holdfast.sealed.v1.GiveShareRequest"]).compile_fds(files)?)
}
