//! The signer's calls to a bitcoind: its own, or the one that a command names. It needs no wallet and no index.
//!
//! This module asks about blocks and unspent outputs.
//!
//! - [`config`]: where bitcoind is; [`mempool`]: fees and unconfirmed transactions.

mod config;
mod mempool;

#[cfg(test)]
mod tests;

use std::{ops::RangeInclusive, time::Duration};

use bitcoin::{Amount, Block, BlockHash, Network, OutPoint, ScriptBuf, TxOut, block::Header, consensus};
use holdfast_bitcoind::{Blocking, Failure, Method};
use holdfast_proto::error::Error;
use serde_json::{Value, json};

pub use self::{
    config::BitcoindConfig,
    mempool::{Rival, Sent},
};

/// All calls block.
pub struct Bitcoind {
    rpc: Blocking,
    network: Network,
}

/// The end of bitcoind's best chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tip {
    pub height: u32,
    pub hash: BlockHash,
    /// The oldest block that it has not pruned.
    pub oldest: u32,
}

/// An unspent output, as `scantxoutset` describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub outpoint: OutPoint,
    /// A descriptor of this output alone.
    pub descriptor: String,
    /// Of its block.
    pub height: u32,
}

/// An error that bitcoind has answered with.
struct Refusal {
    code: i64,
    message: String,
}

type Answer = Result<Value, Refusal>;

/// The calls that the signer and its commands make.
const CALLS: [Method; 12] = [
    Method::GetBlockchainInfo,
    Method::GetBlockHash,
    Method::GetBlockHeader,
    Method::GetBlock,
    Method::GetTxOut,
    Method::ScanTxOutSet,
    Method::GetMempoolInfo,
    Method::GetMempoolEntry,
    Method::GetTxSpendingPrevout,
    Method::EstimateSmartFee,
    Method::SendRawTransaction,
    Method::SubmitPackage,
];

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// For the call that shows whether bitcoind answers at all.
const TIP_PATIENCE: Duration = Duration::from_secs(10);
/// Reading all unspent outputs of the main network takes minutes.
const SCAN_PATIENCE: Duration = Duration::from_secs(30 * 60);
/// How many calls share one request.
const BATCH: usize = 500;
/// A synced bitcoind knows this many more headers than blocks for a moment.
const ARRIVING: u32 = 2;
/// A coinbase needs this many confirmations before it can be spent (consensus).
const MATURITY: u32 = 100;

impl Bitcoind {
    /// Connects at each call.
    pub fn new(config: BitcoindConfig, network: Network) -> Result<Self, Error> {
        let rpc = Blocking::new(config.url, config.login_file, config.ca_file);
        let rpc = rpc.map_err(|error| Error::Internal(format!("a client for bitcoind: {error}")))?;
        Ok(Self { rpc, network })
    }

    /// Fails if bitcoind follows another network, or is still catching up.
    pub fn tip(&self) -> Result<Tip, Error> {
        const METHOD: Method = Method::GetBlockchainInfo;
        let info = self.call_within(METHOD, json!([]), TIP_PATIENCE)?;
        let hash = info["bestblockhash"].as_str().and_then(|hash| hash.parse().ok());
        let (Some(chain), Some(height), Some(headers), Some(hash)) =
            (info["chain"].as_str(), number(&info["blocks"]), number(&info["headers"]), hash)
        else {
            return Err(self.unexpected(METHOD));
        };
        let ours = self.network.to_core_arg();
        if chain != ours {
            return Err(self.away(format!("follows the network `{chain}`, but the signer needs `{ours}`")));
        }
        // The flag also shows that the newest block is a day old, which is normal in regtest.
        let is_starting = info["initialblockdownload"] == true && self.network != Network::Regtest;
        if is_starting || headers > height.saturating_add(ARRIVING) {
            return Err(self.away(format!("is at block {height} of {headers}: wait until it is synced")));
        }
        Ok(Tip { height, hash, oldest: number(&info["pruneheight"]).unwrap_or(0) })
    }

    /// The hashes of the best chain's blocks at these heights, as far as it reaches.
    pub fn block_hashes(&self, heights: RangeInclusive<u32>) -> Result<Vec<BlockHash>, Error> {
        const METHOD: Method = Method::GetBlockHash;
        let answers = self.ask_each(METHOD, heights.map(|height| json!([height])))?;
        let hash =
            |hash: Value| hash.as_str().and_then(|hash| hash.parse().ok()).ok_or_else(|| self.unexpected(METHOD));
        answers.into_iter().map_while(Result::ok).map(hash).collect()
    }

    pub fn block_hash(&self, height: u32) -> Result<BlockHash, Error> {
        self.block_hashes(height..=height)?.pop().ok_or_else(|| self.away(format!("has no block {height}")))
    }

    pub fn block(&self, hash: &BlockHash) -> Result<Block, Error> {
        self.decoded(Method::GetBlock, json!([hash.to_string(), 0]))
    }

    pub fn header(&self, hash: &BlockHash) -> Result<Header, Error> {
        self.decoded(Method::GetBlockHeader, json!([hash.to_string(), false]))
    }

    /// Each of these outputs, if it is in the chain and the next block may spend it. The mempool does not count.
    pub fn unspent(&self, outpoints: &[OutPoint]) -> Result<Vec<Option<TxOut>>, Error> {
        const METHOD: Method = Method::GetTxOut;
        let asked = outpoints.iter().map(|outpoint| json!([outpoint.txid.to_string(), outpoint.vout, false]));
        let output = |answer: Answer| {
            let output = answer.map_err(|refusal| self.refuses(METHOD, &refusal))?;
            if output.is_null() || output["coinbase"] == true && number(&output["confirmations"]) < Some(MATURITY) {
                return Ok(None);
            }
            let script = output["scriptPubKey"]["hex"].as_str().and_then(|script| ScriptBuf::from_hex(script).ok());
            let (value, script_pubkey) = amount(&output["value"]).zip(script).ok_or_else(|| self.unexpected(METHOD))?;
            Ok(Some(TxOut { value, script_pubkey }))
        };
        self.ask_each(METHOD, asked)?.into_iter().map(output).collect()
    }

    /// The unspent outputs of the descriptors. Of one with a wildcard, those of the first `count` scripts.
    pub fn scan(&self, descriptors: &[String], count: u32) -> Result<Vec<Found>, Error> {
        const METHOD: Method = Method::ScanTxOutSet;
        let object = |descriptor: &String| match descriptor.contains('*') {
            true => json!({ "desc": descriptor, "range": [0, count - 1] }),
            false => json!(descriptor),
        };
        let objects: Vec<_> = descriptors.iter().map(object).collect();
        let answer = self.call_within(METHOD, json!(["start", objects]), SCAN_PATIENCE)?;
        let found = |output: &Value| {
            let outpoint = OutPoint { txid: output["txid"].as_str()?.parse().ok()?, vout: number(&output["vout"])? };
            Some(Found {
                outpoint,
                descriptor: output["desc"].as_str()?.to_owned(),
                height: number(&output["height"])?,
            })
        };
        // An aborted scan returns what it has found so far.
        let outputs = answer["unspents"].as_array().filter(|_| answer["success"] == true);
        outputs.and_then(|outputs| outputs.iter().map(found).collect()).ok_or_else(|| self.unexpected(METHOD))
    }

    /// The calls that the signer needs, and that bitcoind does not allow it.
    pub fn forbidden(&self) -> Result<Vec<Method>, Error> {
        let mut forbidden = vec![];
        for method in CALLS {
            // bitcoind checks its whitelist first. It then rejects the unknown parameter, so the call does nothing.
            match self.rpc.call(CALL_TIMEOUT, method, json!({ "is_allowed": true })) {
                Err(Failure::Forbidden(_)) => forbidden.push(method),
                answer => drop(self.answer(answer)?),
            }
        }
        Ok(forbidden)
    }

    /// An error that names this bitcoind.
    pub fn away(&self, why: impl std::fmt::Display) -> Error {
        Error::unavailable(format!("bitcoind at {}: {why}", self.rpc.url))
    }

    fn decoded<T: consensus::Decodable>(&self, method: Method, parameters: Value) -> Result<T, Error> {
        let answer = self.call(method, parameters)?;
        let decoded = answer.as_str().and_then(|hex| consensus::encode::deserialize_hex(hex).ok());
        decoded.ok_or_else(|| self.unexpected(method))
    }

    fn call(&self, method: Method, parameters: Value) -> Result<Value, Error> {
        self.call_within(method, parameters, CALL_TIMEOUT)
    }

    fn call_within(&self, method: Method, parameters: Value, patience: Duration) -> Result<Value, Error> {
        self.ask(method, parameters, patience)?.map_err(|refusal| self.refuses(method, &refusal))
    }

    fn ask(&self, method: Method, parameters: Value, patience: Duration) -> Result<Answer, Error> {
        debug_assert!(CALLS.contains(&method), "add {method} to CALLS");
        self.answer(self.rpc.call(patience, method, parameters))
    }

    /// Calls one method many times, in few requests.
    fn ask_each(&self, method: Method, parameters: impl Iterator<Item = Value>) -> Result<Vec<Answer>, Error> {
        debug_assert!(CALLS.contains(&method), "add {method} to CALLS");
        let mut answers = Vec::new();
        for batch in parameters.collect::<Vec<_>>().chunks(BATCH) {
            answers.extend(self.rpc.batch(CALL_TIMEOUT, method, batch).map_err(|failure| self.away(failure))?);
        }
        answers.into_iter().map(|answer| self.answer(answer)).collect()
    }

    /// A refusal is an answer. Any other failure is an outage.
    fn answer(&self, answer: Result<Value, Failure>) -> Result<Answer, Error> {
        match answer {
            Err(Failure::Refused { code, message }) => Ok(Err(Refusal { code, message })),
            other => other.map(Ok).map_err(|failure| self.away(failure)),
        }
    }

    fn refuses(&self, method: Method, refusal: &Refusal) -> Error {
        self.away(format!("refuses {method}: {}", refusal.message))
    }

    fn unexpected(&self, method: Method) -> Error {
        self.away(format!("its answer to {method} is not as expected"))
    }
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

fn amount(btc: &Value) -> Option<Amount> {
    // The cast saturates. A fee that an operator has lowered with `prioritisetransaction` can be negative.
    Some(Amount::from_sat((btc.as_f64()? * 100_000_000.0).round() as u64).min(Amount::MAX_MONEY))
}
