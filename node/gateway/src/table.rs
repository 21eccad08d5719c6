//! The table of all calls.

use std::sync::LazyLock;

use crate::{lnd, methods::Method, native};

pub fn all() -> &'static [Method] {
    static ALL: LazyLock<Vec<Method>> = LazyLock::new(|| lnd::methods().into_iter().chain(native::methods()).collect());
    &ALL
}

#[cfg(test)]
mod tests {
    use holdfast_proto::roles::OperatorRole;

    use super::*;
    use crate::tickets::Spending::{Payment, Withdrawal};

    /// A reader does not wait for a call that lacks the declaration, and their fence would deny it.
    #[test]
    fn every_call_that_needs_the_role_spend_declares_what_it_spends() {
        let spenders = all().iter().filter(|method| method.role == OperatorRole::Spend || method.spends.is_some());
        let mut declared: Vec<_> = spenders.map(|method| (method.descriptor.full_name(), method.spends)).collect();
        declared.sort_unstable_by_key(|(name, _)| *name);
        assert_eq!(
            declared,
            [
                // Calls without a declaration pay only fees, or nothing.
                ("holdfast.node.v1.Node.BumpTransaction", None),
                ("holdfast.node.v1.Node.CancelWithdrawal", None),
                ("holdfast.node.v1.Node.ConsolidateCoins", None),
                ("holdfast.node.v1.Node.CreateRefund", Some(Payment)),
                ("holdfast.node.v1.Node.PayInvoice", Some(Payment)),
                ("holdfast.node.v1.Node.PayOffer", Some(Payment)),
                ("holdfast.node.v1.Node.Probe", None),
                ("holdfast.node.v1.Node.Resolve", None),
                ("holdfast.node.v1.Node.SendCoins", Some(Withdrawal)),
                ("holdfast.node.v1.Node.SendKeysend", Some(Payment)),
                ("lnrpc.Lightning.SendCoins", Some(Withdrawal)),
                ("lnrpc.Lightning.SendMany", Some(Withdrawal)),
                ("lnrpc.Lightning.SendPaymentSync", Some(Payment)),
                ("routerrpc.Router.SendPaymentV2", Some(Payment)),
                ("routerrpc.Router.SendToRoute", Some(Payment)),
                ("routerrpc.Router.SendToRouteV2", Some(Payment)),
                ("walletrpc.WalletKit.BumpFee", None),
            ]
        );
    }
}
