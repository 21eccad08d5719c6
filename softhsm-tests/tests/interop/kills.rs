//! The leader, a signer and a front die while payments flow to, from and through our node.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use holdfast_local::{Client, Outcome, Probe, wait::wait_for};
use holdfast_proto::node::{signed, v1};

use crate::{
    payments::{bob_knows_our_channels, open_with_bob},
    peer::Kind,
    stage::{SOON, Side, Stage, has_ended, hash},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    ToPeer,
    FromPeer,
    BobToPeer,
    PeerToBob,
}

const LANES: [Lane; 4] = [Lane::ToPeer, Lane::FromPeer, Lane::BobToPeer, Lane::PeerToBob];

/// A payment, as its payer saw it.
struct Sent {
    lane: Lane,
    began: Instant,
    invoice: String,
    amount_msat: u64,
    outcome: Outcome,
}

struct Load<'a> {
    stage: &'a Stage,
    sent: RefCell<Vec<Sent>>,
    is_over: Cell<bool>,
}

pub async fn p7_kills_under_load_lose_nothing(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &["bob"]).await?;
    stage.step("channels", open(stage)).await?;
    let before = stage.share_msat().await?;
    let load = Load { stage, sent: RefCell::default(), is_over: Cell::new(false) };
    let [a, b, c, d] = LANES.map(|lane| Box::pin(load.run(lane)));
    stage.step("payments in four directions", async { tokio::try_join!(a, b, c, d, load.kill()) }).await?;
    stage.step("the books", load.check_books(before)).await?;
    // A killed leader's last request can reach a signer after the next term.
    stage.check_journal(&["term"])
}

async fn open(stage: &Stage) -> Result<()> {
    let bobs = open_with_bob(stage).await?;
    // The peer dials, because LND prefers such a connection to our next one.
    stage.peer.connect(&stage.our_id, &relay(stage.fronts()[0].peer_address()).await?)?;
    stage.open(Side::Ours).await?;
    stage.send(800_000_000).await?;
    stage.knows_policy(&*stage.peer, &bobs, &stage.our_id).await?;
    bob_knows_our_channels(stage).await
}

/// Another address for a front. LND takes a peer at 127.0.0.1 for Tor, and waits three times as long for it.
async fn relay(front: String) -> Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let Ok((mut peer, _)) = listener.accept().await {
            let connect = tokio::net::TcpStream::connect(front.clone());
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut peer, &mut connect.await?).await });
        }
    });
    Ok(address)
}

impl Load<'_> {
    async fn kill(&self) -> Result<()> {
        let (stage, peer_id) = (self.stage, self.stage.peer_id.parse()?);
        self.flows("the start").await?;
        // Like a machine that vanishes, it resets no connection.
        let front = stage.front_of(peer_id).await?;
        front.process().freeze()?;
        self.flows("a frozen front").await?;
        front.kill()?;
        front.start().await?;
        for _ in 0..2 {
            stage.take_over().await?;
            self.flows("a killed leader").await?;
            let signer = stage.busy_signer().await?;
            signer.kill()?;
            self.flows("a killed signer").await?;
            signer.start().await?;
            let front = stage.front_of(peer_id).await?;
            front.kill()?;
            self.flows("a killed front").await?;
            front.start().await?;
        }
        self.is_over.set(true);
        Ok(())
    }

    /// Waits until each lane has completed two payments that began from now on.
    async fn flows(&self, after: &str) -> Result<()> {
        let now = Instant::now();
        wait_for(&format!("payments after {after}"), SOON * 2, async || {
            let sent = self.sent.borrow();
            let lacking = LANES.into_iter().find_map(|lane| {
                let new = || sent.iter().filter(|sent| sent.lane == lane && sent.began > now).map(|sent| &sent.outcome);
                let succeeded = new().filter(|outcome| matches!(outcome, Outcome::Succeeded { .. })).count();
                (succeeded < 2).then(|| format!("{lane:?}: {:?}", new().next_back()))
            });
            Ok(lacking.map_or(Probe::Ready(()), Probe::Waiting))
        })
        .await?;
        println!("  after {after}, all lanes flow within {:.1?}", now.elapsed());
        Ok(())
    }

    async fn run(&self, lane: Lane) -> Result<()> {
        while !self.is_over.get() {
            let (began, amount_msat) = (Instant::now(), fastrand::u64(100_000..900_000));
            let invoice = match lane {
                Lane::ToPeer | Lane::BobToPeer => self.stage.peer.invoice(amount_msat)?,
                Lane::FromPeer => self.stage.invoice(amount_msat, "load").await?.invoice,
                Lane::PeerToBob => self.stage.bob().invoice(amount_msat, "load").await?,
            };
            let outcome = self.pay(lane, &invoice).await?;
            if matches!(outcome, Outcome::Failed { .. }) {
                // Payments fail at once while a connection is down.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            self.sent.borrow_mut().push(Sent { lane, began, invoice, amount_msat, outcome });
        }
        Ok(())
    }

    async fn pay(&self, lane: Lane, invoice: &str) -> Result<Outcome> {
        let stage = self.stage;
        match lane {
            Lane::FromPeer | Lane::PeerToBob => stage.peer_pays(invoice).outcome().await,
            Lane::BobToPeer => match stage.bob().pay(invoice).await {
                Ok(hash) => stage.bob().outcome(hash, SOON * 2).await,
                Err(error) => Ok(Outcome::Failed { reason: error.to_string() }),
            },
            Lane::ToPeer => {
                // The key makes the call safe to repeat.
                let request =
                    v1::PayInvoiceRequest { idempotency_key: hash(invoice)?, ..stage.ordered(invoice).await? };
                let pay = async |mut client: Client| client.pay_invoice(request.clone()).await;
                let payment = match stage.operator().ask("our payment", SOON * 2, pay).await {
                    Ok(payment) if has_ended(&payment) => payment,
                    Ok(payment) => stage.ended(&payment.payment_id).await?,
                    Err(error) => return Ok(Outcome::Failed { reason: format!("{error:#}") }),
                };
                Ok(match payment.status() {
                    v1::PaymentStatus::Succeeded => Outcome::Succeeded { fee_msat: 0 },
                    _ => Outcome::Failed { reason: format!("{:?}", payment.failure_reason()) },
                })
            }
        }
    }

    /// Each payee has got exactly the payments that succeeded for their payers, and our balance agrees.
    async fn check_books(&self, before_msat: i64) -> Result<()> {
        let (stage, sent) = (self.stage, self.sent.take());
        let gained_msat = stage.share_msat().await? - before_msat;
        let (ours, mut expected_msat) = (stage.collected_payments().await?, 0);
        for Sent { lane, invoice, amount_msat, outcome, .. } in &sent {
            let hash = hash(invoice)?;
            let received_msat = match lane {
                Lane::ToPeer | Lane::BobToPeer => stage.peer.received_msat(&hash)?,
                Lane::FromPeer => {
                    let found = ours.iter().filter(|one| one.payment_hash == hash);
                    let found = found.filter(|one| one.status() == v1::PaymentStatus::Succeeded);
                    found.map(|one| one.amount_msat().unsigned_abs()).sum()
                }
                Lane::PeerToBob => {
                    let hash = hex::decode(&hash)?.try_into().expect("a hash has 32 bytes");
                    stage.bob().received_msat(ldk_node::lightning_types::payment::PaymentHash(hash)).iter().sum()
                }
            };
            let due_msat = if matches!(outcome, Outcome::Succeeded { .. }) { *amount_msat } else { 0 };
            ensure!(received_msat == due_msat, "{lane:?}: {hash} has brought {received_msat} msat, but {outcome:?}");
            expected_msat += match (lane, outcome) {
                (Lane::FromPeer | Lane::PeerToBob, Outcome::Succeeded { fee_msat }) => signed(due_msat + fee_msat),
                _ => -signed(due_msat),
            };
        }
        ensure!(gained_msat == expected_msat, "we have gained {gained_msat} msat, not {expected_msat}");
        ensure!(stage.channels().await?.len() == 2, "a channel has closed");
        println!("  {} payments", sent.len());
        Ok(())
    }
}
