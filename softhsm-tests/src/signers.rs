//! Helpers that call a signer directly, as a compromised replica would, and read the journal.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::hashes::{Hash, sha256};
use holdfast_local::{Deployment, Probe, Signer};
use holdfast_proto::{
    error::Error,
    identity::Role,
    orders,
    pki::Issued,
    signer::v1::{
        ApproveRequest, Order, SignMessageRequest, SignedOrder, approve_request::What, signer_client::SignerClient,
    },
    tls::{self, Credentials},
};
use serde_json::Value;
use tonic::{Request, transport::Channel};

use crate::{PROMPT, Scene};

const ANSWER: Duration = Duration::from_secs(10);
const MESSAGE: &[u8] = b"I owe you a bitcoin";

/// Asks signers for signatures with a replica's certificate.
#[derive(Clone, Debug)]
pub struct Asker {
    credentials: Credentials,
    term: u64,
    /// The operator's order to sign [`MESSAGE`].
    order: SignedOrder,
}

impl Scene {
    /// Two signers that share a guard, two replicas, and channels with alice and bob.
    pub async fn with_two_signers() -> Result<Self> {
        let builder = Deployment::builder().replicas(2).signers(2).counterparties(&["alice", "bob"]).durable(false);
        Self::start(builder).await?.open_channels().await
    }

    /// Asks with the certificate and in the term of the present leader.
    pub async fn asker(&self) -> Result<Asker> {
        let (leader, _) = self.leader().await?;
        let load = |files: &Issued| Credentials::load(&files.certificate, &files.key, &files.ca);
        let operator = load(self.operator().credentials())?;
        let terms = Order { message_hash: sha256::Hash::hash(MESSAGE).to_byte_array().to_vec(), ..Default::default() };
        let order = orders::sign_terms(&operator, &self.node_id().await?.serialize(), Duration::from_secs(600), terms)?;
        Ok(Asker { credentials: load(leader.identity())?, term: self.info().await?.term.unsigned_abs(), order })
    }

    /// Waits until `signer` refuses the request by `rule`. Fails if it signs after a refusal was due.
    pub async fn refused(&self, asker: &Asker, signer: &Signer, rule: &str) -> Result<()> {
        let what = format!("{} to refuse by {rule}", signer.name());
        self.wait_for(&what, PROMPT, async || {
            Ok(match asker.ask(signer).await {
                Err(Error::Refused { rule: by, .. }) if by.name() == rule => Probe::Ready(()),
                Err(error @ Error::Unavailable { .. }) => Probe::Waiting(error.to_string()),
                Err(error) => bail!("{error}"),
                Ok(()) => bail!("it signed"),
            })
        })
        .await
    }

    /// Waits until `signer` signs again.
    pub async fn signs(&self, asker: &Asker, signer: &Signer) -> Result<()> {
        self.wait_for(&format!("{} to sign", signer.name()), PROMPT, async || {
            Ok(asker.ask(signer).await.map_or_else(|error| Probe::Waiting(error.to_string()), Probe::Ready))
        })
        .await
    }

    /// All entries of the journal, oldest first. The command verifies each page.
    pub fn journal(&self) -> Result<Vec<Value>> {
        let export = || self.signer().run(&["journal", "export"]);
        let exported = self.explain(tokio::task::block_in_place(export))?;
        exported.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
    }

    /// Checks that the journal is complete, that only `rules` refused a request, and that no commitment was both
    /// signed for broadcast and revoked (P6).
    pub fn check_journal(&self, rules: &[&str]) -> Result<()> {
        check_journal(&self.journal()?, rules)
    }
}

/// [`Scene::check_journal`] of these entries.
pub fn check_journal(entries: &[Value], rules: &[&str]) -> Result<()> {
    let (mut signed, mut revoked) = (BTreeMap::new(), BTreeMap::new());
    for entry in entries {
        if let Some(rule) = entry["rule"].as_str() {
            ensure!(rules.contains(&rule), "the signer refused an honest request: {entry}");
            continue;
        }
        let (channel, number) = (entry["channel_keys_id"].to_string(), entry["commitment"].as_u64());
        match (entry["call"].as_str(), number) {
            (Some("sign-holder-commitment"), Some(number)) => {
                let lowest = signed.entry(channel).or_insert(number);
                *lowest = number.min(*lowest);
            }
            (Some("release-commitment-secret"), Some(number)) => {
                let highest = revoked.entry(channel).or_insert(number);
                *highest = number.max(*highest);
            }
            _ => {}
        }
    }
    ensure!(!revoked.is_empty(), "the journal has no revocations, although payments were made");
    for (channel, signed) in signed {
        let revoked = revoked.get(&channel);
        ensure!(
            revoked.is_none_or(|revoked| *revoked < signed),
            "channel {channel}: commitment {signed} was signed for broadcast, and {revoked:?} was revoked"
        );
    }
    Ok(())
}

impl Asker {
    /// Asks for a signature with the node key. It proves that the node agrees to something, so no pause permits it.
    pub async fn ask(&self, signer: &Signer) -> Result<(), Error> {
        let request =
            request(SignMessageRequest { term: self.term, message: MESSAGE.to_vec(), order: Some(self.order.clone()) });
        self.client(signer).await?.sign_message(request).await?;
        Ok(())
    }

    /// Presents an operator's order, and asks the signer to approve a payment.
    pub async fn approve(&self, signer: &Signer, order: SignedOrder, what: What) -> Result<(), Error> {
        let request =
            request(ApproveRequest { term: self.term, order: Some(order), what: Some(what), ..Default::default() });
        self.client(signer).await?.approve(request).await?;
        Ok(())
    }

    async fn client(&self, signer: &Signer) -> Result<SignerClient<Channel>, Error> {
        let channel = tls::connect(&signer.endpoint(), &self.credentials, Role::Signer, ANSWER).await?;
        Ok(SignerClient::new(channel))
    }
}

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ANSWER);
    request
}
