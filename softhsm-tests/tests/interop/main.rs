//! One suite against other Lightning implementations: LND, Core Lightning and Eclair. `make interop` runs it.
//!
//! `peer` drives their programs, `stage` puts one beside a deployment, and the other modules are the scenarios.
//!
//! Install the peers yourself, and choose with `ONLY=lnd`, `cln` or `eclair`: a missing one fails. Put each on `PATH`, or
//! name it in `HOLDFAST_LND`, `HOLDFAST_LIGHTNINGD` or `HOLDFAST_ECLAIR`. LND needs `lncli`, and Core Lightning
//! `bitcoin-cli`. Eclair needs Java 21, and Bitcoin Core 31 with wallet and ZMQ (`HOLDFAST_BITCOIND`). `RESTARTS=8` gives a
//! quicker run. For `make bench ONLY=others`, LND also needs the build tags `kvdb_postgres` and `kvdb_etcd`, and `etcd` on
//! `PATH`.
//!
//! Holdfast runs as `holdfast init` writes it, with two replicas, two signers, two fronts and a daily allowance of 0. Eclair
//! runs without its balance thresholds. One test allows 483 HTLCs on both sides, and two fix the peer's fee estimates.

mod burn;
mod closes;
mod comparison;
mod fees;
mod gateway;
mod gossip;
mod htlcs;
mod kills;
mod limits;
mod new_channels;
mod offers;
mod onchain;
mod payments;
mod peer;
mod restarts;
mod routing;
mod stage;

use peer::Kind;

/// Makes a test of each scenario for each peer, such as `cln::p6_a_breach_is_punished`.
macro_rules! suite {
    ($($module:ident::$scenario:ident,)*) => {
        suite!(lnd, Lnd, $($module::$scenario)*);
        suite!(cln, Cln, $($module::$scenario)*);
        suite!(eclair, Eclair, $($module::$scenario)*);
    };
    ($name:ident, $kind:ident, $($module:ident::$scenario:ident)*) => {
        mod $name {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs LND, Core Lightning or Eclair: run `make interop`"]
            async fn $scenario() {
                crate::Kind::$kind.program().unwrap();
                crate::$module::$scenario(crate::Kind::$kind).await.unwrap();
            }
        )*}
    };
}

suite! {
    payments::p4_payments_settle_in_every_direction,
    payments::p4_a_private_channel_carries_payments,
    gossip::both_sides_learn_the_graph_from_nothing,
    htlcs::p4_a_channel_carries_483_htlcs,
    fees::p7_fee_changes_close_no_channel,
    closes::p4_cooperative_closes_pay_out,
    onchain::p2_held_htlcs_settle_on_chain,
    onchain::p6_a_breach_is_punished,
    kills::p7_kills_under_load_lose_nothing,
}
