//! `holdfast-signer guard accept-loss`: lets the signers continue after the guard has lost records.

use std::{path::PathBuf, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::SignerConfig,
    guard::{self, Guard, GuardStore, StoreError, place},
    harden::confine,
    rules::channel::{Bytes, Point},
};
use zeroize::Zeroizing;

use super::{
    super::{confirm::ask, failure::Failure, keys, mark, node_id},
    is_absent, name, open,
};

/// Use it only if you cannot bring back the newest guard: docs/how-to/recover.md shows what to try first.
/// Stop all signers first. No channel can continue afterwards, because nobody knows any more what was signed for it.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer guard accept-loss --config signer.toml")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    let confined = confine(config.allowed_with_keys()?)?;
    let keys = keys::prove(&config, &node_id)?;
    let (point, network) = (Bytes(node_id.serialize()), config.network.to_string());
    let mark = mark::read(&config.data_dir)?;
    let place = name(&config);
    let absent = is_absent(&config);
    let store = match absent {
        true => None,
        false => Some(open(&config, &keys.guard_key, &node_id)?),
    };
    let found = match &store {
        None => "is missing or empty".to_owned(),
        Some(store) => match impairment(store, &keys.guard_key, point, &network, &mark) {
            Ok(None) => {
                "seems complete. Continue only if the signers or replicas say that it has lost records. If the database \
                 comes from the same backup, run `holdfast-signer guard mark-restored` first".to_owned()
            }
            Ok(Some(why)) => format!("is not complete: {why}"),
            Err(error) => format!("is damaged: {error}"),
        },
    };
    confined.seal()?;
    eprint!("{}", explanation(&place, &found, &node_id));
    ask(args.yes)?;
    let store = match store {
        Some(store) => store,
        None => {
            let store = place::create(&config.guard, &config.data_dir)?;
            guard::found(&*store, &keys.guard_key, point, &network)?;
            store
        }
    };
    let channels = guard::accept_loss(&*store, &keys.guard_key, &mark)?;
    println!("the guard in {place} is usable again; {channels} channels can only be closed");
    eprint!("{NEXT_STEPS}");
    Ok(())
}

/// Why the signer would refuse to rely on the guard, if it would.
fn impairment(
    store: &Arc<dyn GuardStore>,
    key: &Zeroizing<[u8; 32]>,
    node_id: Point,
    network: &str,
    mark: &[u8],
) -> Result<Option<String>, StoreError> {
    let guard = Guard::open(Arc::clone(store), key, node_id, network)?;
    // If the store is unavailable, the next step reports it.
    let _ = guard.show_mark(mark);
    Ok(guard.unaccepted_loss())
}

fn explanation(place: &str, found: &str, node_id: &PublicKey) -> String {
    format!(
        "The guard of node {node_id} in {place} {found}.\n\n\
         Accepting the loss cannot be undone:\n\
         - No payment can use the channels that are open now. They can only be closed, by both sides together or by the \
         peer.\n\
         - The node cannot force-close them, because it might publish a revoked state and lose the whole channel.\n\
         - New channels work at once.\n\n\
         First try to bring back the newest copy of the guard: see docs/how-to/recover.md.\n\n"
    )
}

const NEXT_STEPS: &str = "\
Next steps:
  1. Start the signers, then the replicas. If the database is an old copy too, run: holdfast database accept-loss
  2. The node closes each of these channels as soon as its peer is connected. To follow that: holdfast channel list
     If a peer does not answer, or HTLCs are pending, ask the peer's operator to force-close.
  3. Open new channels.
";
