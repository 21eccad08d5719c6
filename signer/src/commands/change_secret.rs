//! `holdfast-signer change-secret`: changes the passphrase or the PIN in place.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody,
    harden::{confine, stop},
    private_file,
};

use super::{
    failure::{Exit, Failure},
    keys, node_id,
};

/// The signer may keep running. If the command is interrupted, repeat it.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer change-secret --new-file /var/lib/holdfast-signer/new

Also writes the new secret to the configured file, unless you give --old-file.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// The new passphrase or PIN [default: the configured file]
    #[arg(long, value_name = "FILE", required_unless_present = "old_file")]
    new_file: Option<PathBuf>,
    /// The old one, if you replace the configured file yourself [default: the configured file]
    #[arg(long, value_name = "FILE")]
    old_file: Option<PathBuf>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let mut old = SignerConfig::load(&args.config)?;
    let (mut new, node_id) = (old.clone(), node_id::read(&old.data_dir)?);
    let configured = secret_file(&mut old)?.clone();
    let new_file = args.new_file.as_ref().unwrap_or(&configured);
    secret_file(&mut old)?.clone_from(args.old_file.as_ref().unwrap_or(&configured));
    secret_file(&mut new)?.clone_from(new_file);
    let secret = private_file::read_line(new_file, "the new secret").map_err(Failure::of_input)?;
    let rewritten = args.old_file.is_none().then(|| open_to_rewrite(&configured, new_file)).transpose();
    let rewritten = rewritten.map_err(|error| {
        Failure::cannot_write(&configured, error)
            .and("nothing was changed. To replace this file yourself, add --old-file")
    })?;

    let confined = confine(old.allowed_with_keys()?.and(new.allowed_with_keys()?))?;
    // The signer cannot start between the change of the secret and that of its file.
    let _uninterrupted = stop::delay().map_err(Failure::of_signals)?;
    let lock = custody::change_secret(&old.custody, old.network, &node_id, new_file)?;
    if let Some(file) = rewritten {
        rewrite(file, secret.as_str()).map_err(|error| {
            Failure::cannot_write(&configured, error)
                .and(format!("copy {} there: only it opens the keys", new_file.display()))
        })?;
    }
    keys::prove(&new, &node_id)?;
    drop(lock);
    confined.seal()?;
    match (&args.old_file, &args.new_file) {
        (Some(_), Some(_)) => {
            println!("changed: put the new secret into {}, and restart the signer", configured.display())
        }
        _ => println!("changed: the keys open with the new secret in {}", configured.display()),
    }
    Ok(())
}

fn secret_file(config: &mut SignerConfig) -> Result<&mut PathBuf, Failure> {
    match &mut config.custody {
        CustodyConfig::File(file) => Ok(&mut file.passphrase_file),
        CustodyConfig::Pkcs11(token) => Ok(&mut token.pin_file),
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => Err(Failure::new(
            Exit::Config,
            "AWS has no passphrase or PIN: to change the key, use `holdfast-signer rewrap`",
        )),
        CustodyConfig::Vault(_) => Err(Failure::new(
            Exit::Config,
            "Vault has no passphrase or PIN: to change the login, replace its file; to change the key, use \
             `holdfast-signer rewrap`",
        )),
    }
}

/// The service's user owns the file but not its folder, so a rename is not possible. After a crash, `source` still has
/// the secret.
fn open_to_rewrite(path: &Path, source: &Path) -> io::Result<File> {
    let (before, source) = (fs::metadata(path)?, fs::metadata(source)?);
    if (before.dev(), before.ino()) == (source.dev(), source.ino()) {
        return Err(io::Error::other("is the same file as --new-file"));
    }
    fs::set_permissions(path, Permissions::from_mode(before.mode() | 0o200))?;
    let file = File::options().write(true).open(path);
    fs::set_permissions(path, before.permissions())?;
    file
}

fn rewrite(mut file: File, secret: &str) -> io::Result<()> {
    file.write_all(secret.as_bytes())?;
    file.write_all(b"\n")?;
    file.set_len(secret.len() as u64 + 1)?;
    file.sync_all()
}
