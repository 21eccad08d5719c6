//! `holdfast channel`.

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::json;

use super::rebalance::Rebalance;
use crate::{
    cluster::{Call, Client, Cluster},
    confirm,
    failure::Failure,
    idempotency::Once,
    key_files::Spellings,
    names::{self, ChannelName},
    orders::{self, LIFETIME, terms},
    output::Output,
    shown::{self, fields, table},
    values::{Amount, FeeRate, Peer},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List channels that are pending, ready or closing cooperatively
    List {
        /// List the closed channels instead
        #[arg(long)]
        closed: bool,
    },
    /// Show a channel, even if it has closed
    Show {
        /// The channel's id, short channel id or funding outpoint
        channel_id: ChannelName,
    },
    /// Open a channel, funded from the on-chain balance
    Open(Open),
    /// Close a channel, with the peer's agreement or by force
    Close(Close),
    /// Move money from one channel to another, in steps that the daily allowance covers
    #[command(
        after_help = "--max-fee is for all steps together. Repeat the command with its idempotency key to continue."
    )]
    Rebalance(Rebalance),
    /// Set the fees for forwarding over a channel
    SetPolicy {
        /// The channel's id, short channel id or funding outpoint
        channel_id: ChannelName,
        /// Fixed fee per payment
        #[arg(long, value_name = "AMOUNT")]
        base_fee: Option<Amount>,
        /// Proportional fee, in parts per million of the amount
        #[arg(long, value_name = "PPM")]
        fee_ppm: Option<i32>,
        /// Blocks between the deadlines of the incoming and the outgoing HTLC
        #[arg(long, value_name = "BLOCKS")]
        cltv_delta: Option<i32>,
    },
}

#[derive(Debug, clap::Args)]
pub struct Open {
    /// NODE_ID, or NODE_ID@HOST:PORT if the peer is not connected
    peer: Peer,
    /// Capacity of the channel, such as 1000000sat
    capacity: Amount,
    /// Amount to give to the peer when the channel opens
    #[arg(long, value_name = "AMOUNT", default_value = "0sat")]
    push: Amount,
    /// Announce the channel to the network
    #[arg(long)]
    announce: bool,
    /// Fee rate of the funding transaction [default: bitcoind's estimate for twelve blocks]
    #[arg(long, value_name = "SAT/VB")]
    fee_rate: Option<FeeRate>,
    /// Smallest HTLC that the peer may send [default: 1msat]
    #[arg(long, value_name = "AMOUNT")]
    min_htlc: Option<Amount>,
    /// How many HTLCs the peer may have in flight, at most 483 [default: the node's `channels.max_htlcs`]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..=483))]
    max_htlcs: Option<i32>,
    /// Share of the capacity that the peer may have in flight [default: 100]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(i32).range(1..=100))]
    max_in_flight: Option<i32>,
    #[command(flatten)]
    once: Once,
    #[command(flatten)]
    consent: confirm::Consent,
}

#[derive(Debug, clap::Args)]
pub struct Close {
    /// The channel's id, short channel id or funding outpoint
    channel_id: ChannelName,
    /// Close without the peer: broadcast the commitment transaction. Your money is locked until its delay has passed
    #[arg(long, conflicts_with_all = ["to", "fee_rate"])]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long, requires = "force")]
    yes: bool,
    /// Pay the node's balance to this address, which the signer must allow, or `cold` for its cold descriptor [default: the wallet]
    #[arg(long, value_name = "ADDRESS")]
    to: Option<String>,
    /// Fee rate to propose for the closing transaction
    #[arg(long, value_name = "SAT/VB")]
    fee_rate: Option<FeeRate>,
}

const SHOWN: [&str; 21] = [
    "channel_id",
    "state",
    "close_reason",
    "close_kind",
    "closing_txid",
    "refusal",
    "usable",
    "counterparty",
    "initiator",
    "announced",
    "channel_type",
    "funding_outpoint",
    "short_channel_id",
    "capacity_sat",
    "outbound_msat",
    "inbound_msat",
    "pending_htlc_count",
    "base_fee_msat",
    "fee_ppm",
    "cltv_delta",
    "user_channel_id",
];

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::List { closed } => {
                let channels = names::channels(cluster, closed).await?;
                let (notes, channels) = (refusals(&channels), shown::all(&channels));
                let columns = [
                    "channel_id",
                    "counterparty",
                    "state",
                    "usable",
                    "capacity_sat",
                    "outbound_msat",
                    "inbound_msat",
                    "pending_htlc_count",
                    "short_channel_id",
                ];
                let of_closed =
                    ["channel_id", "counterparty", "capacity_sat", "close_time", "close_kind", "closing_txid"];
                let text = table(&channels, if closed { &of_closed[..] } else { &columns }, "no channels") + &notes;
                Ok(Output::ok(json!({ "channels": channels }), text))
            }
            Self::Show { channel_id: name } => {
                let channel_id = name.id(cluster).await?;
                let request = v1::GetChannelRequest { channel_id, ..Default::default() };
                let call = async |mut c: Client| c.get_channel(request.clone()).await;
                Ok(channel(&cluster.on_leader(Call::Quick(None), call).await?))
            }
            Self::Open(open) => open.run(cluster).await,
            Self::Close(close) => close.run(cluster).await,
            Self::Rebalance(rebalance) => rebalance.run(cluster).await,
            Self::SetPolicy { channel_id: name, base_fee, fee_ppm, cltv_delta } => {
                let channel_id = name.id(cluster).await?;
                let base_fee_msat = base_fee
                    .map(|fee| i32::try_from(fee.msat))
                    .transpose()
                    .map_err(|_| Failure::new(Exit::Usage, "--base-fee must be at most 2147483647msat"))?;
                let request = v1::SetChannelPolicyRequest { channel_id, base_fee_msat, fee_ppm, cltv_delta };
                let call = async |mut c: Client| c.set_channel_policy(request.clone()).await;
                let channel = shown::json(&cluster.on_leader(Call::Patient(None), call).await?);
                let text = fields(&channel, &["base_fee_msat", "fee_ppm", "cltv_delta"]);
                Ok(Output::ok(channel, text))
            }
        }
    }
}

/// A paragraph for each channel that a refusal holds. They are too long for a column.
fn refusals(channels: &[v1::Channel]) -> String {
    let held = channels.iter().filter(|channel| !channel.refusal.is_empty());
    let note = |channel: &v1::Channel| format!("channel {} is stopped: {}", channel.channel_id, channel.refusal);
    held.map(|channel| format!("\n{}\n", shown::printable(&shown::sentence(&note(channel))))).collect()
}

fn channel(channel: &v1::Channel) -> Output {
    let channel = shown::json(channel);
    let text = fields(&channel, &SHOWN);
    Output::ok(channel, text)
}

impl Open {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let node_id = &self.peer.node_id.0;
        if self.push.msat > 0 {
            self.consent
                .ask(cluster, &format!("Give {} to {node_id} with this channel?", shown::msat(self.push.msat)))?;
        }
        let command = Spellings::new(format!("open {node_id} {}", self.capacity.msat));
        let key = self.once.stored_key(cluster, &command).await?;
        let capacity_sat = self.capacity.whole_sat();
        let (push_msat, rate) = (self.push.msat.unsigned_abs(), self.fee_rate.map(|rate| rate.0));
        let open =
            capacity_sat.map(|sat| terms::once(&key.to_string(), terms::open(sat.unsigned_abs(), push_msat, rate)));
        let request = v1::OpenChannelRequest {
            node_id: self.peer.node_id.0,
            address: self.peer.address.map(|address| address.to_string()).unwrap_or_default(),
            capacity_sat: capacity_sat
                .ok_or_else(|| Failure::new(Exit::Usage, "the capacity must be in whole satoshi"))?,
            push_msat: self.push.msat,
            announce: self.announce,
            fee_rate_sat_per_vb: self.fee_rate.map(|rate| rate.0),
            min_htlc_msat: self.min_htlc.map(|amount| amount.msat),
            max_htlcs: self.max_htlcs,
            max_in_flight_percent: self.max_in_flight,
            idempotency_key: key.to_string(),
            order: orders::sign_terms(cluster, open, LIFETIME).await?,
        };
        let call = async |mut c: Client| c.open_channel(request.clone()).await;
        let opened = cluster.on_leader(Call::Patient(Some(&key)), call).await?;
        let mut output = channel(&opened);
        if opened.funding_outpoint.is_empty() {
            output.text += &format!(
                "\nthe peer has not agreed yet: repeat the command with `--idempotency-key {key}` to see the outcome"
            );
            output.exit = Exit::TryAgain;
        }
        Ok(output)
    }
}

impl Close {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let channel_id = self.channel_id.id(cluster).await?;
        if self.force && !self.yes {
            if !confirm::has_reader(cluster) {
                let message =
                    "closing by force cannot be undone, and there is no terminal to confirm it; nothing was done";
                return Err(Failure::new(Exit::Usage, message).hint("if you mean it, repeat it with --yes"));
            }
            confirm::confirm(&format!(
                "Close channel {channel_id} by force?\n\
                 This cannot be undone. The node's balance is locked until the channel's delay has passed, HTLCs in \
                 flight are settled on chain, and the node pays the fees. Without --force the peer is asked instead."
            ))?;
        }
        let request = v1::CloseChannelRequest {
            order: orders::sign_terms(cluster, self.fee_rate.map(|rate| terms::fee(rate.0)), LIFETIME).await?,
            channel_id,
            force: self.force,
            address: self.to.unwrap_or_default(),
            fee_rate_sat_per_vb: self.fee_rate.map(|rate| rate.0),
        };
        let call = async |mut c: Client| c.close_channel(request.clone()).await;
        Ok(channel(&cluster.on_leader(Call::Patient(None), call).await?))
    }
}
