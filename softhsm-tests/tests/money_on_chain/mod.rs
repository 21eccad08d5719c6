//! Whatever happens to a channel or to the chain, our whole balance reaches the wallet (P6), and the wallet sends each
//! payment once (P2).

mod breach;
mod closes;
mod cold;
mod deposits;
pub mod double_spends;
mod htlcs_in_flight;
mod ledger_cost;
pub mod many_coins;
mod random;
mod reorganisations;
mod seeds;
mod send_once;
pub mod taproot;
mod wallet;
pub mod withdrawal_histories;
