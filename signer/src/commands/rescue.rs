//! `holdfast-signer rescue`: recovers the node's funds without the replicas.

use std::{path::PathBuf, thread, time::Duration};

use bitcoin::{Address, Amount, FeeRate, Script, ScriptBuf, address::NetworkUnchecked, secp256k1::PublicKey};
use holdfast_orders::payee::Payee;
use holdfast_proto::error::Error;
use holdfast_signer::{
    bitcoind::Bitcoind,
    config::SignerConfig,
    guard::Guard,
    keys::NodeKeys,
    memory::on_clean_stack,
    rescue::{Chain, Outlook, Rescue, Scope, estimate, highest_feerate, strays::Strays, wallet_address},
    rules::{bound::Bound, channel::Bytes, quorum::pinned::PinnedRules},
};

use super::{
    bitcoind::BitcoindArgs,
    confirm::ask,
    failure::{Exit, Failure},
    guard, keys, mark, node_id,
};

/// It needs the signer's own records, and any bitcoind that is on the node's network.
#[derive(clap::Args)]
#[command(after_help = "\
Example, after you have stopped the signer:
  holdfast-signer rescue --config signer.toml --login-file /var/lib/bitcoind/.cookie --wait

Shows what it will do, and asks before it closes anything. You can interrupt it and run it again at any time. Read
docs/how-to/recover.md#rescue first.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    #[command(flatten)]
    bitcoind: BitcoindArgs,
    /// Where the money goes: one of rules.destinations [default: the first change address of the node's wallet]
    #[arg(long, value_name = "ADDRESS", value_parser = |text: &str| text.parse::<Payee>()?.onchain())]
    to: Option<Address<NetworkUnchecked>>,
    /// The fee rate in sat/vB. It rises in the last 12 blocks before a deadline [default: bitcoind's estimate for six blocks]
    #[arg(long, value_name = "RATE")]
    fee_rate: Option<u64>,
    /// Search for closed channels from this block on [default: the last one that the signer knows]
    #[arg(long, value_name = "HEIGHT")]
    from_block: Option<u32>,
    /// Close nothing: only sweep what peers' closes have paid to the seed's keys. The signer may keep running
    #[arg(long, conflicts_with_all = ["to", "from_block"])]
    keep_channels: bool,
    /// Continue with each block until nothing is left to do
    #[arg(long)]
    wait: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// How often to look for a new block.
const POLL: Duration = Duration::from_secs(5);
/// After so many looks without one, a transaction may have left the mempool.
const POLLS: usize = 120;

const NOTHING_LEFT: &str =
    "Nothing is left to do. The wallet's UTXOs stay where they are: `holdfast recover` finds them.";
const MAY_BE_OPEN: &str = "The keys that peers' closes pay to have no UTXOs now, and `holdfast recover` finds those of \
 the wallet. This search cannot see HTLCs, or your balance in a channel that you force-closed: they need the guard's \
 record, the block of the close, and a rescue without --keep-channels. Channels may still be open: when their peers \
 have closed them, run this command with --keep-channels.";

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    if args.keep_channels {
        let ((_, keys), bitcoind) = args.bitcoind.start(&config, || keys::open(&config, &node_id))?;
        let home = keys.wallet().first_change_script();
        if sweep_strays(args, &config, &keys, &bitcoind, &home, args.yes)? {
            println!("{MAY_BE_OPEN}");
        }
        return Ok(());
    }
    let ((keys, guard, home), bitcoind) = args.bitcoind.start(&config, || open(&config, args, &node_id))?;

    let rescue = Rescue {
        network: config.network,
        keys: &keys,
        guard: &guard,
        rules: &config.rules,
        bitcoind: &bitcoind,
        home,
        scope: Scope::Everything { first_block: args.from_block },
    };
    let mut chain = Chain::default();
    let feerate = feerate(args, &config, &bitcoind)?;
    let outlook = on_clean_stack(|| rescue.look(&mut chain, feerate))?;
    show(&rescue, &outlook, feerate);
    let acts = !outlook.is_finished() && (args.wait || outlook.due().next().is_some());
    if acts {
        ask(args.yes)?;
    }
    let outlook = if acts { rounds(&rescue, args, &config, &mut chain)? } else { outlook };
    // The search takes minutes and has no deadline, so it comes last.
    let is_swept = sweep_strays(args, &config, &keys, &bitcoind, &rescue.home, args.yes || acts)?;
    let knows_all = guard.channel_count() > 0 && guard.accepted_losses() == 0 && guard.unaccepted_loss().is_none();
    if !outlook.is_finished() {
        let next = outlook.tasks.iter().map(|task| task.from).min().unwrap_or(0).max(outlook.height + 2);
        println!("Run this command again after block {}, or with --wait.", next - 1);
    } else if is_swept {
        println!("{}", conclusion(&outlook, knows_all));
    }
    Ok(())
}

/// A channel that the search has not found may have closed in an earlier block, or its funding may still confirm.
fn conclusion(outlook: &Outlook, knows_all: bool) -> &'static str {
    if knows_all && outlook.lost.is_empty() && outlook.gone == 0 { NOTHING_LEFT } else { MAY_BE_OPEN }
}

/// One round, or with `--wait` as many as it takes. Returns the last outlook.
fn rounds(rescue: &Rescue<'_>, args: &Args, config: &SignerConfig, chain: &mut Chain) -> Result<Outlook, Error> {
    loop {
        let outlook = patiently(args, || round(rescue, feerate(args, config, rescue.bitcoind)?, chain))?;
        if outlook.is_finished() || !args.wait {
            return Ok(outlook);
        }
        wait_for_block(rescue.bitcoind, outlook.height);
    }
}

/// Sweeps what the seed alone finds. Returns whether it has no UTXO outside the wallet.
fn sweep_strays(
    args: &Args,
    config: &SignerConfig,
    keys: &NodeKeys,
    bitcoind: &Bitcoind,
    home: &Script,
    mut is_confirmed: bool,
) -> Result<bool, Failure> {
    loop {
        eprintln!("holdfast-signer: searching all unspent outputs for the seed's keys, which can take minutes");
        let (height, strays, feerate) = patiently(args, || {
            let height = bitcoind.tip()?.height;
            Ok((height, on_clean_stack(|| Strays::search(keys, bitcoind))?, feerate(args, config, bitcoind)?))
        })?;
        let sweeps = strays.coins.iter().any(|coin| coin.is_worth(feerate, home));
        if sweeps {
            let sat: u64 = strays.coins.iter().map(|coin| coin.value.to_sat()).sum();
            let to = Address::from_script(home, config.network).map(|home| home.to_string()).unwrap_or_default();
            println!("{sat}sat of closed channels go to {to}, less fees at {} sat/vB.", feerate.to_sat_per_vb_ceil());
            ask(is_confirmed)?;
            is_confirmed = true;
        }
        for coin in &strays.coins {
            let done = patiently(args, || on_clean_stack(|| coin.sweep(keys, &config.rules, bitcoind, home, feerate)))?;
            println!("{}: {}sat: {done}", coin.outpoint, coin.value.to_sat());
        }
        if sweeps && args.wait {
            wait_for_block(bitcoind, height);
            continue;
        }
        if sweeps {
            println!("These UTXOs have arrived when this command no longer finds them.");
        }
        if strays.reserve > Amount::ZERO {
            let sat = strays.reserve.to_sat();
            println!(
                "The watchtower reserve holds {sat}sat: `holdfast-signer reserve withdraw` moves them to the wallet."
            );
        }
        return Ok(strays.coins.is_empty() && strays.reserve == Amount::ZERO);
    }
}

/// With `--wait`, repeats `step` until an outage has ended.
fn patiently<T>(args: &Args, mut step: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match step() {
            Err(error @ Error::Unavailable { .. }) if args.wait => {
                eprintln!("holdfast-signer: {error}; trying again");
                thread::sleep(POLL);
            }
            result => return result,
        }
    }
}

fn open(config: &SignerConfig, args: &Args, node_id: &PublicKey) -> Result<(NodeKeys, Guard, ScriptBuf), Failure> {
    let (_, keys) = keys::open(config, node_id)?;
    let home = match &args.to {
        None => wallet_address(&keys, config.network).script_pubkey(),
        Some(to) => {
            let script = to.assume_checked_ref().script_pubkey();
            // The configuration has only destinations on the signer's network.
            if !config.rules.is_destination(&script) {
                let why = "is not in rules.destinations of the signer's configuration: add it there first";
                return Err(Failure::new(Exit::NoPermission, format!("--to {} {why}", to.assume_checked_ref())));
            }
            script
        }
    };
    let guard_key = keys.guard_records_key();
    let store = guard::open(config, &guard_key, node_id)?;
    let guard = Guard::open(store, &guard_key, Bytes(node_id.serialize()), &config.network.to_string())?;
    if let Some(policy) = &guard.node().policy {
        policy.rules.admit(&PinnedRules::demanded_by(&config.rules)).map_err(|why| Failure::new(Exit::Config, why))?;
    }
    guard.set_bound(Bound::of(&config.rules));
    guard.show_mark(&mark::read(&config.data_dir)?)?;
    if let Some(why) = guard.impairment() {
        eprintln!("holdfast-signer: {why}. So no channel is closed, because the state might be revoked");
    }
    Ok((keys, guard, home))
}

/// Publishes the transactions that are valid in the next block. Returns the outlook from before it published them.
fn round(rescue: &Rescue<'_>, feerate: FeeRate, chain: &mut Chain) -> Result<Outlook, Error> {
    on_clean_stack(|| {
        let outlook = rescue.look(chain, feerate)?;
        rescue.carry_out(&outlook, feerate, |task, done| {
            println!("{}: {}sat ({task}): {done}", task.channel(), task.amount.to_sat());
        })?;
        Ok(outlook)
    })
}

fn feerate(args: &Args, config: &SignerConfig, bitcoind: &Bitcoind) -> Result<FeeRate, Error> {
    match args.fee_rate {
        Some(rate) => Ok(FeeRate::from_sat_per_vb(rate).unwrap_or(FeeRate::MAX).min(highest_feerate(&config.rules))),
        None => estimate(bitcoind, config.network, &config.rules),
    }
}

fn show(rescue: &Rescue<'_>, outlook: &Outlook, feerate: FeeRate) {
    let (mut amount_sat, mut fee_sat) = (0, 0);
    for task in &outlook.tasks {
        let when = match task.from <= outlook.height + 1 {
            true => "now".to_owned(),
            false => format!("in block {}", task.from),
        };
        println!("{}: {}sat, {when}: {task}", task.channel(), task.amount.to_sat());
        amount_sat += task.amount.to_sat();
        fee_sat += task.fee.to_sat();
    }
    outlook.lost.iter().for_each(|why| println!("Not possible: {why}"));
    if outlook.gone > 0 {
        println!(
            "{} more channels were closed long ago, or never opened. --from-block makes the search begin earlier.",
            outlook.gone
        );
    }
    if !outlook.tasks.is_empty() {
        let home = Address::from_script(&rescue.home, rescue.network).map(|home| home.to_string()).unwrap_or_default();
        println!(
            "{amount_sat}sat go to {home}, less fees of about {fee_sat}sat at {} sat/vB.",
            feerate.to_sat_per_vb_ceil()
        );
    }
}

fn wait_for_block(bitcoind: &Bitcoind, height: u32) {
    for _ in 0..POLLS {
        match bitcoind.tip() {
            Ok(tip) if tip.height == height => thread::sleep(POLL),
            // The next round reports an error.
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_that_was_not_found_may_hold_coins() {
        let mut outlook = Outlook::default();
        assert_eq!(conclusion(&outlook, true), NOTHING_LEFT);
        outlook.gone = 1;
        assert_eq!(conclusion(&outlook, true), MAY_BE_OPEN);
    }
}
