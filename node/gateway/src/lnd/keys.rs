//! LND's API has no idempotency keys. A client that sends one would repeat its call, and pay twice.

use holdfast_proto::node::ROUTES;
use tonic::Status;

use crate::methods::{Api, Method};

/// Refuses a call of LND's API that spends, if one of these `names` of its headers or parameters stands for a key.
pub fn refuse_key<'a>(method: &Method, names: impl IntoIterator<Item = &'a str>) -> Result<(), Status> {
    let is_key = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase().ends_with("idempotencykey");
    if method.api != Api::Lnd || !names.into_iter().any(is_key) {
        return Ok(());
    }
    let ours = match method.descriptor.name() {
        "SendCoins" | "SendMany" => "SendCoins",
        "OpenChannel" | "OpenChannelSync" => "OpenChannel",
        "BatchOpenChannel" => "OpenChannels",
        "BumpFee" => "BumpTransaction",
        _ if method.spends.is_some() => "PayInvoice",
        _ => return Ok(()),
    };
    let route = ROUTES.iter().find(|(name, _)| *name == ours).map_or(ours, |(_, route)| *route);
    Err(Status::invalid_argument(format!(
        "LND's API has no Idempotency-Key, so a repeat could pay twice: use Holdfast's own, such as {route}, or omit the \
         key"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table;

    #[test]
    fn only_lnds_calls_that_spend_refuse_a_key_and_each_names_our_route() {
        assert!(table::all().iter().all(|method| refuse_key(method, ["grpc-metadata-macaroon", "key"]).is_ok()));
        let mut refused = Vec::new();
        for method in table::all() {
            if let Err(status) = refuse_key(method, ["idempotency-key"]) {
                for name in ["grpc-metadata-idempotency-key", "x-idempotency-key", "idempotency_key", "idempotencyKey"]
                {
                    assert!(refuse_key(method, ["host", name]).is_err(), "{name}");
                }
                assert!(status.message().contains("POST /holdfast/v1/"), "{status}");
                refused.push(method.descriptor.full_name());
            }
        }
        refused.sort_unstable();
        assert_eq!(
            refused,
            [
                "lnrpc.Lightning.BatchOpenChannel",
                "lnrpc.Lightning.OpenChannel",
                "lnrpc.Lightning.OpenChannelSync",
                "lnrpc.Lightning.SendCoins",
                "lnrpc.Lightning.SendMany",
                "lnrpc.Lightning.SendPaymentSync",
                "routerrpc.Router.SendPaymentV2",
                "routerrpc.Router.SendToRoute",
                "routerrpc.Router.SendToRouteV2",
                "walletrpc.WalletKit.BumpFee",
            ]
        );
    }
}
