//! `holdfast front`.

use holdfast_proto::node::v1;
use serde_json::{Value, json};

use crate::{
    cluster::{Call, Client, Cluster, pages},
    failure::Failure,
    output::Output,
    shown::{self, table},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the fronts that follow the leader, and those that are cut off
    List,
    /// End all connections of a front at once, and refuse it from now on
    Cut {
        /// The name in the front's certificate
        name: String,
    },
    /// Let a front that was cut off connect again
    Admit {
        /// The name in the front's certificate
        name: String,
    },
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::List => {
                let (fronts, text) = list(cluster).await?;
                Ok(Output::ok(json!({ "fronts": fronts }), text))
            }
            Self::Cut { name } => {
                let call = async |mut c: Client| c.cut_front(v1::CutFrontRequest { name: name.clone() }).await;
                let was_connected = cluster.on_leader(Call::Patient(None), call).await?.was_connected;
                let text = match was_connected {
                    true => format!("cut off {name}; `holdfast front admit {name}` undoes this"),
                    false => {
                        format!(
                            "WARNING: no front called {name} was connected. The name is refused from now on. \
                         Did you mean another?\n\n{}",
                            list(cluster).await?.1
                        )
                    }
                };
                Ok(Output::ok(json!({ "name": name, "was_connected": was_connected }), text))
            }
            Self::Admit { name } => {
                let call = async |mut c: Client| c.admit_front(v1::AdmitFrontRequest { name: name.clone() }).await;
                let was_cut = cluster.on_leader(Call::Patient(None), call).await?.was_cut;
                let text =
                    if was_cut { format!("{name} may connect again") } else { format!("{name} was not cut off") };
                Ok(Output::ok(json!({ "name": name, "was_cut": was_cut }), text))
            }
        }
    }
}

/// All fronts, as JSON and as a table.
async fn list(cluster: &Cluster) -> Result<(Vec<Value>, String), Failure> {
    let fronts = pages(async |page_token: String| {
        let request = v1::ListFrontsRequest { page_token, ..Default::default() };
        let list =
            cluster.on_leader(Call::Quick(None), async |mut c: Client| c.list_fronts(request.clone()).await).await?;
        Ok((list.fronts, list.next_page_token))
    });
    let fronts = shown::all(&fronts.await?);
    let mut text = table(&fronts, &["name", "state", "peer_count"], "");
    if !fronts.iter().any(|front| front["state"] == "connected") {
        text += "WARNING: no front is connected, so no peer can connect. Start a front, and read its log\n";
    }
    Ok((fronts, text))
}
