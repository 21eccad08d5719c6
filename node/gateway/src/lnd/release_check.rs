//! Compares our `.proto` files with those of a release of LND: `make lnd-fields LND_SOURCE=folder`.
//!
//! [`fields`](super::fields) makes sure that we obey, refuse or document each field of our own files. So a field needs a
//! decision exactly if LND's request has it and ours does not. Answers may lack fields, and are not compared.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use prost_reflect::{FieldDescriptor, Kind};

use super::{
    fields::{fields, is_obeyed},
    methods,
};

/// The names of the fields or values of each message and enum, by their numbers.
type Definitions = BTreeMap<String, BTreeMap<i64, String>>;

/// `import-lnd` reads these from LND, and stops at a value that it does not know.
const IMPORTED: [&str; 3] = ["lnrpc.Invoice.InvoiceState", "lnrpc.InvoiceHTLCState", "lnrpc.Payment.PaymentStatus"];

#[test]
#[ignore = "needs LND's source: run `make lnd-fields`"]
fn lnd_has_no_field_that_we_neither_obey_nor_refuse() {
    let source = env::var_os("LND_SOURCE").expect("set LND_SOURCE to a folder with LND's source");
    let mut lnds = Definitions::new();
    read_folder(&Path::new(&source).join("lnrpc"), &mut lnds);
    assert!(lnds.contains_key("lnrpc.Invoice"), "{} lacks LND's .proto files", source.display());
    let news = news(&lnds);
    assert!(news.is_empty(), "add these to node/gateway/proto, and then obey or refuse each: {news:#?}");
}

#[test]
fn a_new_field_or_state_is_listed_unless_it_is_in_an_answer_or_a_refused_field() {
    let mut lnds = Definitions::new();
    read_folder(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/proto")), &mut lnds);
    assert_eq!(news(&lnds), BTreeSet::new());
    let next_release = r#"
        syntax = "proto3";
        package lnrpc;
        service Lightning { rpc GetInfo (GetInfoRequest) returns (GetInfoResponse) {} }
        message GetInfoRequest { /* a } b; */ bool brief = 1; // bool old = 2;
            reserved 3; }
        message GetInfoResponse { bool is_new = 90; }
        message Hop { oneof toll { uint64 toll_msat = 90 [jstype = JS_STRING]; } }
        message BlindedPathConfig { bool is_long = 90; }
        message Invoice { enum InvoiceState { DISPUTED = 90; } map<string, bytes> note = 1; }"#;
    read(next_release, &mut lnds);
    let expected = [
        "lnrpc.GetInfoRequest.brief = 1",
        "lnrpc.Hop.toll_msat = 90",
        "lnrpc.Invoice.InvoiceState.DISPUTED = 90",
        "lnrpc.Invoice.note = 1",
    ];
    assert_eq!(Vec::from_iter(news(&lnds)), expected);
}

/// Lists what LND defines and we do not, in the messages and enums that our handlers read.
fn news(lnds: &Definitions) -> BTreeSet<String> {
    let mut kinds = Vec::new();
    for method in methods() {
        let (call, request) = (method.descriptor.name(), method.descriptor.input());
        let obeyed = fields(call, &request).into_iter().filter(|field| is_obeyed(call, field));
        kinds.extend(obeyed.map(|field| field.kind()));
        kinds.push(Kind::Message(request));
    }
    kinds.extend(IMPORTED.map(|name| Kind::Enum(super::CONTRACT.get_enum_by_name(name).unwrap())));

    let mut news = BTreeSet::new();
    for kind in &kinds {
        let entry = |field: FieldDescriptor| (i64::from(field.number()), field.name().to_owned());
        let (name, ours): (&str, BTreeSet<(i64, String)>) = match kind {
            Kind::Message(message) => (message.full_name(), message.fields().map(entry).collect()),
            Kind::Enum(it) => {
                (it.full_name(), it.values().map(|value| (value.number().into(), value.name().to_owned())).collect())
            }
            _ => continue,
        };
        let lacking = lnds
            .get(name)
            .into_iter()
            .flatten()
            .filter(|(number, theirs)| !ours.contains(&(**number, (*theirs).clone())));
        news.extend(lacking.map(|(number, theirs)| format!("{name}.{theirs} = {number}")));
    }
    news
}

fn read_folder(folder: &Path, into: &mut Definitions) {
    for entry in fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display())) {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_folder(&path, into);
        } else if path.extension().is_some_and(|ending| ending == "proto") {
            read(&fs::read_to_string(&path).unwrap(), into);
        }
    }
}

/// Reads only names and numbers. As a dependency of the tests, protox would change the features of prost-reflect, and so
/// build most of the workspace a second time.
fn read(file: &str, into: &mut Definitions) {
    // The package, and each open block. Only messages and enums add a name.
    let mut scopes: Vec<Option<String>> = Vec::new();
    for statement in without_comments(file).split_inclusive(['{', '}', ';']) {
        let before_options = statement.split('[').next().unwrap_or_default().replace(['=', ';', '{'], " ");
        let words: Vec<_> = before_options.split_whitespace().collect();
        match (&words[..], statement.chars().next_back()) {
            (["package", name], Some(';')) | (["message" | "enum", name], Some('{')) => {
                scopes.push(Some((*name).to_owned()));
            }
            (_, Some('{')) => scopes.push(None),
            (_, Some('}')) => _ = scopes.pop(),
            ([.., name, number], Some(';')) if statement.contains('=') => {
                if let Ok(number) = number.parse() {
                    let scope: Vec<_> = scopes.iter().flatten().cloned().collect();
                    into.entry(scope.join(".")).or_default().insert(number, (*name).to_owned());
                }
            }
            _ => {}
        }
    }
}

fn without_comments(mut file: &str) -> String {
    let mut code = String::new();
    while let Some((before, after)) = file.split_once('/') {
        code += before;
        let end = match after.chars().next() {
            Some('/') => "\n",
            Some('*') => "*/",
            _ => "",
        };
        file = after.split_once(end).map_or("", |(_, rest)| rest);
    }
    code + file
}
