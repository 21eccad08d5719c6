//! Compiles the contract with protox, so that no protoc is needed.

use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    const NODE: &str = "holdfast/node/v1/node.proto";
    const FILES: [&str; 3] = ["holdfast/signer/v1/signer.proto", "holdfast/signer/v1/error.proto", NODE];
    // These messages contain secrets. src/redact.rs implements `Debug` for them.
    const SECRET: [&str; 23] = [
        "holdfast.signer.v1.GetReplicaSecretsResponse",
        "holdfast.signer.v1.EcdhRequest",
        "holdfast.signer.v1.EcdhResponse",
        "holdfast.signer.v1.SignInvoiceRequest",
        "holdfast.signer.v1.SignCounterpartyCommitmentRequest",
        "holdfast.signer.v1.ValidateHolderCommitmentRequest",
        "holdfast.signer.v1.ReleaseCommitmentSecretResponse",
        "holdfast.signer.v1.ValidateCounterpartyRevocationRequest",
        "holdfast.signer.v1.SignHolderHtlcRequest",
        "holdfast.signer.v1.SignCounterpartyHtlcRequest",
        "holdfast.signer.v1.SignJusticeRequest",
        "holdfast.node.v1.Invoice",
        "holdfast.node.v1.InvoiceDetails",
        "holdfast.node.v1.CreateInvoiceRequest",
        "holdfast.node.v1.PayInvoiceRequest",
        "holdfast.node.v1.PayOfferRequest",
        "holdfast.node.v1.SendKeysendRequest",
        "holdfast.node.v1.ProbeRequest",
        "holdfast.node.v1.Payment",
        "holdfast.node.v1.SettleInvoiceRequest",
        "holdfast.node.v1.CreateRefundResponse",
        "holdfast.node.v1.ClaimRefundRequest",
        "holdfast.node.v1.DecodeRequest",
    ];
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;

    let mut calls = String::new();
    let signer = descriptors.file.iter().filter(|file| file.package() == "holdfast.signer.v1");
    for method in signer.flat_map(|file| &file.service).flat_map(|service| &service.method) {
        let message = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
        let (request, response) = (message(method.input_type()), message(method.output_type()));
        calls += &format!("{}({request}) -> {response};\n", snake_case(method.name()));
    }
    let macro_of_calls = format!(
        "{CALLS_DOC}#[macro_export]\nmacro_rules! for_each_signer_call {{\n($then:ident) => {{ $then! {{\n{calls}}} }};\n}}\n"
    );
    let out = env::var("OUT_DIR")?;
    fs::write(Path::new(&out).join("signer_calls.rs"), macro_of_calls)?;

    tonic_prost_build::configure().skip_debug(SECRET).compile_fds(descriptors)?;
    tonic_prost_build::configure()
        .skip_debug(["holdfast.front.v1.Session", "holdfast.front.v1.Messages"])
        .codec_path("crate::front::SmallBuffers")
        .compile_fds(protox::compile(["holdfast/front/v1/front.proto"], ["proto"])?)?;
    // For gRPC reflection. The gateway makes its OpenAPI document from the comments.
    let mut compiler = protox::Compiler::new(["proto"])?;
    let node = compiler.include_imports(true).include_source_info(true).open_file(NODE)?.encode_file_descriptor_set();
    fs::write(Path::new(&out).join("node.bin"), node)?;
    Ok(())
}

const CALLS_DOC: &str = "\
/// Passes every call of the signer to a macro, as `method(Request) -> Response;`, so that one rule can implement all of
/// them.
";

/// Turns `SignInvoice` into `sign_invoice`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for c in name.chars() {
        if c.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(c.to_ascii_lowercase());
    }
    snake
}
