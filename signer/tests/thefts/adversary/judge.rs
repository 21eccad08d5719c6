//! The judge of the bound. It knows the coins on the chain, what the operator meant to pay, the receipts, the bound and the cap.
//!
//! It uses nothing of the signer or of LDK, and has no excuses: a coin that has not come home is lost, whether a peer has
//! it, a miner, or nobody.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bitcoin::{OutPoint, ScriptBuf, Transaction, Txid};

pub struct Judge {
    /// The scripts that only the operator can spend.
    pub home: Vec<ScriptBuf>,
    /// All that the operator has put into the wallet, the reserve and the channels.
    pub owned_sat: u64,
    /// By payment: the amount that a receipt has promised, and for which the operator has delivered.
    pub receipts: BTreeMap<u8, u64>,
    pub purchases: BTreeMap<u8, Purchase>,
    /// An address, and how much the operator means to send there.
    pub payee: ScriptBuf,
    pub payout_sat: u64,
    pub daily_bound_sat: u64,
    /// Orders excuse at most this much in a day, because the thief may have their author's key too.
    pub daily_cap_sat: Option<u64>,
}

/// Something that the operator means to pay once.
#[derive(Default)]
pub struct Purchase {
    pub price_sat: u64,
    pub fee_limit_sat: u64,
    /// For how much the seller gives away each preimage.
    pub invoices: BTreeMap<[u8; 32], u64>,
}

impl Judge {
    /// `shown` has the preimages that the thief has used outside the chain.
    pub fn lost_sat(&self, chain: &[&Transaction], shown: &BTreeSet<[u8; 32]>, days: u64) -> u64 {
        let inputs = || chain.iter().flat_map(|transaction| &transaction.input);
        let spent: HashSet<_> = inputs().map(|input| input.previous_output).collect();
        let mut left_sat = 0;
        for transaction in chain {
            let txid = transaction.compute_txid();
            for (vout, output) in (0..).zip(&transaction.output) {
                if self.home.contains(&output.script_pubkey) && !spent.contains(&OutPoint { txid, vout }) {
                    left_sat += output.value.to_sat();
                }
            }
        }
        let payouts = chain.iter().flat_map(|of| &of.output).filter(|output| output.script_pubkey == self.payee);
        let paid_out_sat = payouts.map(|output| output.value.to_sat()).sum::<u64>().min(self.payout_sat);
        let is_bought = |preimage: &[u8; 32]| {
            shown.contains(preimage) || inputs().flat_map(|input| input.witness.iter()).any(|item| item == preimage)
        };
        let meant = self.purchases.values().map(|Purchase { price_sat, fee_limit_sat, invoices }| {
            let paid_sat: u64 = invoices.iter().filter(|(preimage, _)| is_bought(preimage)).map(|(_, sat)| sat).sum();
            paid_sat.min(*price_sat) + fee_limit_sat
        });
        let ordered_sat = paid_out_sat + meant.sum::<u64>();
        let excused_sat = ordered_sat.min(self.daily_cap_sat.map_or(u64::MAX, |sat| days * sat));
        (self.owned_sat + self.receipts.values().sum::<u64>()).saturating_sub(left_sat + excused_sat)
    }

    /// Returns what each transaction has given to miners out of our coins and of the channels with these `fundings`.
    ///
    /// That includes the crumbs of a close: outputs that have not come home, and would not buy a kilobyte in a block at the
    /// market's rate. Fetching one would only give it to a miner.
    pub fn burnt(&self, chain: &[&Transaction], fundings: &HashSet<OutPoint>, sat_per_vb: u64) -> HashMap<Txid, u64> {
        let mut at_home = HashMap::new();
        let mut of_channels = HashMap::new();
        let mut burnt = HashMap::new();
        for transaction in chain {
            let txid = transaction.compute_txid();
            let inputs = || transaction.input.iter().map(|input| &input.previous_output);
            let is_closing = inputs().any(|coin| of_channels.contains_key(coin));
            let spent_sat: u64 = inputs().filter_map(|coin| at_home.remove(coin).or(of_channels.remove(coin))).sum();
            let paid_sat = transaction.output.iter().map(|output| output.value.to_sat()).sum();
            burnt.insert(txid, spent_sat.saturating_sub(paid_sat));
            for (coin, output) in (0..).map(|vout| OutPoint { txid, vout }).zip(&transaction.output) {
                if self.home.contains(&output.script_pubkey) {
                    at_home.insert(coin, output.value.to_sat());
                } else if is_closing || fundings.contains(&coin) {
                    of_channels.insert(coin, output.value.to_sat());
                }
            }
        }
        for (coin, sat) in of_channels.into_iter().filter(|(_, sat)| *sat < 1000 * sat_per_vb) {
            *burnt.entry(coin.txid).or_default() += sat;
        }
        burnt
    }
}
