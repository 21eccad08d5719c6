//! `holdfast-signer recover`: looks at what is left of the keys and the guard, and makes a signer that starts.
//!
//! It mends the keys, then the guard, then the recorded node id, and each only if needed. So you can repeat it after an
//! interruption.

use std::{fs, path::PathBuf, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::{self, Seed},
    guard::{Entry, Guard, GuardStore, Subject, accept_loss, claimed_node, place},
    harden::confine,
    keys::NodeKeys,
    private_file,
    rules::{
        channel::{Bytes, Point},
        node::NodeState,
        spending::Books,
    },
    seed::backup,
};
use zeroize::Zeroizing;

use super::{
    confirm::{ask, confirm},
    directory::{Directory, must_own},
    failure::{Exit, Failure},
    guard, keys, mark, node_id,
    reseal::reseal,
    share,
};

/// Stop all signers first. It says what it has found and what will come back, and asks before it changes anything.
#[derive(clap::Args)]
#[command(after_help = "\
Example, on a new machine:
  holdfast-signer recover --expect-node-id 02ab... a.txt b.txt c.txt

Continue with `holdfast recover`: docs/how-to/recover.md.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// The id that the node had. Needed if this machine has not recorded it
    #[arg(long, value_name = "ID")]
    expect_node_id: Option<PublicKey>,
    /// Give up the node id, because the PKCS#11 token that made the node key is lost, with all its clones
    #[arg(long, requires = "shares")]
    as_another_node: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Shares of the seed's backup. Needed if the keys do not open
    #[arg(value_name = "SHARE")]
    shares: Vec<PathBuf>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    must_own(&config.data_dir)?;
    let recorded = node_id::path(&config.data_dir).exists().then(|| node_id::read(&config.data_dir)).transpose()?;
    let node = Node::identify(args, &config, recorded)?;
    let directory = Directory::make(&config.data_dir)?;
    let confined = confine(directory.may_go(config.allowed_with_keys()?))?;

    if node.id != node.former && keys::prove(&config, &node.former).is_ok() {
        return Err(Failure::new(Exit::Usage, "the PKCS#11 token still has the node key: leave out --as-another-node"));
    }
    let (key, to_seal) = match (keys::prove(&config, &node.id), &node.seed) {
        (Ok(keys), _) => {
            println!("keys: they open");
            (keys.guard_key, None)
        }
        (Err(why), Some(seed)) => {
            println!("keys: they do not open ({why}), so the shares restore the seed");
            (NodeKeys::new(seed.clone(), config.network)?.guard_records_key(), Some(seed))
        }
        (Err(why), None) => return Err(why.and("fix that, or name the shares of the seed's backup")),
    };
    if let (Some(_), CustodyConfig::File(file)) = (to_seal, &config.custody) {
        private_file::read_line(&file.passphrase_file, "passphrase file")
            .map_err(|why| Failure::from(why).and("if the passphrase is lost, write a new one into that file"))?;
    }
    let remains = Remains::examine(&config, &node, key)?;
    println!("{}", remains.outlook(&node));
    if to_seal.is_some() || remains.loss.is_some() || remains.owner != point(&node.id) {
        ask(args.yes)?;
    }

    if let Some(seed) = to_seal {
        config.custody.check_for_making().map_err(|why| Failure::new(Exit::Config, why))?;
        let restore = |to: &SignerConfig| Ok(custody::restore(&to.custody, to.network, &to.data_dir, &node.id, seed)?);
        if let Some(old) = reseal(&config, &node.id, seed, restore)? {
            println!("the former sealed seed is now {}", old.display());
        }
    }
    confined.seal()?;
    remains.mend(point(&node.id))?;
    if recorded != Some(node.id) {
        if recorded.is_some() {
            let path = node_id::path(&config.data_dir);
            fs::remove_file(&path).map_err(|error| Failure::cannot_write(&path, error))?;
        }
        node_id::record(&config.data_dir, &node.id)?;
    }
    directory.keep();
    if node.id != node.former {
        println!("Commands and gateways that pin the node id need the new output of `holdfast-signer pins`.");
    }
    let database = if node.id == node.former { "" } else { " with a new, empty database" };
    println!(
        "This signer of node {} is ready. Start it, then the replicas{database}, and run `holdfast recover`.",
        node.id
    );
    Ok(())
}

/// The node to recover.
struct Node {
    former: PublicKey,
    /// Differs from `former` if the node key was lost with its token.
    id: PublicKey,
    /// From the shares.
    seed: Option<Seed>,
}

impl Node {
    fn identify(args: &Args, config: &SignerConfig, recorded: Option<PublicKey>) -> Result<Self, Failure> {
        let expected = args.expect_node_id.or(recorded);
        let shares = args.shares.iter().map(|path| share::read(path)).collect::<Result<Vec<_>, _>>()?;
        let node = match (shares.first().map(backup::Share::common), expected) {
            (None, Some(id)) => Self { former: id, id, seed: None },
            (None, None) => {
                let why = "this machine knows no node: name the shares of the seed's backup, and --expect-node-id";
                return Err(Failure::new(Exit::Usage, why));
            }
            (Some(common), _) => {
                share::check_network(common, config.network)?;
                let (seed, derived) = backup::join_as_another_node(&shares)?;
                if expected != Some(derived) {
                    confirm(&common.node_id, config.network, expected.as_ref())?;
                }
                let id = if args.as_another_node || recorded == Some(derived) { derived } else { common.node_id };
                Self { former: common.node_id, id, seed: Some(seed) }
            }
        };
        match recorded.filter(|recorded| ![node.former, node.id].contains(recorded)) {
            Some(other) => Err(Failure::new(Exit::Data, format!("this machine is a signer of another node, {other}"))),
            None => Ok(node),
        }
    }
}

/// What is left of the guard.
struct Remains<'a> {
    config: &'a SignerConfig,
    key: Zeroizing<[u8; 32]>,
    mark: Vec<u8>,
    store: Option<Arc<dyn GuardStore>>,
    owner: Point,
    /// Why the channels cannot continue with it.
    loss: Option<String>,
    channels: usize,
}

impl<'a> Remains<'a> {
    fn examine(config: &'a SignerConfig, node: &Node, key: Zeroizing<[u8; 32]>) -> Result<Self, Failure> {
        let (mark, loss) = (mark::read(&config.data_dir)?, Some("it is missing".to_owned()));
        let mut remains = Self { config, key, mark, store: None, owner: point(&node.id), loss, channels: 0 };
        if guard::is_absent(config) {
            return Ok(remains);
        }
        let store = guard::open(config, &remains.key, &node.former)?;
        if claimed_node(&*store)? == Some(point(&node.former)) {
            remains.owner = point(&node.former);
        }
        let guard = remains.open(&store)?;
        guard.show_mark(&remains.mark)?;
        let is_new = guard.node().term.newest == 0 && guard.accepted_losses() == 0;
        let loss = guard.unaccepted_loss().or_else(|| is_new.then(|| "no replica has used it".to_owned()));
        let channels = guard.look(|draft| draft.channels().filter(|(_, channel)| !channel.lost).count());
        Ok(Self { store: Some(store), loss, channels, ..remains })
    }

    fn outlook(&self, node: &Node) -> String {
        let found = match &self.loss {
            Some(why) => format!("{why}. If a newer copy exists, stop here and put it back: this cannot be undone"),
            None => format!(
                "it has {} channels. If it comes from a backup, run `holdfast-signer guard accept-loss` next",
                self.channels
            ),
        };
        let channels = match (self.loss.is_some(), node.id == node.former) {
            (false, true) => "those that the guard has can continue",
            (true, true) => "the node asks the peers to close them. If a peer is gone, your balance waits for it",
            (false, false) => {
                "the peers do not know the new node id. `holdfast-signer rescue` closes those that the guard has"
            }
            (true, false) => {
                "the peers do not know the new node id. Your balances come back when their operators force-close"
            }
        };
        let place = place::describe(&self.config.guard, &self.config.data_dir);
        format!("guard in {place}: {found}\nwallet: all UTXOs come back\nchannels: {channels}")
    }

    fn mend(&self, node_id: Point) -> Result<(), Failure> {
        let create = || place::create(&self.config.guard, &self.config.data_dir);
        let store = self.store.clone().map_or_else(create, Ok)?;
        if self.loss.is_some() {
            // Gives an empty store its first record.
            drop(self.open(&store)?);
            accept_loss(&*store, &self.key, &self.mark)?;
        }
        if self.owner != node_id {
            // The channels' keys derive from the seed, so their records hold for the new node.
            self.open(&store)?.decide(|draft| {
                let node = NodeState { node_id, ..draft.node().clone() };
                draft.set_node(node);
                let (caller, call) = ("holdfast-signer recover".into(), "change-node-id".into());
                draft.enter(Entry { caller, call, subject: Subject::default(), refusal: None });
                Ok(())
            })?;
        }
        Ok(())
    }

    fn open(&self, store: &Arc<dyn GuardStore>) -> Result<Guard, Failure> {
        Ok(Guard::open(Arc::clone(store), &self.key, self.owner, &self.config.network.to_string())?)
    }
}

fn point(node_id: &PublicKey) -> Point {
    Bytes(node_id.serialize())
}
