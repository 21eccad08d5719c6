//! Keeps a signer's old settings when `[signer.custody]` changes, because only they can open the seed for its move.
//!
//! The folder gets `signer.old-1.toml`, and the PIN or passphrase in `signer.old-1`. A further change adds the next number.
//! They stay until the operator deletes them, since `init` cannot know whether the seed has moved.

use std::path::Path;

use toml::{Table, Value};

use super::{
    disk::{copy, entries, put, read_optional},
    settings::visit_files,
};
use crate::failure::Failure;

/// Call this before `new` replaces the `signer.toml` in `folder`. Returns the name of the newest old settings, without
/// `.toml`, if there are any.
pub fn keep_old_custody(folder: &Path, new: &str) -> Result<Option<String>, Failure> {
    let name = |number: u32| format!("signer.old-{number}");
    let number_of =
        |file: &Path| file.file_name()?.to_str()?.strip_prefix("signer.old-")?.strip_suffix(".toml")?.parse().ok();
    let newest: Option<u32> = entries(folder)?.iter().filter_map(|file| number_of(file)).max();
    let mut old: Table = read_optional(&folder.join("signer.toml"))?.parse().unwrap_or_default();
    if !must_move(&old, &new.parse().unwrap_or_default()) {
        return Ok(newest.map(name));
    }
    let kept = name(newest.unwrap_or(0).saturating_add(1));
    if let Some(Value::Table(custody)) = old.get_mut("custody") {
        visit_files(custody, &mut |_, path| {
            if let Some(file) = path.strip_prefix("signer/").filter(|_| folder.join(&*path).exists()) {
                let moved = format!("{kept}/{file}");
                copy(&folder.join(&*path), &folder.join(&moved))?;
                *path = moved;
            }
            Ok::<_, Failure>(())
        })?;
    }
    put(&folder.join(format!("{kept}.toml")), &old.to_string(), 0o644)?;
    Ok(Some(kept))
}

/// A Vault cluster can gain and lose members. It is another one only if none of its addresses remains.
fn must_move(old: &Table, new: &Table) -> bool {
    fn addresses(settings: &Table) -> Option<&Vec<Value>> {
        settings.get("custody")?.get("vault")?.get("addresses")?.as_array()
    }
    let is_other_vault =
        addresses(old).zip(addresses(new)).is_some_and(|(old, new)| !old.iter().any(|address| new.contains(address)));
    is_other_vault || old.contains_key("custody") && place_of_seed(old) != place_of_seed(new)
}

/// Returns `[custody]` without the keys that only say how to connect and log in, or how patiently.
fn place_of_seed(settings: &Table) -> Option<Table> {
    let mut custody = settings.get("custody")?.as_table()?.clone();
    for backend in custody.iter_mut().filter_map(|(_, backend)| backend.as_table_mut()) {
        backend.retain(|key, _| {
            !key.ends_with("_file") && !matches!(key, "addresses" | "login" | "module" | "sessions" | "timeout_ms")
        });
    }
    Some(custody)
}
