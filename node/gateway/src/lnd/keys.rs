//! LND's API has no idempotency keys. A client that sends one would repeat its call, and pay twice.

use holdfast_proto::node::ROUTES;
use hyper::HeaderMap;
use tonic::Status;

use crate::methods::{Api, Method};

/// Refuses a call of LND's API that spends, if it has the header `Idempotency-Key`.
pub fn refuse_key(method: &Method, headers: &HeaderMap) -> Result<(), Status> {
    if method.api != Api::Lnd || !headers.contains_key("idempotency-key") {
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
         header"
    )))
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;
    use crate::table;

    #[test]
    fn only_lnds_calls_that_spend_refuse_a_key_and_each_names_our_route() {
        let mut headers = HeaderMap::new();
        assert!(table::all().iter().all(|method| refuse_key(method, &headers).is_ok()));
        headers.insert("idempotency-key", HeaderValue::from_static("withdrawal-17"));
        let mut refused = Vec::new();
        for method in table::all() {
            if let Err(status) = refuse_key(method, &headers) {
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
