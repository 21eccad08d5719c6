//! Compiles the contract with protox, so that no protoc is needed.

use std::{env, error::Error, fs, path::Path};

use protox::{
    prost::Message,
    prost_reflect::{MethodDescriptor, Value},
};

fn main() -> Result<(), Box<dyn Error>> {
    const NODE: &str = "holdfast/node/v1/node.proto";
    const FILES: [&str; 3] = ["holdfast/signer/v1/signer.proto", "holdfast/signer/v1/error.proto", NODE];
    const CODEC: &str = "crate::buffers::SmallBuffers";
    // These messages contain secrets. src/redact.rs implements `Debug` for them.
    const SECRET: &[&str] = &[
        "holdfast.signer.v1.GetReplicaSecretsResponse",
        "holdfast.signer.v1.PeerProof",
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
        "holdfast.signer.v1.ShowPreimagesRequest",
        "holdfast.signer.v1.ReleaseRequest",
        "holdfast.signer.v1.OrderOutcome",
        "holdfast.signer.v1.PaymentNote",
        "holdfast.node.v1.Invoice",
        "holdfast.node.v1.InvoiceDetails",
        "holdfast.node.v1.CreateInvoiceRequest",
        "holdfast.node.v1.PayInvoiceRequest",
        "holdfast.node.v1.PayOfferRequest",
        "holdfast.node.v1.SendKeysendRequest",
        "holdfast.node.v1.ProbeRequest",
        "holdfast.node.v1.SendToRouteRequest",
        "holdfast.node.v1.FindRouteRequest",
        "holdfast.node.v1.Payment",
        "holdfast.node.v1.SettleInvoiceRequest",
        "holdfast.node.v1.DecideLostPaymentRequest",
        "holdfast.node.v1.RevealPreimageResponse",
        "holdfast.node.v1.CreateRefundResponse",
        "holdfast.node.v1.ClaimRefundRequest",
        "holdfast.node.v1.DecodeRequest",
        "holdfast.node.v1.ResolveResponse",
        "holdfast.node.v1.ImportedRecord",
    ];
    println!("cargo:rerun-if-changed=proto");
    let out = env::var("OUT_DIR")?;
    let out = Path::new(&out);
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).include_source_info(true).open_files(FILES)?;
    let calls = |name| {
        let service = compiler.descriptor_pool().get_service_by_name(name);
        service.map(|service| service.methods().collect::<Vec<_>>()).ok_or("a service is missing")
    };
    let node = calls("holdfast.node.v1.Node")?;
    fs::write(out.join("calls.rs"), macros(&calls("holdfast.signer.v1.Signer")?, &node))?;
    fs::write(out.join("roles.rs"), format!("&[{}]", node.iter().map(role).collect::<Result<String, _>>()?))?;
    fs::write(out.join("routes.rs"), format!("&[{}]", node.iter().filter_map(route).collect::<String>()))?;

    // Only this script reads the options, so no program needs to parse the large file that they extend.
    const OPTIONS: &str = "google/protobuf/descriptor.proto";
    let mut descriptors = compiler.file_descriptor_set();
    descriptors.file.retain(|file| file.name() != OPTIONS);
    for file in &mut descriptors.file {
        file.dependency.retain(|name| name != OPTIONS);
        file.extension.clear();
    }
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    // The quarantine knows a request by the hash of its encoding, so equal requests must encode alike.
    config.btree_map(["custom_records"]);
    config.enum_attribute(".holdfast.node.v1.SubmitRequest.call", "#[allow(clippy::large_enum_variant)]");
    tonic_prost_build::configure()
        .skip_debug(SECRET.iter().copied())
        .codec_path(CODEC)
        .compile_fds_with_config(descriptors.clone(), config)?;
    tonic_prost_build::configure()
        .skip_debug(["holdfast.front.v1.Session", "holdfast.front.v1.Messages"])
        .codec_path(CODEC)
        .compile_fds(protox::compile(["holdfast/front/v1/front.proto"], ["proto"])?)?;
    // For gRPC reflection. The gateway makes its OpenAPI document from the comments.
    descriptors.file.retain(|file| file.package() != "holdfast.signer.v1");
    fs::write(out.join("node.bin"), descriptors.encode_to_vec())?;
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(out.join("node-bare.bin"), descriptors.encode_to_vec())?;
    Ok(())
}

fn role(call: &MethodDescriptor) -> Result<String, String> {
    let (name, role) = (call.name(), option(call, "role"));
    match role.as_ref().and_then(Value::as_str) {
        Some(role @ ("read" | "invoice" | "spend" | "admin")) => {
            Ok(format!("({name:?}, OperatorRole::{}{}),\n", role[..1].to_uppercase(), &role[1..]))
        }
        _ => Err(format!("node.proto: {name} needs the option (role): read, invoice, spend or admin")),
    }
}

fn route(call: &MethodDescriptor) -> Option<String> {
    Some(format!("({:?}, {:?}),\n", call.name(), option(call, "rest")?.as_str()?))
}

fn option(call: &MethodDescriptor, name: &str) -> Option<Value> {
    call.options().extensions().find(|(option, _)| option.name() == name).map(|(_, value)| value.clone())
}

/// Each macro passes a list of calls to another macro, so that one rule can implement all of them.
fn macros(signer: &[MethodDescriptor], node: &[MethodDescriptor]) -> String {
    let line = |call: &MethodDescriptor, name: &str| {
        format!("{}{name}({}) -> {};\n", snake_case(call.name()), call.input().name(), call.output().name())
    };
    let named = |call: &MethodDescriptor| line(call, &format!(" {:?} ", call.name()));
    let unary = || node.iter().filter(|call| !call.is_server_streaming());
    let define = |name: &str, what: &str, calls: String| {
        let rule = format!("($then:ident) => {{ $then! {{\n{calls}}} }};");
        format!("/// Passes to a macro {what}.\n#[macro_export]\nmacro_rules! for_each_{name}_call {{ {rule} }}\n")
    };
    let signer = signer.iter().map(|call| line(call, "")).collect();
    let (node, leader) = (unary().map(named).collect(), unary().filter(|call| is_passed_on(call)).map(named).collect());
    define("signer", "every call of the signer, as `method(Request) -> Response;`", signer)
        + &define("node", "every unary call of the node, as `method \"Name\" (Request) -> Response;`", node)
        + &define("leader", "those calls of [`for_each_node_call`] that the leader's node gets unchanged", leader)
}

/// A replica's API has its own handler for other calls: it cuts lists into pages, ends terms, and queues searches.
fn is_passed_on(call: &MethodDescriptor) -> bool {
    option(call, "any_replica") != Some(Value::Bool(true))
        && call.input().get_field_by_name("page_token").is_none()
        && !["Handover", "FindRoute", "PlanRoute"].contains(&call.name())
}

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
