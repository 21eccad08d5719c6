//! `holdfast-signer import`: takes over the keys of a node that ran on LDK.

use std::path::PathBuf;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::SignerConfig,
    keys::{NodeIdentity, SeedIdentity},
    private_file,
    seed::import::{Origin, OriginError},
};

use super::{
    choices::Choices,
    confirm::confirm,
    establish::{establish_with, refuse_existing},
    failure::{Exit, Failure},
};

/// Imports the seed, but no channels. Close them first: their state stays with the program that opened them, and a
/// signer without a record of them refuses to continue or to force-close them.
#[derive(clap::Args)]
#[command(after_help = "\
Example, for a node that ran on ldk-node with a mnemonic:
  holdfast-signer import --config signer.toml --mnemonic-file words.txt
  holdfast-signer import --config signer.toml --mnemonic-file words.txt --expect-node-id 02ab...

The first command prints the node id, the second creates the node. The file must be readable by you alone (chmod 600).
Read docs/how-to/custody/keys.md before you import a node that has channels.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    #[command(flatten)]
    origin: OriginArgs,
    /// The passphrase of the mnemonic, if it has one
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ldk_seed_file", "ldk_node_seed_file"])]
    mnemonic_passphrase_file: Option<PathBuf>,
    /// The node id that you expect. Without it, the command prints the node id and changes nothing
    #[arg(long, value_name = "ID")]
    expect_node_id: Option<PublicKey>,
    #[command(flatten)]
    choices: Choices,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct OriginArgs {
    /// The 32-byte seed of LDK's KeysManager, binary or as hex digits
    #[arg(long, value_name = "FILE")]
    ldk_seed_file: Option<PathBuf>,
    /// ldk-node's keys_seed: 64 bytes, binary or as hex digits
    #[arg(long, value_name = "FILE")]
    ldk_node_seed_file: Option<PathBuf>,
    /// ldk-node's BIP 39 mnemonic (English)
    #[arg(long, value_name = "FILE")]
    mnemonic_file: Option<PathBuf>,
}

pub fn run(args: Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    refuse_existing(&config)?;
    let OriginArgs { ldk_seed_file, ldk_node_seed_file, mnemonic_file } = args.origin;
    let passphrase = args.mnemonic_passphrase_file;
    // If the file cannot be read, the import says so below.
    if let Some(Ok(line)) = passphrase.as_deref().map(|path| private_file::read_line(path, "passphrase file"))
        && line.as_str().trim() != line.as_str()
    {
        eprintln!("The spaces around the passphrase count as part of it. Without them, it gives another node.");
    }
    let origin = ldk_seed_file
        .map(Origin::Ldk)
        .or(ldk_node_seed_file.map(Origin::LdkNode))
        .or(mnemonic_file.map(|words| Origin::Mnemonic { words, passphrase }))
        .ok_or_else(|| Failure::new(Exit::Usage, "pass --ldk-seed-file, --ldk-node-seed-file or --mnemonic-file"))?;
    let mut seed = origin.read()?;
    if let Some(marked) = origin.read_marked()?
        && args.expect_node_id == Some(SeedIdentity::new(&marked)?.public_key())
    {
        eprintln!(
            "This node's passphrase begins with a byte order mark. Other programs need it to find the same keys."
        );
        seed = marked;
    }
    let found = SeedIdentity::new(&seed)?.public_key();
    confirm(&found, config.network, args.expect_node_id.as_ref())?;
    args.choices.check(&config)?;
    let id = establish_with(&config, &seed)?;
    println!("{id}");
    Ok(())
}

impl From<OriginError> for Failure {
    fn from(error: OriginError) -> Self {
        match error {
            OriginError::Read(error) => Self::of_input(error),
            OriginError::Content { .. } => Self::new(Exit::Data, error),
        }
    }
}
