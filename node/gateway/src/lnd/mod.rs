//! LND's API, on top of ours. docs/reference/lnd-api.md lists the calls, and where they differ.
//!
//! A handler that moves money takes its request apart field by field, so that none can be overlooked. It honours each field
//! that changes where money goes or what it costs, or refuses it.

mod acceptor;
mod attempts;
mod backups;
mod bolt11;
mod channels;
mod convert;
mod errors;
#[cfg(test)]
mod fields;
mod forwards;
mod fundings;
mod graph;
pub mod imported;
mod invoice_stream;
mod invoices;
pub mod keys;
mod lists;
mod node;
mod opening;
mod pay;
mod pay_sync;
mod payments;
mod policy;
pub mod proto;
#[cfg(test)]
mod release_check;
mod routes;
mod send_to_route;
mod wallet;
mod wallet_kit;

use std::sync::LazyLock;

use holdfast_proto::roles::OperatorRole;
use prost_reflect::DescriptorPool;

use crate::{
    methods::{Api, Method, conversing, streaming, unary},
    tickets::Spending,
};

static CONTRACT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    // Cannot fail: they are compiled in, and every test of a call parses them.
    DescriptorPool::decode(&include_bytes!(concat!(env!("OUT_DIR"), "/lnd.bin"))[..])
        .expect("the descriptors are valid")
});

/// A row has the role that a token needs, the call, its handler, in brackets what it spends, and its routes.
macro_rules! calls {
    ($($service:literal { $($role:ident $name:ident $kind:ident($handler:path) $([$spends:ident])? $($route:literal)*;)* })*) => {
        pub fn methods() -> Vec<Method> {
            let calls = [$($((
                $service,
                stringify!($name),
                OperatorRole::$role,
                spends!($($spends)?),
                &[$($route),*][..],
                $kind($handler),
            ),)*)*];
            let method = |(service, name, role, spends, routes, handler)| {
                let descriptor = CONTRACT.get_service_by_name(service)?.methods().find(|method| method.name() == name)?;
                Some(Method { api: Api::Lnd, descriptor, role, spends, routes, handler, status: errors::status })
            };
            calls.into_iter().filter_map(method).collect()
        }
    };
}

macro_rules! spends {
    () => {
        None
    };
    ($kind:ident) => {
        Some(Spending::$kind)
    };
}

calls! {
    "lnrpc.State" {
        None    GetState unary(node::state) "GET /v1/state";
        None    SubscribeState streaming(node::subscribe_state) "GET /v1/state/subscribe";
    }
    "lnrpc.Lightning" {
        Read    GetInfo unary(node::info) "GET /v1/getinfo";
        Admin   SignMessage unary(node::sign_message) "POST /v1/signmessage";
        Read    VerifyMessage unary(node::verify_message) "POST /v1/verifymessage";
        Read    SubscribePeerEvents streaming(node::subscribe_peers) "GET /v1/peers/subscribe";
        Read    ListPeers unary(node::peers) "GET /v1/peers";
        Admin   ConnectPeer unary(node::connect) "POST /v1/peers";
        Admin   DisconnectPeer unary(node::disconnect) "DELETE /v1/peers/{pub_key}";

        Read    WalletBalance unary(wallet::balance) "GET /v1/balance/blockchain";
        Invoice NewAddress unary(wallet::new_address) "GET /v1/newaddress";
        Read    ListUnspent unary(wallet::unspent) "GET /v1/utxos";
        Read    GetTransactions unary(wallet::transactions) "GET /v1/transactions";
        Read    SubscribeTransactions streaming(wallet::subscribe) "GET /v1/transactions/subscribe";
        Read    EstimateFee unary(wallet::estimate_fee) "GET /v1/transactions/fee";
        Spend   SendCoins unary(wallet::send_coins) [Withdrawal] "POST /v1/transactions";
        Spend   SendMany unary(wallet::send_many) [Withdrawal] "POST /v1/transactions/many";

        Read    ChannelBalance unary(channels::balance) "GET /v1/balance/channels";
        Read    ListChannels unary(channels::list) "GET /v1/channels";
        Read    PendingChannels unary(channels::pending) "GET /v1/channels/pending";
        Read    ClosedChannels unary(channels::closed) "GET /v1/channels/closed";
        Read    SubscribeChannelEvents streaming(channels::subscribe) "GET /v1/channels/subscribe";
        Admin   OpenChannelSync unary(opening::open_sync) "POST /v1/channels";
        Admin   OpenChannel streaming(opening::open) "POST /v1/channels/stream";
        Admin   BatchOpenChannel unary(fundings::batch) "POST /v1/channels/batch";
        Admin   FundingStateStep unary(fundings::step) "POST /v1/funding/step";
        Admin   ChannelAcceptor conversing(acceptor::serve) "POST /v1/channels/acceptor";
        Admin   CloseChannel streaming(opening::close)
                    "DELETE /v1/channels/{channel_point.funding_txid_str}/{channel_point.output_index}";

        Read    ExportAllChannelBackups unary(backups::all) "GET /v1/channels/backup";
        Read    ExportChannelBackup unary(backups::one)
                    "GET /v1/channels/backup/{chan_point.funding_txid_str}/{chan_point.output_index}";
        Read    SubscribeChannelBackups streaming(backups::subscribe) "GET /v1/channels/backup/subscribe";
        Read    VerifyChanBackup unary(backups::verify) "POST /v1/channels/backup/verify";
        Admin   RestoreChannelBackups unary(backups::restore) "POST /v1/channels/backup/restore";

        Admin   UpdateChannelPolicy unary(policy::set) "POST /v1/chanpolicy";
        Read    FeeReport unary(forwards::fee_report) "GET /v1/fees";
        Read    ForwardingHistory unary(forwards::history) "POST /v1/switch";

        Invoice AddInvoice unary(invoices::add) "POST /v1/invoices";
        Read    LookupInvoice unary(invoices::lookup) "GET /v1/invoice/{r_hash_str}" "GET /v1/invoice/";
        Read    ListInvoices unary(invoices::list) "GET /v1/invoices";
        Read    SubscribeInvoices streaming(invoice_stream::subscribe) "GET /v1/invoices/subscribe";
        Read    DecodePayReq unary(invoices::decode) "GET /v1/payreq/{pay_req}";
        Spend   SendPaymentSync unary(pay_sync::send) [Payment] "POST /v1/channels/transactions";
        Read    ListPayments unary(payments::list) "GET /v1/payments";

        Read    DescribeGraph streaming(graph::describe) "GET /v1/graph";
        Read    QueryRoutes unary(routes::query)
                    "GET /v1/graph/routes/{pub_key}/{amt}" "POST /v1/graph/routes/{pub_key}/{amt}";
        Read    GetNodeInfo unary(graph::node) "GET /v1/graph/node/{pub_key}";
        Read    GetChanInfo unary(graph::channel) "GET /v1/graph/edge/{chan_id}";
        Read    GetNetworkInfo unary(graph::network) "GET /v1/graph/info";
    }
    "invoicesrpc.Invoices" {
        Invoice AddHoldInvoice unary(invoices::add_hold) "POST /v2/invoices/hodl";
        Invoice SettleInvoice unary(invoices::settle) "POST /v2/invoices/settle";
        Invoice CancelInvoice unary(invoices::cancel) "POST /v2/invoices/cancel";
        Read    LookupInvoiceV2 unary(invoices::lookup_v2) "GET /v2/invoices/lookup";
        Read    SubscribeSingleInvoice streaming(invoices::subscribe_single) "GET /v2/invoices/subscribe/{r_hash}";
    }
    "routerrpc.Router" {
        Admin   UpdateChanStatus unary(policy::set_status) "POST /v2/router/updatechanstatus";
        Spend   SendPaymentV2 streaming(pay::send) [Payment] "POST /v2/router/send";
        Spend   SendToRouteV2 unary(send_to_route::send) [Payment] "POST /v2/router/route/send";
        Spend   SendToRoute unary(send_to_route::send_v1) [Payment];
        Read    BuildRoute unary(routes::build) "POST /v2/router/route";
        Read    EstimateRouteFee unary(routes::estimate) "POST /v2/router/route/estimatefee";
        Admin   ResetMissionControl unary(routes::reset) "POST /v2/router/mc/reset";
        Read    TrackPaymentV2 streaming(payments::track) "GET /v2/router/track/{payment_hash}";
        Read    TrackPayments streaming(payments::track_all) "GET /v2/router/payments";
        Read    SubscribeHtlcEvents streaming(forwards::subscribe) "GET /v2/router/htlcevents";
    }
    "walletrpc.WalletKit" {
        Read    ListUnspent unary(wallet::unspent_v2) "POST /v2/wallet/utxos";
        Read    GetTransaction unary(wallet::one_transaction) "GET /v2/wallet/tx";
        Read    ListLeases unary(wallet_kit::leases) "POST /v2/wallet/utxos/leases";
        Read    ListAccounts unary(wallet_kit::accounts) "GET /v2/wallet/accounts";
        Read    ListAddresses unary(wallet_kit::addresses) "GET /v2/wallet/addresses";
        Read    PendingSweeps unary(wallet_kit::sweeps) "GET /v2/wallet/sweeps/pending";
        Read    EstimateFee unary(wallet_kit::estimate_fee) "GET /v2/wallet/estimatefee/{conf_target}";
        Invoice LabelTransaction unary(wallet_kit::label) "POST /v2/wallet/tx/label";
        Spend   BumpFee unary(wallet_kit::bump) "POST /v2/wallet/bumpfee";
    }
    "verrpc.Versioner" {
        Read    GetVersion unary(node::version) "GET /v2/versioner/version";
    }
    "chainrpc.ChainKit" {
        Read    GetBestBlock unary(node::best_block) "GET /v2/chainkit/bestblock";
    }
    "chainrpc.ChainNotifier" {
        Read    RegisterBlockEpochNtfn streaming(node::blocks) "POST /v2/chainnotifier/register/blocks";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_of_the_contract_is_served_and_documented_with_its_role() {
        let (page, served) = (include_str!("../../../../docs/reference/lnd-api.md"), methods());
        assert_eq!(served.len(), CONTRACT.services().map(|service| service.methods().len()).sum::<usize>());
        for Method { descriptor, role, .. } in served {
            let (call, role) = (format!("`{}`", descriptor.name()), format!("| `{role}` |"));
            assert!(
                page.lines().any(|row| row.starts_with(&role) && row.contains(&call)),
                "{call} is not under {role}"
            );
        }
    }
}
