//! Compiles our part of LND's contract with protox, so that no protoc is needed.

use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    const PACKAGES: [&str; 6] = ["lnrpc", "chainrpc", "invoicesrpc", "routerrpc", "verrpc", "walletrpc"];
    println!("cargo:rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.open_files(PACKAGES.map(|package| format!("{package}.proto")))?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("lnd.bin"), compiler.encode_file_descriptor_set())?;
    // The first payee's order covers the fee. A repeat must put the same one first, or it would need a new approval.
    let messages = tonic_prost_build::configure().build_client(false).build_server(false).btree_map("AddrToAmount");
    Ok(messages.compile_fds(compiler.file_descriptor_set())?)
}
