//! `holdfast-signer restore`: restores a seed from enough shares of a backup.

use std::path::PathBuf;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{config::SignerConfig, seed::backup};

use super::{
    confirm::confirm,
    establish::{establish_with, refuse_existing},
    failure::Failure,
    share,
};

/// Restores the seed, but not the old signer's database. Channels that were open cannot continue. After a loss, use
/// `recover` instead.
#[derive(clap::Args)]
#[command(after_help = "\
Example, for a backup that needs three shares:
  holdfast-signer restore --config signer.toml --expect-node-id 02ab... a.share b.share c.share

The configuration may name a different backend than before. The shares must be readable by you alone (chmod 600).")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// The node id that you expect. Without it, the command prints the node id and changes nothing
    #[arg(long, value_name = "ID")]
    expect_node_id: Option<PublicKey>,
    /// Create a new node from the seed, to recover the on-chain funds of a node whose key was made in a PKCS#11 token
    /// that is lost
    #[arg(long)]
    as_another_node: bool,
    /// Shares of one backup, at least as many as it needs
    #[arg(value_name = "SHARE", required = true)]
    shares: Vec<PathBuf>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    refuse_existing(&config)?;
    let shares = args.shares.iter().map(|path| share::read(path)).collect::<Result<Vec<_>, _>>()?;
    let (seed, node_id) = match args.as_another_node {
        true => backup::join_as_another_node(&shares)?,
        // `join` has checked that the seed belongs to the node that the shares name.
        false => (backup::join(&shares)?, shares[0].common().node_id),
    };
    // There is a share, because there is a seed.
    share::check_network(shares[0].common(), config.network)?;
    confirm(&node_id, config.network, args.expect_node_id.as_ref())?;
    let id = establish_with(&config, &seed)?;
    println!("{id}");
    Ok(())
}
