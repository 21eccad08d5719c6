//! `holdfast-signer reserve`: the coins with which the watchtower pays its fees.

use std::path::PathBuf;

use bitcoin::{FeeRate, Network};
use holdfast_signer::{
    bitcoind::Sent,
    config::SignerConfig,
    harden::confine,
    memory::on_clean_stack,
    rescue::{estimate, highest_feerate, reserve},
    seed::backup::BackupStatus,
};

use super::{
    bitcoind::BitcoindArgs,
    confirm::ask,
    failure::{Exit, Failure},
    keys, node_id,
};

#[derive(clap::Subcommand)]
pub enum Command {
    /// Print the address of the watchtower reserve. It is the same at all signers of the node
    Address {
        /// The signer's configuration
        #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
        config: PathBuf,
    },
    /// Move the confirmed UTXOs of the watchtower reserve to the node's wallet
    Withdraw(WithdrawArgs),
}

/// Afterwards, the watchtower cannot claim payments in channels with anchors. The signers can keep running.
#[derive(clap::Args)]
pub struct WithdrawArgs {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    #[command(flatten)]
    bitcoind: BitcoindArgs,
    /// The fee rate in sat/vB [default: bitcoind's estimate for six blocks]
    #[arg(long, value_name = "RATE")]
    fee_rate: Option<u64>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Address { config } => {
            let config = SignerConfig::load(config)?;
            let node_id = node_id::read(&config.data_dir)?;
            let confined = confine(config.allowed_with_keys()?)?;
            let (_, keys) = on_clean_stack(|| keys::open(&config, &node_id))?;
            confined.seal()?;
            println!("{}", reserve::address(keys.reserve(), config.network));
            if config.network == Network::Bitcoin && BackupStatus::read(&config.data_dir) == Some(BackupStatus::Missing)
            {
                eprintln!(
                    "holdfast-signer: the seed has no backup yet: run `holdfast-signer backup` before you send bitcoin"
                );
            }
            Ok(())
        }
        Command::Withdraw(args) => withdraw(args),
    }
}

fn withdraw(args: &WithdrawArgs) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    let ((_, keys), bitcoind) = args.bitcoind.start(&config, || keys::open(&config, &node_id))?;

    let feerate = match args.fee_rate {
        Some(rate) => FeeRate::from_sat_per_vb(rate).unwrap_or(FeeRate::MAX).min(highest_feerate(&config.rules)),
        None => estimate(&bitcoind, config.network, &config.rules)?,
    };
    let to = keys.wallet().first_change_script();
    let Some(transaction) = on_clean_stack(|| reserve::withdrawal(keys.reserve(), &bitcoind, to, feerate))? else {
        println!("The watchtower reserve has no free confirmed UTXO that is worth its fee.");
        return Ok(());
    };
    let (sat, rate) = (transaction.output[0].value.to_sat(), feerate.to_sat_per_vb_ceil());
    println!("{sat}sat go to the node's wallet, after fees at {rate} sat/vB.");
    ask(args.yes)?;
    match bitcoind.send(&transaction)? {
        Sent::Accepted => println!("published {}", transaction.compute_txid()),
        Sent::Rejected(why) => return Err(Failure::new(Exit::Unavailable, format!("bitcoind refuses it: {why}"))),
    }
    Ok(())
}
