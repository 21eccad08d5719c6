//! Names the operators whose role lets them order payments, and for whom a signer has no cap.

use holdfast_doctor::Check;
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Risk},
};
use holdfast_signer_client::v1::GetNodeInfoResponse as Info;

use super::Answer;

pub(super) fn judge<'a>(signers: &[Answer<Info>], spenders: impl Iterator<Item = &'a str>) -> Vec<Finding> {
    let infos = || signers.iter().filter_map(|it| it.result.as_ref().ok());
    let mut all = Vec::new();
    if infos().any(|info| info.every_operator_may_order) {
        all.push(APPROVERS.found("signers", "they accept the orders of every operator, whatever their role"));
    }
    for name in spenders {
        let cap = format!("orders-by:{name}");
        if infos().any(|info| info.limits.iter().all(|limit| limit.name != cap)) {
            // People usually have no cap. `holdfast init` gives this name to all gateways.
            let check = if name == "gateway" { GATEWAY } else { OPERATOR };
            all.push(
                check.found(
                    &format!("operator {name}"),
                    "their role may sign orders, and they have no daily order limit",
                ),
            );
        }
    }
    all
}

const APPROVERS: Check = Check {
    name: "approvers-unset",
    severity: Note,
    risk: "with a hijacked replica, a key that should only read can order any amount",
    remedy: "set `operators` and `approvers` at every signer: docs/how-to/limits.md#who-may-sign-orders",
};
const OPERATOR: Check = Check {
    name: "operator-uncapped",
    severity: Note,
    risk: "a thief with their key can order any amount, and the daily loss limit does not count that",
    remedy: "if the key lies on a server, limit it with daily_orders_sat at every signer: docs/how-to/limits.md",
};
const GATEWAY: Check = Check {
    name: "gateway-uncapped",
    severity: Risk,
    risk: "a thief on a gateway's machine can order any amount, and the daily loss limit does not count that",
    remedy: "limit it with daily_orders_sat at every signer, or give it the role invoice: docs/how-to/limits.md",
};

#[cfg(test)]
mod tests {
    use holdfast_signer_client::v1::Limit;

    use super::{super::testing::answers, *};

    fn signer(limits: &[&str]) -> Info {
        let limits = limits.iter().map(|name| Limit { name: (*name).to_owned(), ..Default::default() }).collect();
        Info { limits, ..Default::default() }
    }

    #[test]
    fn an_operator_is_named_if_any_signer_lacks_their_cap() {
        let found = |second: Result<Info, String>| {
            let signers = answers(vec![Ok(signer(&["orders-by:gateway"])), second]);
            let all = judge(&signers, ["ann", "gateway"].into_iter());
            all.iter().map(|it| format!("{}: {}", it.check, it.subject)).collect::<Vec<_>>()
        };
        let ann = "operator-uncapped: operator ann";
        assert_eq!(found(Ok(signer(&["orders-by:gateway"]))), [ann]);
        assert_eq!(found(Ok(signer(&["daily-allowance"]))), [ann, "gateway-uncapped: operator gateway"]);
        assert_eq!(found(Err("refused".into())), [ann]);
        let open = Info { every_operator_may_order: true, ..signer(&["orders-by:gateway"]) };
        assert_eq!(found(Ok(open)), ["approvers-unset: signers", ann]);
    }
}
