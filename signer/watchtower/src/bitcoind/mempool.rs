//! The calls about fees and unconfirmed transactions.

use std::collections::{BTreeSet, HashMap};

use bitcoin::{Amount, FeeRate, OutPoint, Transaction, Txid, consensus::encode::serialize_hex};
use holdfast_bitcoind::{Method, Verdict, anchor_probe, strict_options};
use holdfast_proto::error::Error;
use serde_json::{Value, json};

use super::{BATCH, Bitcoind, CALL_TIMEOUT, Refusal, amount, number};

/// bitcoind's answer to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sent {
    /// It is in the mempool.
    Accepted,
    /// Refused, with bitcoind's reason.
    Rejected(String),
}

/// A transaction in the mempool that spends an output which we want to spend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    pub txid: Txid,
    /// What a miner gets for it and its ancestors, or for the best descendant that brings it along.
    pub feerate: FeeRate,
    /// Of itself and its descendants. A replacement must pay more.
    pub fees: Amount,
}

/// Turns off `maxfeerate`. A small child that pays for a large commitment exceeds its default in a fee spike.
const ANY_RATE: u8 = 0;
const ENTRY: Method = Method::GetMempoolEntry;

impl Bitcoind {
    /// The fee rate for confirmation within about an hour; `None` if bitcoind has no estimate.
    pub fn feerate(&self) -> Result<Option<FeeRate>, Error> {
        const METHOD: Method = Method::EstimateSmartFee;
        // By default, newer versions of Bitcoin Core answer with less if their mempool is cheap just now.
        let from_blocks = json!([6, "CONSERVATIVE", { "fee_rate_estimator": "block_policy" }]);
        let mut estimate = self.ask(METHOD, from_blocks, CALL_TIMEOUT)?;
        if estimate.is_err() {
            // Older versions have no other estimator, and take no options.
            estimate = self.ask(METHOD, json!([6, "CONSERVATIVE"]), CALL_TIMEOUT)?;
        }
        // A bitcoind with `blocksonly` answers with an error.
        Ok(estimate.ok().and_then(|estimate| feerate(&estimate["feerate"])))
    }

    /// The lowest fee rate that the mempool accepts now.
    pub(crate) fn least_feerate(&self) -> Result<FeeRate, Error> {
        let mempool = self.call(Method::GetMempoolInfo, json!([]))?;
        feerate(&mempool["mempoolminfee"]).ok_or_else(|| self.unexpected(Method::GetMempoolInfo))
    }

    /// Describes the options with which bitcoind would refuse some of our transactions.
    pub fn strict_options(&self) -> Result<Vec<&'static str>, Error> {
        // A signer's whitelist may lack `testmempoolaccept`.
        let refusal = match self.send(&anchor_probe())? {
            Sent::Rejected(why) => why,
            Sent::Accepted => return Err(self.unexpected(Method::SendRawTransaction)),
        };
        Ok(strict_options(&self.call(Method::GetMempoolInfo, json!([]))?, &refusal))
    }

    /// The transactions in the mempool that spend some of these outputs.
    pub fn spenders(&self, outpoints: &[OutPoint]) -> Result<HashMap<OutPoint, Txid>, Error> {
        const METHOD: Method = Method::GetTxSpendingPrevout;
        let mut spenders = HashMap::new();
        for outpoints in outpoints.chunks(BATCH) {
            let describe = |outpoint: &OutPoint| json!({ "txid": outpoint.txid.to_string(), "vout": outpoint.vout });
            let described: Vec<_> = outpoints.iter().map(describe).collect();
            // With `txospenderindex`, bitcoind would also name spenders in blocks, and answer in another order.
            let answer = match self.ask(METHOD, json!([described, { "mempool_only": true }]), CALL_TIMEOUT)? {
                Ok(answer) => answer,
                // Versions before 31 have neither the index nor the option.
                Err(_) => self.call(METHOD, json!([described]))?,
            };
            let answer = answer.as_array().ok_or_else(|| self.unexpected(METHOD))?;
            let spender = |(outpoint, output): (&OutPoint, &Value)| {
                Some((*outpoint, output["spendingtxid"].as_str()?.parse::<Txid>().ok()?))
            };
            spenders.extend(outpoints.iter().zip(answer).filter_map(spender));
        }
        Ok(spenders)
    }

    /// Like [`Self::spenders`], with what they pay.
    pub fn rivals(&self, outpoints: &[OutPoint]) -> Result<HashMap<OutPoint, Rival>, Error> {
        let spenders = self.spenders(outpoints)?;
        let txids: BTreeSet<Txid> = spenders.values().copied().collect();
        let entries = self.ask_each(ENTRY, txids.iter().map(|txid| json!([txid.to_string()])))?;
        let mut rivals = HashMap::new();
        for (txid, entry) in txids.into_iter().zip(entries) {
            // It may have left the mempool meanwhile.
            if let Ok(entry) = entry
                && let Some(rival) = self.with_descendants(txid, entry)?
            {
                rivals.insert(txid, rival);
            }
        }
        Ok(spenders.into_iter().filter_map(|(outpoint, txid)| Some((outpoint, *rivals.get(&txid)?))).collect())
    }

    /// A rival confirms if a descendant pays for it, and outbidding that fee would only burn money. Returns `None` if a
    /// descendant has left the mempool, because the fees are outdated then.
    fn with_descendants(&self, txid: Txid, entry: Value) -> Result<Option<Rival>, Error> {
        let parse = |entry: &Value| rival(txid, entry).ok_or_else(|| self.unexpected(ENTRY));
        let mut best = parse(&entry)?;
        let (mut parents, mut seen) = (vec![entry], BTreeSet::new());
        while !parents.is_empty() {
            let children = parents.iter().filter_map(|parent| parent["spentby"].as_array()).flatten();
            let new = children.filter(|child| seen.insert(child.to_string())).map(|child| json!([child]));
            let entries: Result<Vec<_>, _> = self.ask_each(ENTRY, new)?.into_iter().collect();
            let Ok(entries) = entries else { return Ok(None) };
            for entry in &entries {
                best.feerate = best.feerate.max(parse(entry)?.feerate);
            }
            parents = entries;
        }
        Ok(Some(best))
    }

    /// Fails if bitcoind gives no verdict on the transaction.
    pub fn send(&self, transaction: &Transaction) -> Result<Sent, Error> {
        const METHOD: Method = Method::SendRawTransaction;
        let raw = serialize_hex(transaction);
        // A package takes another way into the mempool.
        let send_as_package = || self.ask(Method::SubmitPackage, json!([[raw], ANY_RATE]), CALL_TIMEOUT);
        let Err(refusal) = self.ask(METHOD, json!([raw, ANY_RATE]), CALL_TIMEOUT)? else {
            // With `privatebroadcast`, it only waits for Tor, and nothing could spend or replace it.
            if self.ask(ENTRY, json!([transaction.compute_txid().to_string()]), CALL_TIMEOUT)?.is_err() {
                // It may be in a block by now.
                let _ = send_as_package()?;
            }
            return Ok(Sent::Accepted);
        };
        let verdict = match Verdict::of_error(refusal.code, &refusal.message) {
            None => send_as_package()?.ok().as_ref().and_then(Verdict::of_package),
            verdict => verdict,
        };
        match verdict.ok_or_else(|| self.refuses(METHOD, &refusal))? {
            Verdict::Accepted => Ok(Sent::Accepted),
            Verdict::Rejected(why) => Ok(Sent::Rejected(why)),
        }
    }

    /// Sends a transaction with the child that pays for it.
    pub(crate) fn send_both(&self, parent: &Transaction, child: &Transaction) -> Result<Sent, Error> {
        let package = [serialize_hex(parent), serialize_hex(child)];
        let answer = match self.ask(Method::SubmitPackage, json!([package, ANY_RATE]), CALL_TIMEOUT)? {
            // RPC_MISC_ERROR: versions before 28 take only the package.
            Err(Refusal { code: -1, .. }) => self.ask(Method::SubmitPackage, json!([package]), CALL_TIMEOUT)?,
            answer => answer,
        };
        if answer.is_ok_and(|answer| answer["package_msg"] == "success") {
            return Ok(Sent::Accepted);
        }
        // Versions before 26 have no packages on the main network.
        match self.send(parent)? {
            Sent::Accepted => self.send(child),
            rejected => Ok(rejected),
        }
    }
}

fn rival(txid: Txid, entry: &Value) -> Option<Rival> {
    let rate = |fee: &str, size: &str| {
        let sat_per_kwu = (amount(&entry["fees"][fee])?.to_sat() * 250).checked_div(number(&entry[size])?.into());
        sat_per_kwu.map(FeeRate::from_sat_per_kwu)
    };
    let feerate = rate("modified", "vsize")?.min(rate("ancestor", "ancestorsize")?);
    Some(Rival { txid, feerate, fees: amount(&entry["fees"]["descendant"])? })
}

/// bitcoind's rates are in BTC per 1000 virtual bytes, and a virtual byte is four weight units.
fn feerate(rate: &Value) -> Option<FeeRate> {
    Some(FeeRate::from_sat_per_kwu(amount(rate)?.to_sat().div_ceil(4)))
}
