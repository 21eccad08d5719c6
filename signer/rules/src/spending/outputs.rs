//! `onchain-outputs`: money on the chain stays with the node, goes into its channels, or goes where an operator
//! ordered. The daily allowance pays for the rest. `funding-max`: limits how much goes into channels in a day.

use bitcoin::{Address, Network, OutPoint, Script, Transaction, TxOut};

use super::{
    books::Books,
    budget::{REPLACEABLE_MS, check_allowance, note, noted_msat, take_allowance, use_pass},
    exclusion::Exclusion,
    life::{self, former, onchain},
};
use crate::{
    Refusal, Rule, RulesConfig,
    bound::{
        self,
        memory_limit::{self, Need},
    },
    channel::Admission,
    closing,
    notes::Tally,
    orders::Purpose,
    pass::Pass,
};

/// How many third parties a transaction may pay: as many as a request to the node can name.
const MOST_PAYEES: usize = 2001;

/// A claim or a sweep may pay nobody else, even with an order.
pub fn check_claim(network: Network, claim: &Transaction, is_home: impl Fn(&TxOut) -> bool) -> Result<(), Refusal> {
    match claim.output.iter().find(|output| !is_home(output)) {
        Some(TxOut { value, script_pubkey }) => Rule::OnchainOutputs.refuse(format!(
            "it pays {value} to {}, which is neither a change address of the node nor in rules.destinations",
            payee(script_pubkey, network)
        )),
        None => Ok(()),
    }
}

/// Checks whether the wallet may pay this many third parties now.
pub fn check_payees(books: &dyn Books, payees: usize) -> Result<(), Refusal> {
    books.check_sound()?;
    crate::old_copy::check(books)?;
    books.node().check_pause()?;
    match payees > MOST_PAYEES {
        true => Rule::OnchainOutputs.refuse(format!(
            "the transaction pays {payees} third parties, the limit is {MOST_PAYEES}: split the batch"
        )),
        false => Ok(()),
    }
}

/// Adds a funding output to today's total. Money in a channel can be locked for weeks, and pays the channel's fees.
pub fn fund_channel(
    books: &mut dyn Books,
    limits: &RulesConfig,
    transaction: &Transaction,
    index: usize,
    keys_id: &[u8; 32],
) -> Result<(), Refusal> {
    let sat = transaction.output[index].value.to_sat();
    let funded = Tally::funded(&OutPoint::new(transaction.compute_txid(), index as u32));
    let pass = Pass { purpose: Purpose::funding(sat), msat: sat.saturating_mul(1000) };
    if noted_msat(books, &funded) >= pass.msat {
        return Ok(());
    }
    // The bound would take it for ended, and not count it.
    let channel = books.channel(keys_id);
    if channel.close_signed || channel.sightings.spent.is_some() {
        return Rule::FundingScript.refuse(format!("the channel of output {index} was closed already"));
    }
    if !use_pass(books, &pass) {
        let (mut today, limit) = (books.today(), limits.daily_funding_sat);
        today.funded_msat = today.funded_msat.saturating_add(pass.msat);
        if today.funded_msat / 1000 > limit {
            let why = format!("today's new channels would exceed {limit}sat (rules.daily_funding_sat)");
            return pass.refuse(Rule::FundingMax, why);
        }
        books.set_spending(today);
    }
    note(books, funded, pass.msat, REPLACEABLE_MS);
    pay_uncounted_push(books, keys_id)?;
    let ordered = onchain::fund(books, transaction, sat);
    let unordered_msat = pass.msat - ordered.msat;
    // The worst day includes what a capped operator can order, so the places must limit the cost of their channels.
    let admission = if unordered_msat > 0 || ordered.is_capped { Admission::Placed } else { Admission::Exempt };
    closing::fund(books, keys_id, admission)?;
    bound::freeze(books, unordered_msat)
}

/// Charges a push that version 0.6 has left for the funding to its order, and any shortfall to the daily allowance.
fn pay_uncounted_push(books: &mut dyn Books, keys_id: &[u8; 32]) -> Result<(), Refusal> {
    let mut channel = books.channel(keys_id).clone();
    let msat = std::mem::take(&mut channel.unpaid_push_msat);
    books.set_channel(*keys_id, channel);
    let unordered_msat = msat - life::uncounted_push(books, msat);
    check_allowance(books, unordered_msat).or_else(|shortfall| {
        Pass { purpose: Purpose::push(), msat }
            .refuse(Rule::Balance, format!("no order covers the whole push, so it {shortfall}"))
    })?;
    take_allowance(books, unordered_msat)
}

/// Charges a payment to an operator's order, and any shortfall to the daily allowance.
pub fn pay(
    books: &mut dyn Books,
    network: Network,
    exclusion: &Exclusion,
    script: &Script,
    msat: u64,
) -> Result<(), Refusal> {
    // Only one transaction that excludes a coin can confirm. So the same payment costs nothing more with a higher fee,
    // or when it is signed again.
    let coins: Vec<Tally> = exclusion.coins().iter().map(|coin| Tally::paid(coin, script)).collect();
    let paid_msat = coins.iter().map(|coin| noted_msat(books, coin)).fold(0, u64::saturating_add);
    let more_msat = msat.saturating_sub(paid_msat);
    // An order remembers its own coin, and so needs no room for a note.
    let more_msat = more_msat - onchain::pay(books, exclusion, script, more_msat);
    let Some(first) = coins.first().filter(|_| more_msat > 0) else { return Ok(()) };
    memory_limit::check_note(books, first, Need::Asked)?;

    let payout = Purpose::payout(script);
    let unordered_msat = more_msat - former::draw_pooled(books, &payout, more_msat);
    let payee = payee(script, network);
    if unordered_msat > 0 && onchain::lacks_room(books, script) {
        return Rule::Order.refuse(format!(
            "the payment to {payee} exceeds what its operator or its tier may still order today: see `holdfast signer \
             limits show`"
        ));
    }
    check_allowance(books, unordered_msat).or_else(|shortfall| {
        Pass { purpose: payout, msat: more_msat }
            .refuse(Rule::OnchainOutputs, format!("no order covers the whole payment to {payee}, so it {shortfall}"))
    })?;
    take_allowance(books, unordered_msat)?;
    let total_msat = noted_msat(books, first).saturating_add(more_msat);
    note(books, *first, total_msat, REPLACEABLE_MS);
    Ok(())
}

/// Formats a script for people.
pub fn payee(script: &Script, network: Network) -> String {
    Address::from_script(script, network).map_or_else(|_| script.to_hex_string(), |address| address.to_string())
}
