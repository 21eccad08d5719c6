//! `holdfast-gateway import-lnd`: copies LND's invoices and payments into the node, a page at a time.

mod progress;
mod report;
mod source;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use aws_lc_rs::hmac;
use holdfast_client::{
    Node,
    v1::{self, PaymentDirection},
};
use holdfast_input::value::{pasted, printable};
use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use prost::Message;
use tonic::Code;

use self::{
    progress::Progress,
    report::{InFlight, Open, Report, Skipped},
    source::{Lnd, Source},
};
use super::{ConfigFile, Failure, block_on, replicas, wrong_config};
use crate::{
    lnd::{imported, proto::lnrpc},
    token::TokenKey,
};

/// Half of what a replica accepts in one call.
const MOST_BYTES: usize = 2 << 20;
const MOST_RECORDS: usize = 1000;
/// LND's clock may be behind ours.
const CLOCK_MARGIN_S: i64 = 60;

#[derive(clap::Args)]
pub struct Import {
    #[command(flatten)]
    file: ConfigFile,
    /// LND's port for gRPC
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:10009")]
    address: HostPort,
    /// LND's tls.cert
    #[arg(long, value_name = "FILE")]
    tls_cert: PathBuf,
    /// LND's readonly.macaroon
    #[arg(long, value_name = "FILE")]
    macaroon: Option<PathBuf>,
    /// Count this payment or held invoice as failed, if LND has deleted it. Check that first: it can then be paid again
    #[arg(long = "failed", value_name = "HASH")]
    failed: Vec<String>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

impl Import {
    pub fn run(self) -> Result<String, Failure> {
        let config = self.file.load()?;
        let key = imported::key(&TokenKey::load(&config.api.token_key).map_err(wrong_config)?);
        let (replicas, patience) = (replicas(&config)?, Duration::from_secs(config.replicas.patience_s.get().into()));
        block_on(async {
            let lnd = Lnd::connect(&self.address, &self.tls_cert, self.macaroon.as_deref()).await?;
            let node = Node::new(replicas, patience);
            let node_id = lnd.node_id(node.info().await.map_err(of_node)?.network()).await?;
            // An invoice that was open when we read it may have been paid before it expired.
            let began_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed() - CLOCK_MARGIN_S;
            let Open { in_flight: unseen, expired, .. } = Open::read(&node, began_s).await?;
            let page = v1::ImportHistoryRequest { node_id, ..Default::default() };
            let (settling, skipped) = (InFlight::new(), Vec::new());
            let mut copy = Copy { node: &node, key, page, began_s, unseen, expired, settling, skipped };
            // Before the invoices, so that those include each payment to an offer that is disabled by now.
            let offers = lnd.payable_offers().await?;
            let invoices = copy.list::<lnrpc::Invoice>(&lnd).await?;
            copy.cancel_deleted().await?;
            let payments = copy.list::<lnrpc::Payment>(&lnd).await?;
            self.failed.iter().try_for_each(|hash| copy.fail(hash))?;
            copy.page.last = true;
            copy.send().await?;
            let deleted = copy.unseen.into_keys().map(|(_, hash)| hash).collect();
            let mut open = Open::read(&node, began_s).await?;
            open.in_flight.extend(copy.settling);
            Ok(Report { invoices, payments, open, offers, deleted, skipped: copy.skipped }.text(self.json))
        })
    }
}

struct Copy<'a> {
    node: &'a Node,
    key: hmac::Key,
    page: v1::ImportHistoryRequest,
    began_s: i64,
    /// What was in flight at the last import, and LND has not listed yet.
    unseen: InFlight,
    /// The invoices that have expired since the last import, and that LND has not listed yet.
    expired: BTreeMap<String, v1::ImportedRecord>,
    /// The node stores these as paid, but their amounts can still change at LND.
    settling: InFlight,
    skipped: Vec<Skipped>,
}

impl Copy<'_> {
    /// Returns how many entries it has imported.
    async fn list<T: Source>(&mut self, lnd: &Lnd) -> Result<u64, Failure> {
        let newest = T::page(lnd, None).await?.last().map_or(0, T::index);
        let (mut progress, mut after, mut length) = (Progress::new(T::NAME, newest), 0, 0);
        let mut entries = T::page(lnd, Some(after)).await?;
        while !entries.is_empty() {
            let last = entries.iter().map(T::index).max().unwrap_or(0);
            if last <= after {
                return Err((Exit::Data, format!("LND lists its {} out of order; nothing has changed", T::NAME)));
            }
            after = last;
            // A busy LND always has a few more.
            let next = async { if after < newest { T::page(lnd, Some(after)).await } else { Ok(vec![]) } };
            let (following, stored) = tokio::try_join!(next, self.store(entries))?;
            entries = following;
            length += stored;
            progress.show(after, length);
        }
        Ok(length)
    }

    /// Returns how many of the entries it has stored.
    async fn store<T: Source>(&mut self, entries: Vec<T>) -> Result<u64, Failure> {
        let mut records = Vec::new();
        let mut stored = 0;
        for mut entry in entries {
            let index = entry.index();
            if let Some(state) = entry.unknown_state() {
                let why = format!(
                    "number {index} of LND's {} has the unknown state {state}, so it may be paid or not: upgrade Holdfast, \
                     or wait until it has ended; nothing has changed",
                    T::NAME
                );
                return Err((Exit::Data, why));
            }
            entry.expire(self.began_s);
            let hash = entry.head().payment_hash;
            self.expired.remove(&hash);
            if entry.is_settling() {
                self.settling.insert((T::DIRECTION, hash.clone()), entry.head());
            }
            match entry.into_records(&self.key) {
                Ok(more) => {
                    records.extend(more);
                    stored += 1;
                }
                Err(reason) => self.skipped.push(Skipped { list: T::NAME, index, hash, reason }),
            }
        }
        self.send_all(records).await?;
        Ok(stored)
    }

    async fn cancel_deleted(&mut self) -> Result<(), Failure> {
        let cancel = |record| imported::cancel_deleted(record, &self.key, self.began_s);
        let records = self.expired.values().filter_map(cancel).collect();
        self.send_all(records).await
    }

    async fn send_all(&mut self, records: Vec<v1::ImportedRecord>) -> Result<(), Failure> {
        let mut bytes = 0;
        for record in records {
            self.unseen.remove(&(record.direction(), record.payment_hash.clone()));
            bytes += record.encoded_len();
            self.page.records.push(record);
            if bytes > MOST_BYTES || self.page.records.len() >= MOST_RECORDS {
                self.send().await?;
                bytes = 0;
            }
        }
        if !self.page.records.is_empty() {
            self.send().await?;
        }
        Ok(())
    }

    fn fail(&mut self, hash: &str) -> Result<(), Failure> {
        fn failed<T: Source>(record: &v1::ImportedRecord, key: &hmac::Key) -> Option<v1::ImportedRecord> {
            let mut entry = T::decode(&record.body[..]).ok()?;
            entry.fail();
            Some(entry.into_record(key))
        }
        let mut take = |direction| self.unseen.remove(&(direction, pasted(hash).to_ascii_lowercase()));
        let record = match take(PaymentDirection::Outbound) {
            Some(payment) => failed::<lnrpc::Payment>(&payment, &self.key),
            None => take(PaymentDirection::Inbound).and_then(|invoice| failed::<lnrpc::Invoice>(&invoice, &self.key)),
        };
        let why = || {
            format!("--failed: {} is not among the entries that LND has deleted; nothing has changed", printable(hash))
        };
        self.page.records.push(record.ok_or_else(|| (Exit::Data, why()))?);
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Failure> {
        let sent = self.node.call(&self.page, |mut client, page| async move { client.import_history(page).await });
        sent.await.map_err(of_node)?;
        self.page.sent_count += self.page.records.drain(..).map(|_| 1).sum::<i64>();
        Ok(())
    }
}

fn of_node(failure: holdfast_client::Failure) -> Failure {
    let status = failure.status();
    match status.code() {
        Code::InvalidArgument => (Exit::Data, format!("the node: {}; nothing has changed", status.message())),
        _ => (Exit::Unavailable, format!("the node: {}: run this command again", status.message())),
    }
}
