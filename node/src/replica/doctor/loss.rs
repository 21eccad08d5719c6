//! Finds the parts of the loss bound that are nearly used up.

use holdfast_api::SignerLimits;
use holdfast_doctor::Check;
use holdfast_lightning::channels::places::kept_for_named_peers;
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Risk},
};
use holdfast_signer_client::v1::{GetNodeInfoResponse as Info, Limit};

use super::Answer;

pub(super) fn judge(signers: &[Answer<Info>]) -> Vec<Finding> {
    let infos = || signers.iter().filter_map(|signer| signer.result.as_ref().ok());
    let Some(limits) = SignerLimits::loosest(infos()) else { return vec![] };
    let loss = limits.loss;
    let mut findings = Vec::new();
    let is_nearly_used = |limit: &&Limit| limit.used_sat > limit.limit_sat / 5 * 4;
    if let Some(Limit { used_sat, limit_sat, .. }) =
        infos().filter_map(|info| row(info, "forwards")).find(is_nearly_used)
    {
        findings.push(USED.found("signers", format!("{used_sat}sat of the {limit_sat}sat for forwards are in use")));
    }
    if loss.channel_places.is_some() && loss.free_places <= kept_for_named_peers(&loss) {
        let free = format!("{} of the {} channel places are free", loss.free_places, loss.channel_places());
        findings.push(PLACES.found("signers", free));
    }
    findings
}

fn row<'a>(info: &'a Info, name: &str) -> Option<&'a Limit> {
    info.limits.iter().find(|limit| limit.name == name)
}

const USED: Check = Check {
    name: "loss-bound-used",
    severity: Risk,
    risk: "the node declines the forwards that do not fit; deposits and payments with an order go on",
    remedy: "to forward more, raise rules.max_daily_loss_sat, and rules.daily_repayments_sat if that is used up",
};
const PLACES: Check = Check {
    name: "channel-places",
    severity: Note,
    risk: "the node declines channels from new peers; you can still open your own",
    remedy: "close idle channels of peers, or raise rules.channel_places, which raises the worst day",
};

#[cfg(test)]
mod tests {
    use holdfast_signer_client::v1::Loss;

    use super::{super::testing::answers, *};

    #[test]
    fn each_nearly_used_limit_is_named() {
        let checks = |infos: &[&Info]| {
            let signers = answers(infos.iter().map(|info| Ok((*info).clone())).collect());
            Vec::from_iter(judge(&signers).into_iter().map(|found| found.check))
        };
        let new = |used_sat, free_places| Info {
            loss: Some(Loss { bound_sat: Some(1000), channel_places: Some(32), free_places, ..Default::default() }),
            limits: ["forwards", "repayments"]
                .map(|name| Limit { name: name.into(), limit_sat: 500, used_sat, ..Default::default() })
                .into(),
            ..Default::default()
        };
        assert_eq!(checks(&[&new(400, 9)]), [""; 0]);
        assert_eq!(checks(&[&new(401, 8)]), ["loss-bound-used", "channel-places"]);
    }
}
