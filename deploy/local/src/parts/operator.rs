//! Calls the API of the replicas with an operator's certificate, and finds the leader.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use bitcoin::secp256k1::PublicKey;
use holdfast_orders::{Bill, LIFETIME};
use holdfast_proto::{
    error::Error,
    identity::Role,
    node::v1::{self, node_client::NodeClient},
    pki::Issued,
    tls::{self, Credentials},
};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

use crate::{
    files::quoted,
    wait::{Probe, wait_for},
};

/// The API of one replica. Cheap to clone.
pub type Client = NodeClient<Channel>;

/// A replica that takes longer to answer counts as hung, and we ask the next one.
const ANSWER: Duration = Duration::from_secs(2);

/// An operator of all replicas. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Operator {
    replicas: Vec<(String, Client)>,
    credentials: Issued,
    cli_configuration: PathBuf,
}

impl Operator {
    /// `replicas` has the name and the API address of each, `signers` only the addresses. Also writes `<folder>/cli.toml`, the configuration of
    /// `holdfast`.
    pub(crate) fn new(
        credentials: &Issued,
        replicas: &[(String, String)],
        signers: &[String],
        folder: &Path,
    ) -> Result<Self> {
        let Issued { certificate, key, ca, .. } = credentials;
        let identity = Credentials::load(certificate, key, ca)?;
        let client = |api: &str| NodeClient::new(tls::connect_lazy(api, &identity, Role::Replica));
        let cli_configuration = folder.join("cli.toml");
        let endpoints: Vec<String> = replicas.iter().map(|(_, api)| format!("\"{api}\"")).collect();
        let content = format!(
            "endpoints = [{}]\nsigners = {signers:?}\ncertificate = {}\nkey = {}\nca = {}\n",
            endpoints.join(", "),
            quoted(certificate),
            quoted(key),
            quoted(ca)
        );
        fs::write(&cli_configuration, content)?;
        let replicas = replicas.iter().map(|(name, api)| (name.clone(), client(api))).collect();
        Ok(Self { replicas, credentials: credentials.clone(), cli_configuration })
    }

    /// The operator's certificate.
    pub fn credentials(&self) -> &Issued {
        &self.credentials
    }

    /// Orders a node to pay an invoice, an offer or a payment hash, with the default fee limit.
    pub fn order(&self, node_id: PublicKey, bill: &str, amount_msat: Option<u64>) -> Result<Vec<u8>> {
        let Issued { certificate, key, ca, .. } = &self.credentials;
        let payment = Bill::parse(bill).and_then(|bill| bill.order(amount_msat, None));
        let payment = payment.with_context(|| format!("{bill} is no bill with an amount"))?;
        Ok(holdfast_orders::sign(&Credentials::load(certificate, key, ca)?, &node_id.serialize(), LIFETIME, payment)?)
    }

    /// The file for `holdfast --config`, with all replicas and the operator's certificate.
    pub fn cli_configuration(&self) -> &Path {
        &self.cli_configuration
    }

    /// The API of one replica, whether it leads or not.
    pub fn replica(&self, index: usize) -> Client {
        self.replicas[index].1.clone()
    }

    /// Asks every replica once whether it leads.
    pub async fn find_leader(&self) -> Result<Probe<(usize, Client)>> {
        Ok(self.leaders_info().await.map(|(index, _)| (index, self.replica(index))))
    }

    /// Asks every replica once, and returns the index and the answer of the one that leads.
    pub(crate) async fn leaders_info(&self) -> Probe<(usize, v1::GetInfoResponse)> {
        let mut seen = Vec::new();
        for (index, (name, client)) in self.replicas.iter().enumerate() {
            match timeout(ANSWER, client.clone().get_info(v1::GetInfoRequest {})).await {
                Ok(Ok(info)) if info.get_ref().leading => return Probe::Ready((index, info.into_inner())),
                Ok(Ok(info)) => seen.push(format!("{name} stands by in term {}", info.get_ref().term)),
                Ok(Err(status)) => seen.push(format!("{name}: {}", Error::from(status))),
                Err(_) => seen.push(format!("{name} does not answer")),
            }
        }
        Probe::Waiting(seen.join(", "))
    }

    /// Waits for a leader. Returns its index and its API.
    pub async fn leader(&self, deadline: Duration) -> Result<(usize, Client)> {
        wait_for("a leader", deadline, || self.find_leader()).await
    }

    /// Calls the leader, and repeats the call until a leader answers. Only for calls that are safe to repeat.
    pub async fn ask<T>(
        &self,
        what: &str,
        deadline: Duration,
        mut call: impl AsyncFnMut(Client) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T> {
        let mut refusal = None;
        let answer = wait_for(what, deadline, async || {
            let (_, client) = match self.find_leader().await? {
                Probe::Ready(leader) => leader,
                other => return Ok(other.map(|_| None)),
            };
            match call(client).await {
                Ok(answer) => Ok(Probe::Ready(Some(answer.into_inner()))),
                Err(status) if is_passing(&status) => Ok(Probe::Waiting(Error::from(status).to_string())),
                Err(status) => {
                    refusal = Some(Error::from(status));
                    Ok(Probe::Ready(None))
                }
            }
        })
        .await?;
        match (answer, refusal) {
            (Some(answer), _) => Ok(answer),
            (None, Some(refusal)) => Err(anyhow!(refusal)).context(what.to_owned()),
            (None, None) => Err(anyhow!("no answer")).context(what.to_owned()),
        }
    }
}

/// Whether the same call may succeed a moment later, or at another replica.
pub fn is_passing(status: &Status) -> bool {
    let cut = matches!(status.code(), Code::Cancelled | Code::Unknown | Code::DeadlineExceeded);
    cut || matches!(Error::from(status.clone()), Error::Unavailable { .. } | Error::StaleTerm { .. })
}
