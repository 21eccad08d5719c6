//! `holdfast-signer backup`: splits the encrypted seed into n shares, any k of which restore it.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use holdfast_signer::{
    config::SignerConfig,
    custody::{self, Seed},
    harden::confine,
    private_file,
    seed::backup::{self, BackupStatus, Quorum, Share, Source},
};

use super::{
    directory::Directory,
    failure::{Exit, Failure},
    node_id, share,
};

/// The backup does not contain the guard, because an old copy of that is worse than none.
#[derive(clap::Args)]
#[command(after_help = "\
Example, five shares of which any three restore the seed:
  holdfast-signer backup --config signer.toml --shares 5 --threshold 3 --out /media/usb

Store the files in five different places, then delete them here. Check one at any time with `holdfast-signer
verify-share`. The signer may keep running.

A new node on bitcoin gives out no address, and has no channel, until you have run this command.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    #[command(flatten)]
    plan: Option<Plan>,
    /// Make no shares, and only tell the node that you keep its seed safe in another way
    #[arg(long, conflicts_with_all = ["shares", "threshold", "out"])]
    kept_elsewhere: bool,
}

#[derive(clap::Args)]
struct Plan {
    /// How many shares to make, at most 255
    #[arg(long, value_name = "N", required = false, required_unless_present = "kept_elsewhere")]
    shares: u8,
    /// How many of them restore the seed, at least 2
    #[arg(long, value_name = "K", required = false, required_unless_present = "kept_elsewhere")]
    threshold: u8,
    /// The folder for the shares, one file each. Existing files are never replaced
    #[arg(long, value_name = "FOLDER", required = false, required_unless_present = "kept_elsewhere")]
    out: PathBuf,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    if let Some(plan) = &args.plan {
        return make_shares(&args.config, plan);
    }
    let data_dir = SignerConfig::load(&args.config)?.data_dir;
    let node_id = node_id::read(&data_dir)?;
    BackupStatus::Done.write(&data_dir).map_err(|e| Failure::cannot_write(&BackupStatus::path(&data_dir), e))?;
    println!("noted that you keep the seed of node {node_id} elsewhere");
    Ok(())
}

fn make_shares(config: &Path, args: &Plan) -> Result<(), Failure> {
    let quorum = Quorum::new(args.threshold, args.shares).map_err(|e| Failure::new(Exit::Usage, e))?;
    let config = SignerConfig::load(config)?;
    let node_id = node_id::read(&config.data_dir)?;
    // The folder must exist before the process can be allowed to write to it.
    let directory = Directory::make(&args.out)?;
    let mut allowed = directory.may_go(config.allowed_with_keys()?);
    allowed.write.insert(args.out.clone());
    let confined = confine(allowed)?;
    let custody = custody::open(&config.custody, config.network, &config.data_dir, &node_id)?;
    let made = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_err(|_| Failure::new(Exit::Software, "this machine's clock is before 1970: set it"))?
        .as_secs();
    let (identity, seed) = (custody.identity(), custody.unseal()?);
    let source = Source {
        network: config.network,
        identity: &*identity,
        identity_in_token: custody.identity_in_token(),
        seed: &seed,
    };
    let shares = backup::split(&source, quorum, made)?;
    confined.seal()?;
    let paths: Vec<_> = shares.iter().map(|share| args.out.join(file_name(share))).collect();
    let mut written = vec![];
    let proved = write(&shares, &paths, &mut written).and_then(|()| {
        let back = paths.iter().map(|path| share::read(path)).collect::<Result<Vec<_>, _>>()?;
        prove(&back, quorum, &seed)
    });
    if let Err(failure) = proved {
        let left: Vec<_> = written.iter().filter(|path| fs::remove_file(path).is_err()).collect();
        return Err(match left.is_empty() {
            true => failure.and("no share was left behind"),
            false => failure.and(format!("these useless shares could not be removed: {left:?}")),
        });
    }
    directory.keep();
    paths.iter().for_each(|path| println!("{}", path.display()));
    if let Err(error) = BackupStatus::Done.write(&config.data_dir) {
        eprintln!(
            "holdfast-signer: the shares are complete, but the node does not learn of them: {}: {error}. Run \
             `holdfast-signer backup --kept-elsewhere` as the signer's user",
            BackupStatus::path(&config.data_dir).display()
        );
    }
    if custody.identity_in_token() {
        eprintln!(
            "holdfast-signer: the key of node {node_id} was made in the PKCS#11 token and is not in this backup. Back \
             up the token and seed.sealed as well: see docs/how-to/custody/pkcs11.md"
        );
    }
    Ok(())
}

/// Contains the backup's id, so that nobody mixes up the shares of two backups.
fn file_name(share: &Share) -> String {
    let common = share.common();
    format!("backup-{}-share-{}-of-{}.txt", hex::encode(&common.id[..4]), share.index(), common.shares)
}

fn write(shares: &[Share], paths: &[PathBuf], written: &mut Vec<PathBuf>) -> Result<(), Failure> {
    for (share, path) in shares.iter().zip(paths) {
        private_file::create(path, share.to_text().as_bytes()).map_err(|e| Failure::cannot_write(path, e))?;
        written.push(path.clone());
    }
    Ok(())
}

/// Restores the seed from several sets of the written shares, so that every share is tested.
fn prove(shares: &[Share], quorum: Quorum, seed: &Seed) -> Result<(), Failure> {
    for first in 0..shares.len() {
        let set: Vec<_> = shares.iter().cycle().skip(first).take(quorum.threshold()).cloned().collect();
        if !backup::restores(&set, seed)? {
            return Err(Failure::new(Exit::Software, "the shares do not restore the seed"));
        }
    }
    Ok(())
}
