//! Thefts against a running signer, over the network. Whoever holds a replica's certificate can ask for anything, and all
//! peers may help. Each test is named after what the thief tries, and shows the honest request beside it.
//!
//! - [`script`]: the language; [`channel`]: commitments; [`chain`]: blocks;
//! - [`balances`]: giving our balance to a peer; [`payments`]: paying without an incoming payment;
//! - [`states`]: repeating, replacing and revoking; [`closes`]: closing channels;
//! - [`drains`]: taking little, and often; [`signers`]: asking two signers at once;
//! - [`orders`]: misusing operators' orders; [`wallet`]: paying from the wallet;
//! - [`passes`]: using an operator's pass for more than the request that was refused;
//! - [`receipts`]: having a payment confirmed that is not ours; [`disguises`]: one signature with two meanings;
//! - [`forwards`]: sending an honest node what the signer would refuse, to stop its channels.
//!
//! Thefts of several steps run in a [`world`]: the signer in this process, a chain, and a judge who counts our coins.
//!
//! - [`schemes`]: known ones; [`adversary`]: random ones; [`upgrade`]: with the records of an earlier version;
//! - [`repeats`]: late HTLCs for a payment that the signer knows already;
//! - [`same_hash`]: strangers who disturb a payment with HTLCs that have its hash;
//! - [`breaches`]: forwards whose next peer publishes a revoked commitment;
//! - [`bound`]: what the signers could not get back alone; [`cover`]: money that comes in, and is lost;
//! - [`room`]: honest work near the bound; [`waits`]: when a channel waits all the same;
//! - [`leftovers`]: filling the bound with HTLCs that stay in closed channels; [`strangers`]: with anything else;
//! - [`uncounted`]: losses of other days, and fractions of a satoshi; [`watchtower`]: disturbing the defence;
//! - [`unchecked`]: risk that rises without a new outgoing HTLC; [`aftermath`]: costs after the hijack has ended;
//! - [`rivals`]: claims that the thief has had signed, to keep the watchtower's out of the blocks; [`children`]: pinning those;
//! - [`burns`]: pins that would cost a whole sweep to replace; [`spikes`]: honest batches that pay too little;
//! - [`notes`]: outlasting or overwriting what the guard has noted; [`rescues`]: making a rescue miss money, or overpay;
//! - [`coins`]: making coins that are dear to spend; [`overpaid`]: burning incoming HTLCs as fees;
//! - [`excused`]: the fees and HTLCs that take no room in the bound; [`places`]: their own limits;
//! - [`swaps`]: replacing what has lost its worth with a forward; [`worst_day`]: the figure that operators see;
//! - [`quorum`]: getting round the approval policy; [`treasury`]: honest work under it;
//! - [`totals`]: using up a day's cap or tier with payments that fail, and exceeding it with their orders;
//! - [`merges`]: paying an order twice by replacing a chain; [`opens`]: escaping a cap with new channels;
//! - [`returned`]: the orders of refused withdrawals; [`outlived`]: those of payments that take days;
//! - [`exceptions`]: those that succeed, and how far; [`floods`]: filling the signer's memory;
//! - [`old_copy`]: a guard that was restored together with the database;
//! - [`whitelist`]: a watchtower whose bitcoind does not allow it to act; [`days`]: renewing the daily limits.

mod adversary;
mod aftermath;
mod archive;
mod balances;
mod bound;
mod breaches;
mod burns;
mod chain;
mod channel;
mod children;
mod closes;
mod coins;
mod cold;
mod cover;
mod days;
mod disguises;
mod drains;
mod endings;
mod exceptions;
mod excused;
mod floods;
mod forwards;
mod kernel;
mod leftovers;
mod merges;
mod notes;
mod old_copy;
mod opens;
mod orders;
mod outcomes;
mod outlived;
mod overpaid;
mod passengers;
mod passes;
mod payments;
mod places;
mod pooled;
mod quorum;
mod receipts;
mod repeats;
mod replacing;
mod rescues;
mod returned;
mod rivals;
mod room;
mod same_hash;
mod schemes;
mod script;
mod shortfalls;
mod signers;
mod spikes;
mod stale;
mod states;
mod strangers;
mod swaps;
mod totals;
mod treasury;
mod unchecked;
mod uncounted;
mod upgrade;
mod waits;
mod wallet;
mod watchtower;
mod whitelist;
mod world;
mod worst_day;
mod worths;

use crate::guard::shared;
