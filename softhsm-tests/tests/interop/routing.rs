//! Payments through an LND hub that meet a fault. Another LND makes each of them beside us.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::{Address, Amount, Network};
use holdfast_local::Outcome;
use holdfast_proto::node::{duration, signed, v1};
use serde_json::{Value, json};

use crate::{
    peer::{self, Kind, Peer},
    stage::{Side, Stage, hash},
};

struct Star {
    payee: Arc<dyn Peer>,
    payer: Arc<dyn Peer>,
    /// Its peer is the hub.
    stage: Stage,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn we_get_through_where_lnd_does() -> Result<()> {
    let stage = Stage::start(Kind::Lnd, &[]).await?;
    let star = Star { payee: another(&stage, "payee").await?, payer: another(&stage, "payer").await?, stage };
    let (stage, hub) = (&star.stage, &*star.stage.peer);
    stage.open_as(Side::Ours, v1::OpenChannelRequest::default()).await?;
    star.open(&*star.payer, hub, 2_000_000, true).await?;
    for _ in 0..2 {
        star.open(hub, &*star.payee, 500_000, false).await?;
    }
    let results = [
        stage.step("two private channels", star.split()).await,
        stage
            .step(
                "a final expiry of 1008 blocks",
                star.both_pay(json!({"value": 20_000, "private": true, "cltv_expiry": 1008})),
            )
            .await,
        stage.step("a raised fee", star.raised_fee()).await,
        stage.step("a blinded invoice", star.blinded()).await,
        stage.step("a payee that restarts", star.restart()).await,
        stage.step("a stranger's channel", star.stranger()).await,
        stage.step("our own peer is away", star.peer_away()).await,
    ];
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    ensure!(errors.is_empty(), "{errors:?}");
    stage.check_journal(&[])
}

impl Star {
    async fn split(&self) -> Result<()> {
        let hints = async || {
            let request = v1::DecodeRequest { text: self.payee.invoice(700_000_000)? };
            Ok(self.stage.api().await?.decode(request).await?.into_inner().content)
        };
        let has_both =
            |it: &_| matches!(it, Some(v1::decode_response::Content::Invoice(it)) if it.route_hint_count == 2);
        self.stage.until("two hints", hints, has_both).await?;
        let ours = self.we_pay(&self.payee.invoice(700_000_000)?).await?;
        let back = async || self.payee.pay(&self.stage.peer.invoice(280_000_000)?);
        for _ in 0..2 {
            self.stage.until("the money to return", back, |it| matches!(it, Outcome::Succeeded { .. })).await?;
        }
        self.lnd_pays_no_less(&self.payee.invoice(700_000_000)?, &ours)
    }

    async fn raised_fee(&self) -> Result<()> {
        let [first, second] = [self.payee.invoice(20_000_000)?, self.payee.invoice(20_000_000)?];
        let policy = json!({"global": true, "base_fee_msat": 11_000, "fee_rate_ppm": 1, "time_lock_delta": 80});
        self.stage.peer.post("/v1/chanpolicy", policy)?;
        let ours = self.we_pay(&first).await?;
        let shown = self.stage.ok(&["payment", "show", &ours.payment_id]).to_string();
        ensure!(ours.fee_msat == Some(11_020) && shown.contains("fee_insufficient"), "{shown}");
        self.lnd_pays_no_less(&second, &ours)
    }

    async fn blinded(&self) -> Result<()> {
        self.open(&*self.stage.peer, &*self.payee, 500_000, true).await?;
        let is_whole = |channel: &&v1::GraphChannel| channel.policy_1.is_some() && channel.policy_2.is_some();
        self.stage
            .until("the graph", async || self.stage.graph().await, |it| it.iter().filter(is_whole).count() == 2)
            .await?;
        for channel in self.stage.graph().await? {
            self.stage.knows_policy(&*self.payer, &channel.short_channel_id, &self.stage.peer_id).await?;
        }
        for (real, all) in [(1, 2), (0, 0)] {
            let hops = json!({"min_num_real_hops": real, "num_hops": all});
            self.both_pay(json!({"value": 20_000, "is_blinded": true, "expiry": 600, "blinded_path_config": hops}))
                .await?;
        }
        Ok(())
    }

    async fn restart(&self) -> Result<()> {
        let invoice = invoice(&*self.payee, json!({"value": 20_000}))?;
        self.payee.daemon().stop()?;
        let comes_back = async {
            let hash = hash(&invoice)?;
            let is_begun = |all: &Vec<v1::Payment>| all.iter().any(|payment| payment.payment_hash == hash);
            self.stage.until("the payment to begin", async || self.stage.payments().await, is_begun).await?;
            let payment = async || self.stage.payment(&hash).await;
            self.stage.until("a failed attempt", payment, |payment| !payment.parts.is_empty()).await?;
            peer::start(&*self.payee).await?;
            self.payee.connect(&self.stage.peer_id, &self.stage.peer.daemon().address())
        };
        let (paid, is_back) = tokio::join!(self.we_pay(&invoice), comes_back);
        is_back.and(paid)?;
        self.both_pay(json!({"value": 20_000})).await
    }

    async fn stranger(&self) -> Result<()> {
        let (stage, stranger) = (&self.stage, another(&self.stage, "stranger").await?);
        stage.connect_to(stranger.info()?.node_id.parse()?, stranger.daemon().address()).await?;
        stage.until("the stranger to open", async || stranger.open(&stage.our_id, 20_000, true), |()| true).await?;
        self.confirm(&*stranger).await?;
        let outcome = self.payer.pay(&stage.invoice(5_000_000, "small").await?.invoice)?;
        ensure!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
        // Now that we have another public channel, a blinded path of the hub can begin with us.
        let ours = holdfast_proto::scid::parse(&stage.open(Side::Ours).await?.short_channel_id);
        let hops = json!({"min_num_real_hops": 1, "num_hops": 2, "incoming_channel_list": [ours]});
        let blinded =
            async || invoice(&*stage.peer, json!({"value": 2000, "is_blinded": true, "blinded_path_config": hops}));
        self.we_pay(&stage.until("a blinded invoice", blinded, |_| true).await?).await.map(drop)
    }

    async fn peer_away(&self) -> Result<()> {
        let (stage, invoice) = (&self.stage, self.stage.peer.invoice(5_000_000)?);
        stage.peer.daemon().stop()?;
        let status = async |retry_for: Option<Duration>| -> Result<v1::PaymentStatus> {
            let (retry_for, wait) = (retry_for.map(duration), Some(duration(Duration::from_secs(3))));
            let request = v1::PayInvoiceRequest { retry_for, wait, ..stage.ordered(&invoice).await? };
            Ok(stage.api().await?.pay_invoice(request).await?.into_inner().status())
        };
        status(None).await?;
        ensure!(stage.ended(&hash(&invoice)?).await?.status() == v1::PaymentStatus::Failed);
        ensure!(status(Some(Duration::from_secs(600))).await? == v1::PaymentStatus::Pending);
        stage.start_peer().await?;
        let payment = stage.ended(&hash(&invoice)?).await?;
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
        Ok(())
    }

    async fn both_pay(&self, request: Value) -> Result<()> {
        let ours = self.we_pay(&invoice(&*self.payee, request.clone())?).await?;
        self.lnd_pays_no_less(&invoice(&*self.payee, request)?, &ours)
    }

    async fn we_pay(&self, invoice: &str) -> Result<v1::Payment> {
        let retry_for = Some(duration(Duration::from_secs(120)));
        let request = v1::PayInvoiceRequest { retry_for, ..self.stage.ordered(invoice).await? };
        let begun = self.stage.api().await?.pay_invoice(request).await?.into_inner();
        let payment = self.stage.ended(&begun.payment_id).await?;
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{invoice}: {payment:?}");
        Ok(payment)
    }

    fn lnd_pays_no_less(&self, invoice: &str, ours: &v1::Payment) -> Result<()> {
        let outcome = self.payer.pay(invoice)?;
        let Outcome::Succeeded { fee_msat } = outcome else { bail!("LND has failed: {outcome:?}") };
        println!("    fee: Holdfast {} msat, LND {fee_msat} msat", ours.fee_msat());
        ensure!(ours.fee_msat() <= signed(fee_msat), "{ours:?}");
        Ok(())
    }

    async fn open(&self, from: &dyn Peer, to: &dyn Peer, sat: u64, announce: bool) -> Result<()> {
        // Both refuse while they are behind the chain.
        let open = async || {
            let node_id = to.info()?.node_id;
            from.connect(&node_id, &to.daemon().address())?;
            from.open(&node_id, sat, announce)
        };
        self.stage.until("a channel to open", open, |()| true).await?;
        self.confirm(from).await
    }

    async fn confirm(&self, opener: &dyn Peer) -> Result<()> {
        let txid = self.stage.funding_of(opener).await?;
        self.stage.mine(8).await?;
        let is_usable = |all: &Vec<peer::Channel>| all.iter().any(|it| it.usable && it.funding == txid);
        self.stage.until("a usable channel", async || opener.channels(), is_usable).await.map(drop)
    }
}

/// Starts an LND that has a coin.
async fn another(stage: &Stage, name: &str) -> Result<Arc<dyn Peer>> {
    let lnd = Kind::Lnd.create(stage, name).await?;
    peer::start(&*lnd).await?;
    let address = lnd.new_address()?.parse::<Address<_>>()?.require_network(Network::Regtest)?;
    stage.bitcoind().pay(&[(address, Amount::from_sat(5_000_000))]).await?;
    stage.mine(1).await?;
    stage.until("its coin", async || lnd.info().and_then(|_| lnd.confirmed_sat()), |sat| *sat > 0).await?;
    Ok(lnd)
}

fn invoice(payee: &dyn Peer, request: Value) -> Result<String> {
    Ok(payee.post("/v1/invoices", request)?["payment_request"].as_str().context("no invoice")?.to_owned())
}
