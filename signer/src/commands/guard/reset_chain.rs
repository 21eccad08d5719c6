//! `holdfast-signer guard reset-chain`: replaces the blocks that the signers know with those of a bitcoind.

use std::path::PathBuf;

use holdfast_proto::{error::Error, rule::Rule};
use holdfast_signer::{bitcoind::Bitcoind, config::SignerConfig, memory::on_clean_stack, service::SignerCore};

use super::super::{bitcoind::BitcoindArgs, confirm::ask, failure::Failure, node_id, run};

/// Use it if the signers refuse new blocks for good: after a reorganisation of more than 144 blocks, after a hijacked
/// replica has shown them another chain, or if bitcoind has pruned blocks that they need. Stop the replicas first, and
/// the signer if it keeps its database on its own disk.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer guard reset-chain --config signer.toml --login-file /var/lib/bitcoind/.cookie")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    #[command(flatten)]
    bitcoind: BitcoindArgs,
    /// Read all blocks from this one on [default: 2016 before the signers' newest block]
    #[arg(long, value_name = "HEIGHT")]
    from_block: Option<u32>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Nobody knows where the chains have parted.
const BACK: u32 = 2016;

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    let (core, bitcoind) = args.bitcoind.start(&config, || run::open(&config, &node_id))?;
    let tip = bitcoind.tip()?;

    if args.from_block.is_none() {
        match catch_up(&core, &bitcoind) {
            Err(Error::Refused { rule: Rule::Chain, why }) => {
                eprintln!("The signers cannot follow bitcoind: {why}")
            }
            Err(error) => return Err(error.into()),
            Ok(height) => {
                println!("the signers follow bitcoind, and are at block {height}; nothing was reset");
                return Ok(());
            }
        }
    }
    let known = core.status().chain_height;
    let first = args.from_block.unwrap_or(known.min(tip.height).saturating_sub(BACK)).max(tip.oldest).min(tip.height);
    eprintln!("The signers will forget their blocks up to {known}, and trust bitcoind's from block {first} on.");
    if first > known + 1 {
        eprintln!(
            "They will never see blocks {} to {}. If a channel was opened or closed in them, they stay wrong about it. \
             Prefer a bitcoind that has these blocks.",
            known + 1,
            first - 1
        );
    }
    ask(args.yes)?;
    on_clean_stack(|| core.reset_chain(&bitcoind, first))?;
    println!("the signers are at block {}", catch_up(&core, &bitcoind)?);
    Ok(())
}

/// Returns the signers' new height.
fn catch_up(core: &SignerCore, bitcoind: &Bitcoind) -> Result<u32, Error> {
    while !on_clean_stack(|| core.follow(bitcoind, &bitcoind.tip()?))? {}
    Ok(core.status().chain_height)
}
