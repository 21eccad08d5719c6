//! The on-chain wallet: operators' requests, and incoming deposits. The signer checks and signs every spend, and a
//! transaction is broadcast only after the commit that records it (P2).
//!
//! This crate may use the wallet, the chain, and `holdfast-lightning` with the crates below it. It needs the channels for
//! the reserve that closes need. It knows no Lightning payment.

pub mod annotations;
mod bump;
mod ceiling;
mod consolidate;
mod deposits;
mod divide;
mod errors;
pub mod labels;
pub mod mined;
mod publish;
mod quote;
mod rescan;
mod transactions;
pub mod withdrawals;

use std::{cmp::Reverse, str::FromStr, sync::Arc};

use bitcoin::{Network, OutPoint, Txid};
use holdfast_chain::{Bitcoind, FeeEstimates};
use holdfast_commit::{broadcaster::BufferedBroadcaster, kv::BufferedKv};
use holdfast_lightning::{channels::Channels, precautions, settled::Settled};
use holdfast_model::{KeyKind, LazyList, Page};
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
    rule::Rule,
};
use holdfast_requests::{
    calls::{
        Calls,
        idempotency::{Asked, Key},
        parse,
    },
    gateways::Gateways,
    restore::Restore,
};
use holdfast_signer_client::RemoteKeys;
use holdfast_wallet::{Form, GivenAddress, MAX_UNPAID, SigningWallet, Wallet};
use tokio::task::block_in_place;

use self::{labels::Kind, withdrawals::unknown::MempoolSearch};

/// The operators' calls for the on-chain wallet.
pub struct Onchain {
    calls: Arc<Calls>,
    pub network: Network,
    pub wallet: Arc<Wallet>,
    signing_wallet: Arc<SigningWallet>,
    consolidation_sat_per_vb: Option<u32>,
    fees: Arc<FeeEstimates>,
    bitcoind: Arc<Bitcoind>,
    broadcaster: Arc<BufferedBroadcaster>,
    pub kv: Arc<BufferedKv>,
    gateways: Arc<Gateways>,
    keys: Arc<RemoteKeys>,
    restore: Arc<Restore>,
    channels: Arc<Channels>,
    pub settled: Arc<Settled>,
    mempool_search: MempoolSearch,
}

pub struct OnchainParts {
    pub calls: Arc<Calls>,
    pub network: Network,
    pub wallet: Arc<Wallet>,
    pub signing_wallet: Arc<SigningWallet>,
    pub consolidation_sat_per_vb: Option<u32>,
    pub fees: Arc<FeeEstimates>,
    pub bitcoind: Arc<Bitcoind>,
    pub broadcaster: Arc<BufferedBroadcaster>,
    pub kv: Arc<BufferedKv>,
    pub gateways: Arc<Gateways>,
    pub keys: Arc<RemoteKeys>,
    pub restore: Arc<Restore>,
    /// Says how much to reserve for the fees of closes.
    pub channels: Arc<Channels>,
    pub settled: Arc<Settled>,
}

impl Onchain {
    pub fn new(parts: OnchainParts) -> Self {
        Self {
            calls: parts.calls,
            network: parts.network,
            wallet: parts.wallet,
            signing_wallet: parts.signing_wallet,
            consolidation_sat_per_vb: parts.consolidation_sat_per_vb,
            fees: parts.fees,
            bitcoind: parts.bitcoind,
            broadcaster: parts.broadcaster,
            kv: parts.kv,
            gateways: parts.gateways,
            keys: parts.keys,
            restore: parts.restore,
            channels: parts.channels,
            settled: parts.settled,
            mempool_search: MempoolSearch::default(),
        }
    }

    pub async fn new_address(self: &Arc<Self>, request: v1::NewAddressRequest) -> Result<v1::WalletAddress, Error> {
        self.calls.must_run()?;
        let (form, what) = if request.taproot { (Form::Taproot, b"taproot") } else { (Form::P2wpkh, b"address") };
        let key = Key::parse(&request.idempotency_key, &[what])?;
        let this = self.clone();
        let made = self.calls.once(key, move |asked| async move {
            let index = match asked {
                Asked::Before(index) => u32::from_be_bytes([index[0], index[1], index[2], index[3]]),
                Asked::Now(key) => this.reveal_address(form, key).await?,
            };
            Ok(this.address(&this.wallet.given(index, form)))
        });
        made.await
    }

    /// How many more addresses the node gives out if nobody pays to a recent one.
    pub fn addresses_left(&self) -> u32 {
        MAX_UNPAID.saturating_sub(self.wallet.unpaid_in_a_row())
    }

    /// Returns the index of a new receive address once it is durable.
    async fn reveal_address(&self, form: Form, key: Option<Key>) -> Result<u32, Error> {
        block_in_place(|| precautions::check_address(&self.keys))?;
        // Every replica derives all addresses that were given out, and a restored wallet searches them in order.
        if self.addresses_left() == 0 {
            let why = format!(
                "the last {MAX_UNPAID} addresses were never paid to: pay a small amount to the newest one yourself \
                 (ListAddresses), which counts as a deposit of its owner. Never give one address to two customers"
            );
            return Err(Error::refused(Rule::AddressGap, why));
        }
        let index = block_in_place(|| {
            self.calls.queue().with_state(|_| {
                let index = match form {
                    Form::P2wpkh => self.wallet.new_address().index,
                    Form::Taproot => self.wallet.new_taproot_address().index,
                };
                if let Some(key) = key {
                    let mut name = [0; 32];
                    name[..4].copy_from_slice(&index.to_be_bytes());
                    self.calls.queue().effect(key.stands_for(KeyKind::Address, name));
                }
                index
            })
        });
        self.calls.committed().await?;
        Ok(index)
    }

    /// Newest first, with change addresses at the end.
    pub fn addresses(&self, include_change: bool, page: &Page<(bool, u32, bool)>) -> Vec<v1::WalletAddress> {
        self.wallet.addresses(include_change, page).iter().map(|given| self.address(given)).collect()
    }

    fn address(&self, given: &GivenAddress) -> v1::WalletAddress {
        let address = self.wallet.address_of(given).to_string();
        v1::WalletAddress {
            label: labels::get(&*self.kv, Kind::Address, &address).unwrap_or_default(),
            address,
            index: count(given.index),
            change: given.is_change,
            taproot: given.form == Form::Taproot,
            used: given.is_used,
            received_sat: signed(given.received.to_sat()),
        }
    }

    /// Largest first, and then by the text of their outpoints.
    pub fn utxos(&self, include_mempool: bool) -> LazyList<v1::Utxo> {
        let (kv, mut coins) = (self.kv.clone(), self.wallet.coins());
        if include_mempool {
            coins.extend(self.wallet.incoming_coins());
        }
        let label = move |outpoint: &OutPoint| {
            labels::get(&*kv, Kind::Output, &outpoint.to_string())
                .or_else(|| labels::get(&*kv, Kind::Transaction, &outpoint.txid.to_string()))
        };
        coins.sort_by_cached_key(|coin| {
            (Reverse(coin.value), as_written(coin.outpoint.txid), coin.outpoint.vout.to_string())
        });
        LazyList::new(coins, move |coin| v1::Utxo {
            outpoint: coin.outpoint.to_string(),
            amount_sat: signed(coin.value.to_sat()),
            address: coin.address.as_ref().map(|address| address.to_string()).unwrap_or_default(),
            block_height: coin.height.map(count),
            change: coin.is_change,
            reserved: coin.is_promised,
            immature: coin.is_immature,
            label: label(&coin.outpoint).unwrap_or_default(),
        })
    }

    pub async fn set_label(&self, request: v1::SetLabelRequest) -> Result<v1::Label, Error> {
        self.calls.must_run()?;
        let label = labels::check(&request.label)?;
        let (kind, reference) = match (Txid::from_str(&request.reference), OutPoint::from_str(&request.reference)) {
            (Ok(txid), _) => (Kind::Transaction, txid.to_string()),
            (_, Ok(outpoint)) => (Kind::Output, outpoint.to_string()),
            _ => {
                let wrong =
                    |why: &str| Error::misuse("reference", format!("must be an address, a txid or a txid:vout: {why}"));
                let address = parse::address(&request.reference, self.network);
                let address = address.map_err(|error| match error {
                    Error::Misuse { why, .. } => wrong(&why),
                    other => other,
                })?;
                (Kind::Address, address.to_string())
            }
        };
        labels::set(&*self.kv, kind, &reference, label)?;
        self.calls.committed().await?;
        Ok(label_message(kind, reference, label.to_owned()))
    }

    /// A page of all labels, or the label of one `reference`.
    pub fn labels(&self, reference: &str, page: Page<(v1::LabelKind, String)>) -> Vec<v1::Label> {
        if !reference.is_empty() {
            let find = |kind| Some(label_message(kind, reference.to_owned(), labels::get(&*self.kv, kind, reference)?));
            return Kind::ALL.into_iter().filter_map(find).collect();
        }
        let after = page.after.and_then(|(kind, reference)| {
            Some((Kind::ALL.into_iter().find(|known| label_kind(*known) == kind)?, reference))
        });
        let found = labels::page(&self.kv, &Page { after, limit: page.limit }).into_iter();
        found.map(|(kind, reference, label)| label_message(kind, reference, label)).collect()
    }

    pub fn descriptors(&self) -> v1::GetDescriptorsResponse {
        let [receive, change] = self.wallet.descriptors();
        let [next_receive, next_change] = self.wallet.next_indexes();
        v1::GetDescriptorsResponse {
            receive,
            receive_taproot: self.wallet.taproot_descriptor(),
            change,
            next_receive_index: count(next_receive),
            next_change_index: count(next_change),
        }
    }
}

/// Sorts like the id's text.
fn as_written(txid: Txid) -> [u8; 32] {
    let mut bytes: [u8; 32] = *txid.as_ref();
    bytes.reverse();
    bytes
}

fn label_message(kind: Kind, reference: String, label: String) -> v1::Label {
    v1::Label { kind: label_kind(kind).into(), reference, label }
}

fn label_kind(kind: Kind) -> v1::LabelKind {
    match kind {
        Kind::Address => v1::LabelKind::Address,
        Kind::Transaction => v1::LabelKind::Transaction,
        Kind::Output => v1::LabelKind::Output,
    }
}
