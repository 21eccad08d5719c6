//! `holdfast funding`.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    str::FromStr,
};

use bitcoin::{Address, Transaction, consensus::encode::serialize_hex};
use holdfast_client::{Pins, WalletFile, fundings};
use holdfast_ops::exit::Exit;
use holdfast_proto::{
    fundings::{FundingId, Proposal},
    node::{signed, v1},
};
use serde_json::{Value, json};

use crate::{
    cluster::{Call, Client, Cluster},
    failure::Failure,
    idempotency::Once,
    key_files::Spellings,
    orders::{self, LIFETIME, terms},
    output::Output,
    shown::{self, fields, table},
    values::{Amount, FeeRate, Peer},
};

/// A PSBT may contain the whole parent of each input.
const LARGEST_FILE: u64 = 32 << 20;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Open channels with one transaction, all or none
    Open(Open),
    /// Have the peers sign for your unsigned PSBT, and check that the signers hold every commitment
    Verify {
        /// As `funding open` has printed it
        funding_id: FundingId,
        /// The PSBT, as your wallet has saved it
        file: PathBuf,
    },
    /// Broadcast the signed transaction, if the signers have confirmed it
    Publish {
        /// As `funding open` has printed it
        funding_id: FundingId,
        /// The signed PSBT or transaction
        file: PathBuf,
    },
    /// Close the channels of a funding that is not published
    Cancel {
        /// From `funding list`
        funding_id: FundingId,
    },
    /// Show a funding, even if it has ended
    Show {
        /// From `funding list`
        funding_id: FundingId,
    },
    /// List the fundings that have not ended
    List,
}

#[derive(Debug, clap::Args)]
pub struct Open {
    /// NODE_ID=CAPACITY, or NODE_ID@HOST:PORT=CAPACITY if the peer is not connected
    #[arg(required = true)]
    channels: Vec<Wanted>,
    /// Pay from another wallet: prints the addresses for its PSBT
    #[arg(long, conflicts_with = "fee_rate")]
    psbt: bool,
    /// Announce the channels to the network
    #[arg(long)]
    announce: bool,
    /// Fee rate of the transaction [default: bitcoind's estimate for twelve blocks]
    #[arg(long, value_name = "SAT/VB")]
    fee_rate: Option<FeeRate>,
    #[command(flatten)]
    once: Once,
}

#[derive(Clone, Debug)]
struct Wanted {
    peer: Peer,
    capacity_sat: i64,
}

impl FromStr for Wanted {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (peer, capacity) = text.rsplit_once('=').ok_or("needs a capacity, such as NODE_ID=1000000sat")?;
        let capacity_sat = capacity.parse::<Amount>()?.whole_sat().ok_or("the capacity must be in whole satoshi")?;
        Ok(Self { peer: peer.parse()?, capacity_sat })
    }
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Open(open) => open.run(cluster).await,
            Self::Verify { funding_id, file } => verify(cluster, funding_id, &file).await,
            Self::Publish { funding_id, file } => publish(cluster, funding_id, &file).await,
            Self::Cancel { funding_id } => {
                let request = v1::CancelFundingRequest { funding_id: funding_id.to_string() };
                let call = async |mut c: Client| c.cancel_funding(request.clone()).await;
                Ok(show(&cluster.on_leader(Call::Patient(None), call).await?, "channel_id"))
            }
            Self::Show { funding_id } => {
                let funding = get(cluster, funding_id).await?;
                cluster.with_pins(|_| fundings::check_outputs(funding_id, &funding))?;
                Ok(show(&funding, "channel_id"))
            }
            Self::List => {
                let call = async |mut c: Client| c.get_pending_fundings(v1::GetPendingFundingsRequest {}).await;
                let all = shown::all(&cluster.on_leader(Call::Quick(None), call).await?.fundings);
                let text = table(&all, &["funding_id", "state", "external", "txid"], "no fundings");
                Ok(Output::ok(json!({ "fundings": all }), text))
            }
        }
    }
}

impl Open {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        if self.psbt {
            pins(cluster)?;
        }
        // A second funding from another wallet moves nothing until its PSBT is signed.
        let key = if self.psbt {
            self.once.key()?
        } else {
            let named = |wanted: &Wanted| format!("{}={}", wanted.peer.node_id.0, wanted.capacity_sat);
            let mut channels: Vec<_> = self.channels.iter().map(named).collect();
            channels.sort();
            self.once.stored_key(cluster, &Spellings::new(format!("fund {}", channels.join(" ")))).await?
        };
        let rate = self.fee_rate.map(|rate| rate.0);
        let id = FundingId::of_key(&key.to_string(), self.channels.len());
        let mut channels = Vec::new();
        for Wanted { peer, capacity_sat } in self.channels {
            let order = terms::open(capacity_sat.unsigned_abs(), 0, rate.filter(|_| channels.is_empty()));
            let order = terms::once(&format!("{key} {}", channels.len()), order);
            channels.push(v1::OpenChannelRequest {
                node_id: peer.node_id.0,
                address: peer.address.map(|address| address.to_string()).unwrap_or_default(),
                capacity_sat,
                announce: self.announce,
                order: orders::sign_terms(cluster, Some(order), LIFETIME).await?,
                ..Default::default()
            });
        }
        let request = v1::OpenChannelsRequest {
            channels,
            external: self.psbt,
            fee_rate_sat_per_vb: rate,
            idempotency_key: key.to_string(),
            funding_id: id.to_string(),
        };
        let call = async |mut c: Client| c.open_channels(request.clone()).await;
        let funding = cluster.on_leader(Call::Patient(Some(&key)), call).await?;
        cluster.with_pins(|_| fundings::check_new(&request, &funding))?;
        let is_payable = self.psbt && funding.state() == v1::FundingState::NeedsPsbt;
        let mut output = show(&funding, if is_payable { "address" } else { "channel_id" });
        if is_payable {
            output.text += &format!(
                "\n\nMake a PSBT that pays these amounts, but do not sign or broadcast it. Within ten minutes, run\n  \
                 holdfast funding verify {id} FILE"
            );
        } else if funding.state() == v1::FundingState::Negotiating {
            output.text += &format!("\n\na peer has not agreed yet: repeat the command with `--idempotency-key {key}`");
            output.exit = Exit::TryAgain;
        }
        Ok(output)
    }
}

/// Shows only what the file and the signers say.
async fn verify(cluster: &Cluster, id: FundingId, file: &Path) -> Result<Output, Failure> {
    let proposal = read(file, |saved| saved.proposal())?;
    let (network, tx) = (pins(cluster)?.network(), proposal.transaction());
    let funding = propose(cluster, id, &proposal).await?;
    must_be_confirmed(cluster, id, tx, &funding)?;
    let output = |(index, output): (i32, &bitcoin::TxOut)| {
        let (script, is_channel) =
            (&output.script_pubkey, funding.outputs.iter().any(|of| of.output_index == Some(index)));
        json!({
            "address": Address::from_script(script, network).map_or_else(|_| script.to_hex_string(), |it| it.to_string()),
            "amount_sat": signed(output.value.to_sat()),
            "pays": if is_channel { "channel" } else { "other" },
        })
    };
    let outputs: Vec<Value> = (0..).zip(&tx.output).map(output).collect();
    let json = json!({ "txid": tx.compute_txid().to_string(), "fee_sat": proposal.fee_sat(), "outputs": outputs });
    let text = format!(
        "{}\n\n{}\n\nThe signers hold a commitment for every channel. Sign exactly this transaction, and never replace it \
         to raise its fee. Then run\n  holdfast funding publish {id} FILE",
        fields(&json, &["txid", "fee_sat"]).trim_end(),
        table(&outputs, &["pays", "address", "amount_sat"], "").trim_end(),
    );
    Ok(Output::ok(json, text))
}

async fn publish(cluster: &Cluster, id: FundingId, file: &Path) -> Result<Output, Failure> {
    let tx = read(file, WalletFile::signed)?;
    must_be_confirmed(cluster, id, &tx, &get(cluster, id).await?)?;
    let request = v1::PublishFundingRequest { funding_id: id.to_string(), transaction: serialize_hex(&tx) };
    let call = async |mut c: Client| c.publish_funding(request.clone()).await;
    Ok(show(&cluster.on_leader(Call::Patient(None), call).await?, "channel_id"))
}

async fn propose(cluster: &Cluster, id: FundingId, proposal: &Proposal) -> Result<v1::Funding, Failure> {
    let request = v1::ProposeFundingRequest { funding_id: id.to_string(), psbt: proposal.psbt().serialize() };
    let call = async |mut c: Client| c.propose_funding(request.clone()).await;
    let funding = cluster.on_leader(Call::Patient(None), call).await?;
    match funding.state() {
        v1::FundingState::Negotiating => {
            Err(Failure::new(Exit::TryAgain, "a peer has not signed yet").hint("repeat the command before you sign"))
        }
        _ => Ok(funding),
    }
}

async fn get(cluster: &Cluster, id: FundingId) -> Result<v1::Funding, Failure> {
    let call = async |mut c: Client| c.get_funding(v1::GetFundingRequest { funding_id: id.to_string() }).await;
    cluster.on_leader(Call::Quick(None), call).await
}

fn must_be_confirmed(cluster: &Cluster, id: FundingId, tx: &Transaction, funding: &v1::Funding) -> Result<(), Failure> {
    if let Some(why) = fundings::obstacle(funding, tx.compute_txid()) {
        return Err(Failure::new(Exit::Data, shown::printable(&why)));
    }
    let checked = fundings::check_confirmation(pins(cluster)?, id, tx.compute_txid(), funding);
    checked.map_err(|mismatch| Failure::new(Exit::NoPermission, mismatch.to_string()))
}

fn pins(cluster: &Cluster) -> Result<&Pins, Failure> {
    cluster.pins().ok_or_else(|| {
        Failure::new(Exit::Config, "without `pins`, the signers' confirmation cannot be checked")
            .hint("save what `holdfast-signer pins` prints, and name that file as `pins` in your configuration")
    })
}

fn read<T>(path: &Path, take: impl FnOnce(WalletFile) -> Result<T, String>) -> Result<T, Failure> {
    let mut saved = Vec::new();
    let read = File::open(path).and_then(|file| file.take(LARGEST_FILE).read_to_end(&mut saved));
    read.map_err(|error| Failure::new(Exit::NoInput, format!("cannot read {}: {error}", path.display())))?;
    WalletFile::parse(&saved)
        .and_then(take)
        .map_err(|why| Failure::new(Exit::Data, format!("{}: {why}", path.display())))
}

fn show(funding: &v1::Funding, column: &str) -> Output {
    let json = shown::json(funding);
    let outputs = table(&shown::all(&funding.outputs), &[column, "capacity_sat", "node_id"], "");
    let head = fields(&json, &["funding_id", "state", "failure", "txid"]);
    Output::ok(json, format!("{}\n\n{}", head.trim_end(), outputs.trim_end()))
}
