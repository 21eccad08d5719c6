//! Reads what an event or a list asserts about mined transactions.

use std::str::FromStr;

use bitcoin::{Address, BlockHash, Network, OutPoint, Transaction, TxOut, Txid, consensus::encode::deserialize_hex};
use holdfast_client::{
    Mismatch,
    v1::{self, EventKind, event::Subject},
};
use holdfast_proto::node::{count, signed};
use hyper::body::Bytes;
use tonic::Status;

use crate::{contract::decode, receiving::refuse};

const MALFORMED: Mismatch = Mismatch::new("a malformed deposit");

/// A replica's word that a transaction is mined, and pays the wallet.
pub struct Claim {
    pub txid: Txid,
    pub height: u32,
    /// A list of UTXOs names no block hash.
    pub block_hash: Option<BlockHash>,
    /// The transaction has at least this many confirmations.
    pub depth: u32,
    /// Whether it has matured, if it is a block reward.
    pub is_mature: bool,
    pub outputs: Vec<ClaimedOutput>,
}

pub struct ClaimedOutput {
    pub vout: u32,
    pub address: String,
    pub amount_sat: i64,
    /// A list of transactions does not say this.
    pub is_change: Option<bool>,
}

/// The lists that have mined transactions.
#[derive(Clone, Copy)]
pub enum List {
    Transactions,
    Utxos,
}

impl List {
    pub fn of_method(method: &str) -> Option<Self> {
        match method {
            "ListTransactions" => Some(Self::Transactions),
            "ListUtxos" => Some(Self::Utxos),
            _ => None,
        }
    }

    pub(super) fn claims(self, answer: Bytes, network: Network) -> Result<Vec<Claim>, Status> {
        let claims: Vec<_> = match self {
            Self::Transactions => {
                let list: v1::ListTransactionsResponse = decode(answer)?;
                list.transactions.iter().map(|listed| Claim::of_transaction(listed, network)).collect()
            }
            Self::Utxos => decode::<v1::ListUtxosResponse>(answer)?.utxos.iter().map(Claim::of_utxo).collect(),
        };
        claims.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>().map_err(refuse)
    }
}

impl Claim {
    /// A confirmed deposit must have at least `confirmations`, whatever its event says.
    pub fn of_event(event: &v1::Event, confirmations: u32) -> Result<Option<Self>, Mismatch> {
        let Some(Subject::Deposit(deposit)) = &event.subject else {
            // A client that goes by the kind would credit a payment that has no receipt.
            return if event.kind().as_str_name().starts_with("EVENT_KIND_DEPOSIT_") {
                Err(MALFORMED)
            } else {
                Ok(None)
            };
        };
        let outpoint: OutPoint = canonical(&deposit.outpoint)?;
        let least = match event.kind() {
            EventKind::DepositSeen | EventKind::DepositTakenBack | EventKind::DepositGone => {
                return if deposit.confirmations == 0 { Ok(None) } else { Err(MALFORMED) };
            }
            EventKind::DepositMined => 1,
            _ => confirmations,
        };
        let address = deposit.address.clone();
        Ok(Some(Self {
            txid: outpoint.txid,
            height: unsigned(deposit.block_height)?,
            block_hash: Some(canonical(&deposit.block_hash)?),
            depth: unsigned(deposit.confirmations)?.max(least),
            is_mature: event.kind() != EventKind::DepositMined,
            // A replica can pay change addresses with the wallet's own coins.
            outputs: vec![ClaimedOutput {
                vout: outpoint.vout,
                address,
                amount_sat: deposit.amount_sat,
                is_change: Some(false),
            }],
        }))
    }

    fn of_utxo(coin: &v1::Utxo) -> Result<Option<Self>, Mismatch> {
        let Some(height) = coin.block_height else { return Ok(None) };
        let OutPoint { txid, vout } = canonical(&coin.outpoint)?;
        let address = coin.address.clone();
        Ok(Some(Self {
            txid,
            height: unsigned(height)?,
            block_hash: None,
            depth: 1,
            is_mature: !coin.immature,
            outputs: vec![ClaimedOutput { vout, address, amount_sat: coin.amount_sat, is_change: Some(coin.change) }],
        }))
    }

    fn of_transaction(listed: &v1::Transaction, network: Network) -> Result<Option<Self>, Mismatch> {
        let tx: Transaction = deserialize_hex(&listed.transaction).map_err(|_| MALFORMED)?;
        let txid = tx.compute_txid();
        let inputs = tx.input.iter().map(|input| input.previous_output.to_string());
        let outputs = tx.output.iter().map(|output| describe(output, network));
        let is_described = listed.txid == txid.to_string()
            && inputs.eq(listed.inputs.iter().map(|it| it.outpoint.clone()))
            && outputs.eq(listed.outputs.iter().map(|it| (it.address.clone(), it.amount_sat)));
        Mismatch::unless(is_described, "a transaction that differs from its description")?;
        let own = (0..).zip(&listed.outputs).filter(|(_, output)| output.own);
        let outputs = Vec::from_iter(own.map(|(vout, output)| ClaimedOutput {
            vout,
            address: output.address.clone(),
            amount_sat: output.amount_sat,
            is_change: None,
        }));
        let received_sat = outputs.iter().map(|output| output.amount_sat).fold(0, i64::saturating_add);
        Mismatch::unless(
            listed.change_sat <= received_sat,
            "a transaction that gains more than it pays to the wallet",
        )?;
        let Some(height) = listed.block_height else {
            return if listed.block_hash.is_empty() { Ok(None) } else { Err(MALFORMED) };
        };
        let block_hash = Some(canonical(&listed.block_hash)?);
        Ok(Some(Self { txid, height: unsigned(height)?, block_hash, depth: 1, is_mature: false, outputs }))
    }

    pub fn place(&self) -> v1::MinedTransaction {
        v1::MinedTransaction {
            txid: self.txid.to_string(),
            block_height: count(self.height),
            block_hash: self.block_hash.map(|hash| hash.to_string()).unwrap_or_default(),
        }
    }
}

/// Returns the outpoint of a deposit's event, and whether the event says that the deposit has left the chain.
pub fn outpoint(event: &v1::Event) -> Option<(&str, bool)> {
    let Some(Subject::Deposit(deposit)) = &event.subject else { return None };
    Some((deposit.outpoint.as_str(), matches!(event.kind(), EventKind::DepositTakenBack | EventKind::DepositGone)))
}

/// Returns an output's address, which may be empty, and its amount.
pub fn describe(output: &TxOut, network: Network) -> (String, i64) {
    let address = Address::from_script(&output.script_pubkey, network).map(|it| it.to_string());
    (address.unwrap_or_default(), signed(output.value.to_sat()))
}

/// Accepts only one spelling of an id. Clients credit each outpoint once, but would take another spelling for a new one.
fn canonical<T: FromStr + ToString>(text: &str) -> Result<T, Mismatch> {
    text.parse::<T>().ok().filter(|id| id.to_string() == text).ok_or(MALFORMED)
}

fn unsigned(number: i32) -> Result<u32, Mismatch> {
    u32::try_from(number).map_err(|_| MALFORMED)
}
