//! `holdfast-signer rewrap`: moves the seed to another backend, or encrypts it with another key.

use std::path::{Path, PathBuf};

use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::{self, CustodyError, Holding, NodeIdentity, Seed, describe},
    guard::{GuardConfig, place},
    harden::{confine, enclosing, stop},
    keys::SeedIdentity,
    seed::summary::SealedFile,
};

use super::{
    directory::Directory,
    establish::{how_to_start_over, prove, refuse_existing},
    failure::{Exit, Failure},
    keys, node_id, pair,
    reseal::reseal,
};

/// The seed only passes through memory, never through a readable file. The signer may keep running.
#[derive(clap::Args)]
#[command(after_help = "\
Example, from a passphrase to AWS KMS:
  holdfast-signer rewrap --in-place --from file.toml --to kms.toml

Both files are complete configurations, as for `run`.
A node key that was made in a PKCS#11 token cannot leave it, so such a node cannot move \
(docs/how-to/custody/keys.md).")]
pub struct Args {
    /// The current configuration
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// The new configuration
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Both have the same data_dir: replace the sealed seed there, and keep the old one under another name
    #[arg(long)]
    in_place: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let (from, to) = pair::load(&args.from, &args.to)?;
    to.custody.check_for_making().map_err(|why| Failure::new(Exit::Config, format!("{}: {why}", args.to.display())))?;
    let node_id = node_id::read(&from.data_dir)?;
    let own_directory = !is_same(&from.data_dir, &to.data_dir);
    if own_directory && args.in_place {
        return Err(Failure::new(Exit::Config, "--in-place needs the same data_dir in both configurations"));
    }
    if own_directory {
        refuse_existing(&to)?;
    }
    let stays = || {
        let why = format!(
            "the key of node {node_id} was made in a PKCS#11 token and cannot leave it, so the seed cannot move \
             either. To clone or back up the token, see docs/how-to/custody/pkcs11.md"
        );
        Failure::new(Exit::NoPermission, why)
    };
    // Check the header first, before anything is opened or created.
    let sealed = describe::backend(&from.custody, &from.data_dir).sealed.map(|path| SealedFile::read(&path));
    if matches!(sealed, Some(SealedFile::Present(header)) if header.identity_in_token) {
        return Err(stays());
    }
    // The folder must exist before the process can be allowed to write to it.
    let directory = Directory::make(&to.data_dir)?;
    let confined = confine(directory.may_go(from.allowed_with_keys()?.and(to.allowed_with_keys()?)))?;
    let source = match custody::open(&from.custody, from.network, &from.data_dir, &node_id) {
        Err(error) if args.in_place && may_have_moved(&from, &to, &error) && keys::prove(&to, &node_id).is_ok() => {
            confined.seal()?;
            println!("{node_id}");
            eprintln!(
                "the seed has moved already, so nothing was changed. Next steps:\n  1. restart the signer with {}\n  \
                 2. remove only what the earlier run has listed",
                args.to.display()
            );
            return Ok(());
        }
        source => source?,
    };
    source.self_test()?;
    if source.identity_in_token() {
        return Err(stays());
    }
    let seed: Seed = source.unseal()?;
    if SeedIdentity::new(&seed)?.public_key() != node_id {
        let why = format!("the seed of {} does not belong to node {node_id}", args.from.display());
        return Err(CustodyError::Wrong(why).into());
    }
    // The target may replace the files that name the source's keys.
    let mut unused = Holding::all(&from.custody, &from.data_dir)?;
    let at_the_target = |e: Failure| e.and(format!("{} is unchanged and stays in use", args.from.display()));
    let import = |to: &SignerConfig| -> Result<(), Failure> {
        // A token may have the key already, from an earlier move or from another signer.
        Ok(custody::restore(&to.custody, to.network, &to.data_dir, &node_id, &seed)?)
    };
    // Once the seed has moved, the operator needs the next steps.
    let _uninterrupted = stop::delay().map_err(Failure::of_signals)?;
    let kept = if args.in_place {
        reseal(&to, &node_id, &seed, import).map_err(at_the_target)?
    } else {
        import(&to).map_err(at_the_target)?;
        prove(&to, &node_id, &seed).map_err(|e| at_the_target(e.into()).and(how_to_start_over(&to)))?;
        None
    };
    unused.retain(|holding| !holding.may_be_needed_by(&to.custody, &to.data_dir));
    let unused: Vec<_> = kept.map(Holding::SealedSeed).into_iter().chain(unused).collect();
    confined.seal()?;
    if own_directory {
        node_id::record(&to.data_dir, &node_id).map_err(at_the_target)?;
    }
    directory.keep();
    println!("{node_id}");
    eprint!("{}", next_steps(args, &from, &to, own_directory, &unused));
    Ok(())
}

/// Whether the source may fail with `error` because an earlier run has replaced its sealed seed.
fn may_have_moved(from: &SignerConfig, to: &SignerConfig, error: &CustodyError) -> bool {
    let [old, new] = [from, to].map(|config| describe::backend(&config.custody, &config.data_dir).sealed);
    let fits = match (&from.custody, &to.custody) {
        // A token without the key counts as unavailable. A refusal may be of the PIN, which must not be tried again.
        (CustodyConfig::Pkcs11(_), CustodyConfig::Pkcs11(_)) => matches!(error, CustodyError::Unavailable(_)),
        _ => matches!(error, CustodyError::Wrong(_)),
    };
    fits && old.zip(new).is_some_and(|(old, new)| is_same(&old, &new))
}

/// The steps that remain for the operator. In this order, no signer ever runs without its guard, and no two signers run
/// with one seed.
fn next_steps(args: &Args, from: &SignerConfig, to: &SignerConfig, own_directory: bool, unused: &[Holding]) -> String {
    let target = describe::backend(&to.custody, &to.data_dir);
    let mut steps = vec![format!("stop the signer that runs with {}", args.from.display())];
    let (old, new) = (place::describe(&from.guard, &from.data_dir), place::describe(&to.guard, &to.data_dir));
    match (&from.guard, &to.guard) {
        (GuardConfig::Embedded, GuardConfig::Embedded) if own_directory => steps.push(format!(
            "move its guard, do not copy it: mv {old} {new}\n     (neither signer starts without it, and with two copies, \
             each would sign what the other has revoked)"
        )),
        (GuardConfig::Embedded, GuardConfig::Embedded) => {}
        _ if old == new => {}
        _ => steps.push(format!(
            "move its guard from {old} to {new}: holdfast-signer guard move --from {} --to {}",
            args.from.display(),
            args.to.display()
        )),
    }
    let file = args.to.display();
    steps.push(format!("holdfast-signer check --config {file}, then holdfast-signer run --config {file}"));
    steps.push(retirement(unused, from));
    let steps: Vec<_> = (1..).zip(steps).map(|(number, step)| format!("  {number}. {step}\n")).collect();
    format!("backend {} now holds the seed as well, and its keys work. Next steps:\n{}", target.name, steps.concat())
}

/// The last step. Each signer has a data directory of its own, but signers may share everything else.
fn retirement(unused: &[Holding], from: &SignerConfig) -> String {
    let is_own =
        |holding: &Holding| matches!(holding, Holding::SealedSeed(path) if is_same(&enclosing(path), &from.data_dir));
    let (own, shared): (Vec<_>, Vec<_>) = unused.iter().partition(|holding| !has_shared_guard(from) || is_own(holding));
    let list = |holdings: &[&Holding]| holdings.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    let mut sentences = vec![];
    if !own.is_empty() {
        sentences.push(format!("when the replicas work with the new signer, retire the source: remove {}", list(&own)));
    }
    if !shared.is_empty() {
        sentences.push(format!(
            "other signers may still need the source, so wait until no signer uses it before you remove {}",
            list(&shared)
        ));
    }
    match sentences.is_empty() {
        true => "keep the source, because the new configuration uses it too".into(),
        false => sentences.join(". But "),
    }
}

fn has_shared_guard(config: &SignerConfig) -> bool {
    matches!(config.guard, GuardConfig::Postgres(_))
}

fn is_same(a: &Path, b: &Path) -> bool {
    match (a.canonicalize(), b.canonicalize()) {
        (Ok(a), Ok(b)) => a == b,
        // A folder that does not exist yet is a different one.
        _ => false,
    }
}
