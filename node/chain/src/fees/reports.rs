//! Asks the bitcoinds what block space costs.

use std::io;

use bitcoin::Weight;
use holdfast_bitcoind::Method;
use serde_json::{Value, json};

use crate::Bitcoind;

/// How many recent blocks stand in for estimates that no bitcoind has.
const RECENT_BLOCKS: u32 = 3;
/// A lighter block had room for everyone, so its fees say nothing about the price.
const FULL_BLOCK: u64 = Weight::MAX_BLOCK.to_wu() * 3 / 4;

/// The answers of all bitcoinds that have one, in satoshi per 1000 weight units.
#[derive(Clone, Debug, Default)]
pub struct FeeReports {
    /// The lowest rate that the mempool accepts.
    pub floor: Vec<u32>,
    /// The estimates for 2, 6, 12 and 100 blocks.
    pub next: Vec<u32>,
    pub soon: Vec<u32>,
    pub usual: Vec<u32>,
    pub slow: Vec<u32>,
    pub height: u32,
}

impl FeeReports {
    /// With `may_guess`, recent blocks stand in for estimates that all bitcoinds refuse.
    pub(super) async fn ask(bitcoind: &Bitcoind, may_guess: bool) -> io::Result<Self> {
        let estimates = async |blocks: u16, mode: &str| {
            let answers = bitcoind.estimates(blocks, mode).await;
            match answers {
                // A slow moment must not move the rates.
                Err(error) if !may_guess || error.kind() == io::ErrorKind::TimedOut => Err(error),
                answers => io::Result::Ok(answers.map(|answers| rates(&answers, "feerate"))),
            }
        };
        let (height, mempools, next, soon, usual, slow) = tokio::try_join!(
            bitcoind.height(),
            bitcoind.ask_all(Method::GetMempoolInfo, &[]),
            estimates(2, "CONSERVATIVE"),
            estimates(6, "CONSERVATIVE"),
            estimates(12, "ECONOMICAL"),
            estimates(100, "ECONOMICAL"),
        )?;
        let answers = [next, soon, usual, slow];
        let failure = answers.iter().find_map(|answer| answer.as_ref().err()).map(ToString::to_string);
        let [next, soon, usual, slow] = answers.map(Result::unwrap_or_default);
        let mut reports = Self { floor: rates(&mempools, "mempoolminfee"), next, soon, usual, slow, height };
        // Bitcoin Core discards its estimates after 60 hours offline, and needs several blocks for new ones.
        if reports.estimates().any(|estimates| estimates.is_empty()) {
            reports.guess(&paid_lately(bitcoind, height).await?, failure.is_some());
        }
        if let Some(why) = failure {
            tracing::warn!(%why, "fee estimates fail, so rates follow the mempool and recent blocks: run `holdfast doctor`");
        }
        Ok(reports)
    }

    /// Fills the missing estimates with the rates that recent blocks have `paid`.
    fn guess(&mut self, paid: &[u32], is_refused: bool) {
        self.estimates().filter(|estimates| estimates.is_empty()).for_each(|missing| missing.extend_from_slice(paid));
        if is_refused {
            // It decides the least that we accept from peers, and a high guess would close their channels.
            self.slow.clone_from(&self.floor);
        }
    }

    fn estimates(&mut self) -> impl Iterator<Item = &mut Vec<u32>> {
        [&mut self.next, &mut self.soon, &mut self.usual, &mut self.slow].into_iter()
    }
}

/// The median fee rate of the newest block that was full, if one of the last few was.
async fn paid_lately(bitcoind: &Bitcoind, tip: u32) -> io::Result<Vec<u32>> {
    for height in (1..=tip).rev().take(RECENT_BLOCKS as usize) {
        let wanted = [json!(height), json!(["total_weight", "feerate_percentiles"])];
        let paid: Vec<u32> =
            bitcoind.ask_all(Method::GetBlockStats, &wanted).await?.iter().filter_map(median_paid).collect();
        if !paid.is_empty() {
            return Ok(paid);
        }
    }
    Ok(Vec::new())
}

fn median_paid(block: &Value) -> Option<u32> {
    // The 10th, 25th, 50th, 75th and 90th percentile, in sat/vB.
    let sat_per_vb = block["feerate_percentiles"][2].as_u64()?;
    (block["total_weight"].as_u64()? >= FULL_BLOCK).then(|| sat_per_vb.saturating_mul(250).try_into().ok())?
}

/// bitcoind's rates are in BTC per 1000 virtual bytes, and a virtual byte is four weight units.
fn rates(answers: &[Value], key: &str) -> Vec<u32> {
    // The cast saturates.
    let convert = |btc_per_kvb: f64| (btc_per_kvb * 100_000_000.0 / 4.0).round() as u32;
    answers.iter().filter_map(|answer| answer[key].as_f64()).map(convert).collect()
}

#[cfg(test)]
mod tests {
    use bitcoin::Network;
    use lightning::chain::chaininterface::{ConfirmationTarget::MinAllowedNonAnchorChannelRemoteFee, FeeEstimator};

    use super::*;
    use crate::FeeEstimates;

    #[test]
    fn rates_convert_and_a_missing_one_is_left_out() {
        let answers = [0.00001, 0.001, -1.0, 1e30].map(|rate| json!({ "feerate": rate }));
        assert_eq!(rates(&answers, "feerate"), [250, 25_000, 0, u32::MAX]);
        assert!(rates(&[json!({ "errors": ["Insufficient data or no feerate found"] })], "feerate").is_empty());
    }

    #[test]
    fn only_a_full_block_shows_the_price() {
        let block = |weight: u64| json!({ "total_weight": weight, "feerate_percentiles": [1, 2, 40, 80, 900] });
        assert_eq!(median_paid(&block(3_990_000)), Some(10_000));
        assert_eq!(median_paid(&block(200_000)), None);
    }

    #[test]
    fn p7_refused_estimates_demand_no_guessed_rate_of_peers() {
        let mut reports = FeeReports { floor: vec![1000], ..FeeReports::default() };
        reports.guess(&[10_000], true);
        let fees = FeeEstimates::new(Network::Bitcoin);
        fees.update(&reports);
        assert_eq!(fees.usual(), 10_000);
        assert_eq!(fees.get_est_sat_per_1000_weight(MinAllowedNonAnchorChannelRemoteFee), 500);
    }
}
