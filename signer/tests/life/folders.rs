//! Tests that a failed command removes the folders that it created. If they belonged to the wrong user, the next
//! command would fail.

use std::{fs, os::unix::fs::chown, path::Path};

use crate::support::{MODULE, Site, stderr};

#[test]
fn a_command_that_fails_leaves_no_folder_of_its_own() {
    let site = Site::with_tokens(&[]);
    site.token("absent", "nowhere");
    site.fails(&["init", "--config", "absent.toml"], 69, "no PKCS#11 token has the address");
    assert!(!site.path("absent").exists());

    // The same for folders above it, and for the target of a move.
    let _ = site.init("file");
    let custody = format!(
        "backend = \"pkcs11\"\n[custody.pkcs11]\nmodule = \"{MODULE}\"\n\
         token = \"pkcs11:token=nowhere\"\npin_file = \"pin\"\n"
    );
    site.configure("deep", "new/er/est", "regtest", &custody);
    site.fails(&["rewrap", "--from", "file.toml", "--to", "deep.toml"], 69, "no PKCS#11 token has the address");
    assert!(!site.path("new").exists());

    // A folder that existed before stays.
    fs::create_dir_all(site.path("new/er")).unwrap();
    site.fails(&["init", "--config", "deep.toml"], 69, "no PKCS#11 token has the address");
    assert!(site.path("new/er").exists() && !site.path("new/er/est").exists());
}

/// SoftHSM itself only reports a general error.
#[test]
fn without_the_folder_of_its_tokens_the_error_names_the_setting() {
    let site = Site::with_tokens(&["holdfast"]);
    site.token("token", "holdfast");
    let _ = site.init("token");
    fs::rename(site.path("tokens"), site.path("away")).unwrap();
    site.fails(&["check", "--config", "token.toml"], 69, "directories.tokendir");
    fs::rename(site.path("away"), site.path("tokens")).unwrap();
    let _ = site.ok(&["check", "--config", "token.toml"]);
}

/// SoftHSM hides what it cannot read. The signer runs without root's right to read every file.
#[test]
fn files_of_the_token_that_belong_to_another_user_are_named_with_their_owner() {
    let site = Site::with_tokens(&["holdfast"]);
    site.token("token", "holdfast");
    let _ = site.init("token");
    let entries = |folder: &Path| Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    let token = entries(&site.path("tokens")).remove(0);
    let mut keys = entries(&token);
    keys.retain(|file| file.extension().is_some_and(|it| it == "object") && !file.ends_with("token.object"));
    let check = || {
        let mut command =
            site.program("setpriv", &["--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]);
        command.args([env!("CARGO_BIN_EXE_holdfast-signer"), "check", "--config", "token.toml"]).output().unwrap()
    };
    for foreign in [vec![token.clone()], keys] {
        foreign.iter().for_each(|path| chown(path, Some(4321), Some(4321)).unwrap());
        let said = stderr(&check());
        assert!(said.contains("which belongs to user 4321") && !said.contains("damaged"), "{said}");
        assert!(said.contains(&format!("chown -R 0 {}", token.display())), "{said}");
        foreign.iter().for_each(|path| chown(path, Some(0), Some(0)).unwrap());
    }
    assert!(check().status.success());
}
