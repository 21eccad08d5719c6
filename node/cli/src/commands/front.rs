//! `holdfast front`.

use holdfast_proto::node::v1;
use serde_json::json;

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
                let fronts = pages(async |page_token: String| {
                    let request = v1::ListFrontsRequest { page_token, ..Default::default() };
                    let call = async |mut c: Client| c.list_fronts(request.clone()).await;
                    let list = cluster.on_leader(Call::Quick(None), call).await?;
                    Ok((list.fronts, list.next_page_token))
                });
                let fronts = shown::all(&fronts.await?);
                let text = table(&fronts, &["name", "state", "peer_count"], "no front is connected, so no peer is");
                Ok(Output::ok(json!({ "fronts": fronts }), text))
            }
            Self::Cut { name } => {
                let call = async |mut c: Client| c.cut_front(v1::CutFrontRequest { name: name.clone() }).await;
                let was_connected = cluster.on_leader(Call::Patient(None), call).await?.was_connected;
                let text = match was_connected {
                    true => format!("cut off {name}; `holdfast front admit {name}` undoes this"),
                    false => {
                        format!("cut off {name}, which was not connected: check the name with `holdfast front list`")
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
