//! `funding-script`, for channels that another wallet funds. They count like those that our wallet funds.

use bitcoin::{OutPoint, Transaction, consensus::serialize};
use holdfast_proto::fundings::FundingId;

use super::{approval::DAY_MS, books::Books, outputs::fund_channel};
use crate::{Refusal, Rule, RulesConfig, channel::ChannelState, notes::Flag, orders::Purpose};

/// Much longer than any peer waits for a funding transaction.
const REMEMBERED_MS: u64 = 90 * DAY_MS;

/// Checks that the wallet's owner may pay output `index`, for which this channel has the peer's signature.
pub fn confirm(
    books: &mut dyn Books,
    limits: &RulesConfig,
    id: FundingId,
    transaction: &Transaction,
    index: usize,
    keys_id: &[u8; 32],
) -> Result<(), Refusal> {
    let channel = books.channel(keys_id);
    if !is_unused(channel) || channel.close_signed || channel.holder.signed.is_some() {
        return Rule::FundingScript.refuse(format!("the channel of output {index} was used or closed already"));
    }
    let script = &transaction.output[index].script_pubkey;
    if transaction.output.iter().filter(|output| output.script_pubkey == *script).count() > 1 {
        return Rule::FundingScript.refuse(format!("the transaction pays the address of output {index} twice"));
    }
    // Several fundings may share a transaction. One real channel must not answer for all of them.
    let (for_any, for_this) = (confirmed(transaction, index, &[]), confirmed(transaction, index, &id.0));
    if for_any.is_raised(books) && !for_this.is_raised(books) {
        return Rule::FundingScript.refuse(format!("output {index} was confirmed for another funding"));
    }
    fund_channel(books, limits, transaction, index, keys_id)?;
    for_any.raise(books, REMEMBERED_MS);
    for_this.raise(books, REMEMBERED_MS);
    Ok(())
}

/// Lets a channel that was never funded leave the bound. If it is funded after all, it can only close.
pub fn cancel(books: &mut dyn Books, transaction: &Transaction, index: usize, keys_id: &[u8; 32]) {
    let channel = books.channel(keys_id).clone();
    // Otherwise, the wallet could fund it later without any count.
    let is_counted = confirmed(transaction, index, &[]).is_raised(books);
    if is_counted && is_unused(&channel) && channel.sightings.funded.is_none() {
        books.set_channel(*keys_id, ChannelState { close_signed: true, ..channel });
    }
}

pub fn is_cancelled(channel: &ChannelState) -> bool {
    channel.close_signed && is_unused(channel) && channel.sightings.funded.is_none() && !channel.ledger.backed
}

fn is_unused(channel: &ChannelState) -> bool {
    channel.holder.newest == Some(0) && channel.counterparty.newest <= Some(0) && channel.fundings.len() == 1
}

/// The note that an output was confirmed for this funding id, or for any if that is empty.
fn confirmed(transaction: &Transaction, index: usize, id: &[u8]) -> Flag {
    let output = serialize(&OutPoint::new(transaction.compute_txid(), index as u32));
    Flag::at(Purpose::of(b"confirmed", &[&output[..], id].concat()))
}
