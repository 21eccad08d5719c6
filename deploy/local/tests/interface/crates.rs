//! The public items of the crates that other programs use, read from their sources.
//!
//! Types are compared as they are spelled. The code that is generated from the `.proto` files is seen, but no item that a
//! macro generates.
//!
//! Generated types may grow, because the crates' documentation tells programs how to allow for that.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use quote::ToTokens;
use syn::{
    Attribute, Fields, FnArg, Ident, ImplItem, Item, ItemImpl, ItemTrait, LitStr, Signature, TraitItem, TraitItemType,
    Type, UseTree, Visibility, parse_quote,
};

/// Every feature, and every item under each path by which a program can name it. `out_dir` has the generated code.
pub fn listing(folder: &Path, out_dir: &Path) -> Vec<String> {
    let manifest: toml::Table = fs::read_to_string(folder.join("Cargo.toml")).unwrap().parse().unwrap();
    let name = manifest["package"]["name"].as_str().unwrap().replace('-', "_");
    let features = manifest.get("features").and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::keys);
    let features = features.filter(|feature| !feature.starts_with('_'));
    let mut found: Vec<_> = features.map(|feature| format!("crate {name}: feature {feature}")).collect();
    found.extend(Crate::read(&folder.join("src"), out_dir, items_in(&folder.join("src/lib.rs"))).facts(&[], &name));
    found
}

/// The `OUT_DIR` of `holdfast-proto` in a folder such as `target/debug`. Other features and older builds have left more of
/// them, but the newest was generated after the last change to the `.proto` files.
pub fn out_dir(profile: &Path) -> PathBuf {
    let builds =
        fs::read_dir(profile.join("build/holdfast-proto")).unwrap().map(|build| build.unwrap().path().join("out"));
    let written = |out: PathBuf| Some((out.join("holdfast.signer.v1.rs").metadata().ok()?.modified().ok()?, out));
    builds.filter_map(written).max().expect("holdfast-proto is built").1
}

#[derive(Default)]
struct Crate {
    /// The items of each module, by its path from the crate's root.
    modules: BTreeMap<Vec<String>, Vec<Item>>,
    /// The modules that include generated code.
    generated: BTreeSet<Vec<String>>,
}

impl Crate {
    fn read(folder: &Path, out_dir: &Path, root: Vec<Item>) -> Self {
        let mut all = Self::default();
        all.add(Vec::new(), folder, out_dir, root);
        all
    }

    fn add(&mut self, module: Vec<String>, folder: &Path, out_dir: &Path, mut items: Vec<Item>) {
        if let Some(package) = items.iter().find_map(included_package) {
            items.extend(items_in(&out_dir.join(format!("{package}.rs"))));
            self.generated.insert(module.clone());
        }
        for item in &items {
            let Item::Mod(inner) = item else { continue };
            if attribute(&inner.attrs, "cfg").any(|condition| condition == "test") {
                continue;
            }
            let folder = folder.join(inner.ident.to_string());
            let items = inner.content.as_ref().map_or_else(|| items_in(&file_of(&folder)), |(_, items)| items.clone());
            self.add(joined(&module, &inner.ident), &folder, out_dir, items);
        }
        self.modules.insert(module, items);
    }

    fn is_generated(&self, module: &[String]) -> bool {
        self.generated.iter().any(|root| module.starts_with(root))
    }

    /// The facts of a module that programs know as `public`.
    fn facts(&self, module: &[String], public: &str) -> Vec<String> {
        let mut found = Vec::new();
        for item in &self.modules[module] {
            match item {
                Item::Use(import) if is_public(&import.vis) => {
                    for (name, path) in imports(&import.tree, &[]) {
                        assert_ne!(name, "*", "{public} exports with a glob, which this test cannot follow");
                        let public = format!("{public}::{name}");
                        match self.resolve(module, &path) {
                            Some((module, item)) => found.extend(self.describe(&module, item, &public)),
                            None => found.push(format!("crate {public}: exists")),
                        }
                    }
                }
                _ => {
                    if let Some((_, name)) = declared(item).filter(|(visibility, _)| is_public(visibility)) {
                        found.extend(self.describe(module, item, &format!("{public}::{name}")));
                    }
                }
            }
        }
        found
    }

    /// The item that `path` means in `module`, with its own module. `None` if it is of a macro or of another crate.
    fn resolve(&self, module: &[String], path: &[String]) -> Option<(Vec<String>, &Item)> {
        let (first, rest) = path.split_first()?;
        let items = self.modules.get(module)?;
        let inner = joined(module, first);
        match first.as_str() {
            "crate" => self.resolve(&[], rest),
            "self" => self.resolve(module, rest),
            "super" => self.resolve(module.split_last()?.1, rest),
            _ if !rest.is_empty() => self.resolve(&inner, rest),
            _ => {
                // A function may have the name of the private module that defines it.
                let is_meant = |item: &&Item| {
                    let is_named = |(visibility, name): (&Visibility, &Ident)| {
                        name == first && (is_public(visibility) || !matches!(item, Item::Mod(_)))
                    };
                    declared(item).is_some_and(is_named)
                };
                items.iter().find(is_meant).map(|item| (module.to_vec(), item)).or_else(|| {
                    let mut imported = items.iter().flat_map(|item| match item {
                        Item::Use(import) => imports(&import.tree, &[]),
                        _ => Vec::new(),
                    });
                    self.resolve(module, &imported.find(|(name, from)| name == first && from != path)?.1)
                })
            }
        }
    }

    fn describe(&self, module: &[String], item: &Item, public: &str) -> Vec<String> {
        let mut facts = vec!["exists".to_owned()];
        match item {
            Item::Fn(function) => facts.push(signature(&function.sig)),
            Item::Const(constant) => facts.push(format!("const {}", text(&constant.ty))),
            Item::Static(value) => facts.push(format!("static {}", text(&value.ty))),
            Item::Type(alias) => facts.push(format!("type{} = {}", text(&alias.generics), text(&alias.ty))),
            Item::Trait(definition) => facts.extend(trait_facts(definition)),
            Item::Struct(definition) => {
                facts.push(format!("struct{}", text(&definition.generics)));
                let all = fields(&definition.fields);
                let is_open: Vec<_> = definition.fields.iter().map(|field| is_public(&field.vis)).collect();
                // A new field breaks the programs that build the struct.
                if !is_open.contains(&false) && is_exhaustive(&definition.attrs) {
                    facts.push(format!("has only {{ {} }}", all.join(", ")));
                }
                facts.extend(all.iter().zip(is_open).filter(|(_, is)| *is).map(|(field, _)| format!("field {field}")));
                facts.extend(self.implemented(module, &definition.ident, &definition.attrs));
            }
            Item::Enum(definition) => {
                facts.push(format!("enum{}", text(&definition.generics)));
                let variants = definition.variants.iter();
                // A new variant breaks the programs that match all of them.
                if is_exhaustive(&definition.attrs) {
                    let mut names: Vec<_> = variants.clone().map(|variant| variant.ident.to_string()).collect();
                    names.sort();
                    facts.push(format!("has only {}", names.join(", ")));
                }
                facts.extend(variants.map(|it| format!("variant {}({})", it.ident, fields(&it.fields).join(", "))));
                facts.extend(self.implemented(module, &definition.ident, &definition.attrs));
            }
            _ => {}
        }
        if self.is_generated(module) {
            facts = facts.into_iter().filter_map(promised_of_generated).collect();
        }
        let mut found: Vec<_> = facts.iter().map(|fact| format!("crate {public}: {fact}")).collect();
        if let Item::Mod(inner) = item {
            found.extend(self.facts(&joined(module, &inner.ident), public));
        }
        found
    }

    /// The traits, public methods and public constants of the types with this name, from all modules. Generated
    /// types share names, so generated code counts only in its own module.
    fn implemented(&self, module: &[String], name: &Ident, attributes: &[Attribute]) -> Vec<String> {
        let mut found = Vec::new();
        for derived in attribute(attributes, "derive") {
            found.extend(derived.split(',').filter_map(|path| path.rsplit("::").next()).map(implements));
        }
        let modules = self.modules.iter().filter(|(other, _)| *other == module || !self.is_generated(other));
        for item in modules.flat_map(|(_, items)| items) {
            let Item::Impl(block) = item else { continue };
            let is_own = matches!(&*block.self_ty, Type::Path(own) if last(&own.path).ident == *name);
            match &block.trait_ {
                Some((path, _)) if is_own => found.push(implements(&text(last(path)))),
                Some((path, _)) if text(path) == format!("From<{name}>") => {
                    found.push(format!("converts into {}", text(&block.self_ty)));
                }
                None if is_own => found.extend(members(block)),
                _ => {}
            }
        }
        found
    }
}

/// The package that an item `tonic::include_proto!("...")` names.
fn included_package(item: &Item) -> Option<String> {
    let Item::Macro(call) = item else { return None };
    (last(&call.mac.path).ident == "include_proto").then(|| call.mac.parse_body::<LitStr>().unwrap().value())
}

/// Leaves out the facts that a new field, variant or call may change, and those that others imply.
fn promised_of_generated(fact: String) -> Option<String> {
    let may_change = fact.starts_with("has only")
        || fact.starts_with("requires only")
        || ["Copy", "Eq", "Hash"].map(implements).contains(&fact);
    (!may_change && fact != "exists").then(|| fact.replace("::prost::alloc::", "").replace("::core::", ""))
}

fn members(block: &ItemImpl) -> impl Iterator<Item = String> {
    block.items.iter().filter_map(|member| match member {
        ImplItem::Fn(method) if is_public(&method.vis) => Some(signature(&method.sig)),
        ImplItem::Const(it) if is_public(&it.vis) => Some(format!("const {}: {}", it.ident, text(&it.ty))),
        _ => None,
    })
}

fn trait_facts(definition: &ItemTrait) -> Vec<String> {
    let mut facts = vec![format!("trait{}: {}", text(&definition.generics), text(&definition.supertraits))];
    let mut required = Vec::new();
    for member in &definition.items {
        let (name, fact, has_default) = match member {
            TraitItem::Fn(it) => (&it.sig.ident, signature(&it.sig), it.default.is_some()),
            TraitItem::Const(it) => (&it.ident, format!("const {}: {}", it.ident, text(&it.ty)), it.default.is_some()),
            TraitItem::Type(it) => {
                let without_docs = TraitItemType { attrs: Vec::new(), ..it.clone() };
                (&it.ident, text(&without_docs), it.default.is_some())
            }
            _ => continue,
        };
        facts.push(fact);
        required.extend((!has_default).then(|| name.to_string()));
    }
    // A new member without a default breaks the programs that implement the trait.
    required.sort();
    facts.push(format!("requires only {{ {} }}", required.join(", ")));
    facts
}

/// Leaves out the names of parameters, which callers do not depend on.
fn signature(signature: &Signature) -> String {
    let mut signature = signature.clone();
    signature.inputs.pop_punct();
    for input in &mut signature.inputs {
        match input {
            FnArg::Typed(parameter) => *parameter.pat = parse_quote!(_),
            FnArg::Receiver(receiver) => receiver.mutability = None,
        }
    }
    text(&signature).replace("_: ", "")
}

fn fields(fields: &Fields) -> Vec<String> {
    let named = fields.members().zip(fields);
    named.map(|(name, field)| format!("{}: {}", text(&name), text(&field.ty))).collect()
}

/// Each name that a `use` brings in, with its path.
fn imports(tree: &UseTree, before: &[String]) -> Vec<(String, Vec<String>)> {
    match tree {
        UseTree::Path(path) => imports(&path.tree, &joined(before, &path.ident)),
        UseTree::Name(name) if name.ident == "self" => vec![(before.last().unwrap().clone(), before.to_vec())],
        UseTree::Name(name) => vec![(name.ident.to_string(), joined(before, &name.ident))],
        UseTree::Rename(name) => vec![(name.rename.to_string(), joined(before, &name.ident))],
        UseTree::Glob(_) => vec![("*".to_owned(), before.to_vec())],
        UseTree::Group(group) => group.items.iter().flat_map(|tree| imports(tree, before)).collect(),
    }
}

fn declared(item: &Item) -> Option<(&Visibility, &Ident)> {
    match item {
        Item::Const(it) => Some((&it.vis, &it.ident)),
        Item::Enum(it) => Some((&it.vis, &it.ident)),
        Item::Fn(it) => Some((&it.vis, &it.sig.ident)),
        Item::Mod(it) => Some((&it.vis, &it.ident)),
        Item::Static(it) => Some((&it.vis, &it.ident)),
        Item::Struct(it) => Some((&it.vis, &it.ident)),
        Item::Trait(it) => Some((&it.vis, &it.ident)),
        Item::Type(it) => Some((&it.vis, &it.ident)),
        _ => None,
    }
}

/// The text between the parentheses of each attribute with this name.
fn attribute(attributes: &[Attribute], name: &str) -> impl Iterator<Item = String> {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.filter(move |list| list.path.is_ident(name)).map(|list| text(&list.tokens))
}

fn is_exhaustive(attributes: &[Attribute]) -> bool {
    !attributes.iter().any(|attribute| attribute.path().is_ident("non_exhaustive"))
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn implements(name: &str) -> String {
    format!("implements {}", name.trim())
}

fn last(path: &syn::Path) -> &syn::PathSegment {
    path.segments.last().unwrap()
}

fn joined(path: &[String], name: &impl ToString) -> Vec<String> {
    [path, &[name.to_string()]].concat()
}

/// Code in one line, spaced roughly as rustfmt does.
fn text(code: &impl ToTokens) -> String {
    let mut text = code.to_token_stream().to_string();
    for mark in ["::", "<", "("] {
        text = text.replace(&format!(" {mark}"), mark).replace(&format!("{mark} "), mark);
    }
    for mark in [">", ",", ":", ";"] {
        text = text.replace(&format!(" {mark}"), mark);
    }
    text.replace("& ", "&").replace("->(", "-> (").replace(":(", ": (").replace(",(", ", (")
}

fn file_of(module: &Path) -> PathBuf {
    Some(module.with_extension("rs")).filter(|file| file.exists()).unwrap_or_else(|| module.join("mod.rs"))
}

fn items_in(file: &Path) -> Vec<Item> {
    let code = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    syn::parse_file(&code).unwrap_or_else(|error| panic!("{}: {error}", file.display())).items
}

#[test]
fn only_a_change_that_breaks_programs_loses_a_fact() {
    const RELEASED: &str = "
        mod inner {
            #[derive(Clone, Debug)]
            pub struct Order { pub amount: u64 }
            impl Order { pub fn sign(&self, key: u8) {} fn check(&self) {} }
            pub fn unreachable() {}
        }
        pub use self::inner::Order;
        pub enum Kind { Push }
        pub trait Payee { fn name(&self); }";
    let nowhere = Path::new("");
    let facts = |code: &str| Crate::read(nowhere, nowhere, syn::parse_file(code).unwrap().items).facts(&[], "shop");
    for (from, to, breaks) in [
        ("pub use", "use", true),
        ("pub fn sign", "pub(crate) fn sign", true),
        ("key: u8", "key: u16", true),
        ("&self, key", "&mut self, key", true),
        ("Clone, ", "", true),
        ("amount: u64", "amount: u64, fee: u64", true),
        ("Push", "Push, Payout", true),
        ("Push", "Push(u64)", true),
        ("fn name(&self);", "fn name(&self); fn id(&self);", true),
        ("fn name(&self);", "fn name(&self); fn id(&self) {}", false),
        ("inner", "moved", false),
        ("key: u8", "secret: u8,", false),
        ("fn check", "pub fn verify", false),
        ("pub fn unreachable() {}", "", false),
    ] {
        let today = facts(&RELEASED.replace(from, to));
        assert_eq!(facts(RELEASED).iter().any(|fact| !today.contains(fact)), breaks, "{from} -> {to}");
    }
}

#[test]
fn generated_code_may_grow_but_not_change() {
    const RELEASED: &str = "
        #[derive(Clone, Copy, ::prost::Message)]
        pub struct Order { pub amount: u64, pub what: Option<order::What> }
        pub mod order { pub enum What { Push(super::Push) } }
        pub trait Shop { fn buy(&self); }";
    let out_dir = tempfile::tempdir().unwrap();
    let facts = |code: &str| {
        fs::write(out_dir.path().join("shop.v1.rs"), code).unwrap();
        let root = parse_quote! { pub mod v1 { tonic::include_proto!("shop.v1"); } };
        Crate::read(Path::new(""), out_dir.path(), vec![root]).facts(&[], "shop")
    };
    for (from, to, breaks) in [
        ("pub amount", "pub amount_sat", true),
        ("Push(super::Push)", "Push(Box<super::Push>)", true),
        // It implements `Default`, with which programs build messages.
        (", ::prost::Message", "", true),
        ("fn buy(&self);", "", true),
        ("amount: u64", "amount: u64, pub fee: u64", false),
        ("Copy, ", "", false),
        ("Push(super::Push)", "Push(super::Push), Payout(u64)", false),
        ("fn buy(&self);", "fn buy(&self); fn sell(&self);", false),
    ] {
        let today = facts(&RELEASED.replace(from, to));
        assert_eq!(facts(RELEASED).iter().any(|fact| !today.contains(fact)), breaks, "{from} -> {to}");
    }
}
