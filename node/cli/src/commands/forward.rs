//! `holdfast forward`.

use holdfast_proto::node::v1;

use crate::{
    cluster::{Call, Client, Cluster},
    commands::{Page, page},
    failure::Failure,
    names::ChannelName,
    output::Output,
    shown::{self, fields},
    values::When,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List forwarded payments, newest first, with totals
    List {
        #[command(flatten)]
        page: Page,
        /// Only forwards settled at or after this time: 2026-01-31 (UTC), or 30d for 30 days ago [default for the
        /// totals: 24h]
        #[arg(long, value_name = "WHEN")]
        since: Option<When>,
        /// Only forwards settled before this time
        #[arg(long, value_name = "WHEN")]
        until: Option<When>,
        /// Only forwards that came in or went out through this channel
        #[arg(long, value_name = "CHANNEL_ID")]
        channel: Option<ChannelName>,
    },
    /// Show whether the node forwards payments
    Status,
    /// Refuse new forwards from now on, also after a failover. Your own payments go on
    Disable,
    /// Forward payments again
    Enable,
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let (Page { limit, page_token }, since, until, channel) = match self {
            Self::List { page, since, until, channel } => (page, since, until, channel),
            Self::Status => {
                let call = async |mut c: Client| c.get_forwarding(v1::GetForwardingRequest {}).await;
                return Ok(state(cluster.on_leader(Call::Quick(None), call).await?));
            }
            Self::Disable => return switch(cluster, false).await,
            Self::Enable => return switch(cluster, true).await,
        };
        let request = v1::ListForwardsRequest {
            page_size: limit,
            page_token,
            since: since.map(|when| when.0),
            until: until.map(|when| when.0),
            channel_id: match channel {
                Some(name) => name.id(cluster).await?,
                None => String::new(),
            },
            include_totals: true,
            ..Default::default()
        };
        let list = cluster.on_any(async |mut c| c.list_forwards(request.clone()).await).await?;
        let totals = shown::json(&list.totals.unwrap_or_default());
        let columns =
            ["sequence", "settle_time", "incoming_channel_id", "outgoing_channel_id", "amount_msat", "fee_msat"];
        let (mut json, text) = page("forwards", shown::all(&list.forwards), &columns, &list.next_page_token);
        let sums = fields(&totals, &["since", "forward_count", "amount_msat", "fee_msat"]);
        json["totals"] = totals;
        Ok(Output::ok(json, format!("{text}\ntotals:\n{sums}")))
    }
}

async fn switch(cluster: &Cluster, enabled: bool) -> Result<Output, Failure> {
    let call = async |mut c: Client| c.set_forwarding(v1::SetForwardingRequest { enabled: Some(enabled) }).await;
    Ok(state(cluster.on_leader(Call::Patient(None), call).await?))
}

fn state(forwarding: v1::Forwarding) -> Output {
    let text = if forwarding.enabled { "forwarding is on" } else { "forwarding is off" };
    Output::ok(shown::json(&forwarding), text.to_owned())
}
