//! Judges what a day with a hijacked replica can cost. Only the leader knows how much there is to lose.

use holdfast_api::SignerLimits;
use holdfast_doctor::Check;
use holdfast_lightning::channels::places::kept_for_named_peers;
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Risk},
    GetBalanceResponse,
};
use holdfast_signer_client::v1::{GetNodeInfoResponse as Info, Limit};

use super::Answer;

pub(super) fn judge(signers: &[Answer<Info>], balance: &GetBalanceResponse) -> Vec<Finding> {
    let infos = || signers.iter().filter_map(|signer| signer.result.as_ref().ok());
    let Some(limits) = SignerLimits::loosest(infos()) else { return vec![] };
    let loss = limits.loss;
    if loss.bound_sat.is_none() {
        let sat = limits.worst_day_sat(Some(balance));
        return vec![
            UNBOUNDED.found("signers", format!("no loss bound is set, and the estimated worst day is {sat}sat")),
        ];
    }
    let mut findings = Vec::new();
    let is_nearly_used = |limit: &&Limit| limit.used_sat > limit.limit_sat / 5 * 4;
    if let Some(Limit { used_sat, limit_sat, .. }) =
        infos().filter_map(|info| row(info, "forwards")).find(is_nearly_used)
    {
        findings.push(USED.found("signers", format!("{used_sat}sat of the {limit_sat}sat for forwards are in use")));
    }
    // A hijacked replica asks the signer that lacks a limit.
    if infos().any(|info| info.loss.is_some_and(|loss| loss.channel_places.is_none())) {
        findings.push(CHANNELS.found("signers", "nothing limits the number of channels without an order"));
    } else if loss.free_places <= kept_for_named_peers(&loss) {
        let free = format!("{} of {} places for channels are free", loss.free_places, loss.channel_places());
        findings.push(PLACES.found("signers", free));
    }
    if infos().any(|info| row(info, "repayments").is_none()) {
        findings.push(REPAYMENTS.found("signers", "nothing limits how much the node forwards in a day"));
    }
    findings
}

fn row<'a>(info: &'a Info, name: &str) -> Option<&'a Limit> {
    info.limits.iter().find(|limit| limit.name == name)
}

const UNBOUNDED: Check = Check {
    name: "loss-unbounded",
    severity: Risk,
    risk: "a hijacked replica and its peers can steal, burn or freeze that much, and more if the defence on chain fails",
    remedy: "set rules.max_daily_loss_sat at every signer: docs/how-to/limits.md",
};
const USED: Check = Check {
    name: "loss-bound-used",
    severity: Risk,
    risk: "the node declines the forwards that do not fit; deposits and ordered payments go on",
    remedy: "to forward more, raise rules.max_daily_loss_sat, and rules.daily_repayments_sat if that is used up",
};
const CHANNELS: Check = Check {
    name: "channels-unlimited",
    severity: Risk,
    risk: "a hijacked replica can burn all your money in channels as closing fees, and the deposits that arrive meanwhile",
    remedy: "set rules.channel_places at every signer, for example to 32; your open channels need none",
};
const PLACES: Check = Check {
    name: "channel-places",
    severity: Note,
    risk: "the node declines the channels of strangers; you can still order channels",
    remedy: "close idle channels of peers, or raise rules.channel_places, which raises the worst day",
};
const REPAYMENTS: Check = Check {
    name: "repayments-unlimited",
    severity: Note,
    risk: "the bound relies on each incoming payment being real, so it does not limit what a forged chain costs",
    remedy: "set rules.daily_repayments_sat at every signer, for example to four times the bound",
};

#[cfg(test)]
mod tests {
    use holdfast_signer_client::v1::Loss;

    use super::{super::testing::answers, *};

    #[test]
    fn the_worst_day_is_that_of_the_loosest_signer_and_at_most_all_money() {
        let said = |losses: &[Loss], lightning_sat| {
            let signers = losses.iter().map(|loss| Ok(Info { loss: Some(*loss), ..Default::default() })).collect();
            let balance = GetBalanceResponse { lightning_sat, onchain_confirmed_sat: 10, ..Default::default() };
            judge(&answers(signers), &balance).remove(0).finding
        };
        let bounded = Loss { bound_sat: Some(1000), worst_day_sat: 1000, ..Default::default() };
        let unbounded = Loss { worst_day_sat: 500, ..Default::default() };
        assert!(said(&[unbounded, bounded], 9000).ends_with(" 500sat"));
        assert!(said(&[unbounded], 60).ends_with(" 70sat"));
    }

    #[test]
    fn each_missing_or_nearly_used_limit_is_named() {
        let checks = |infos: &[&Info]| {
            let signers = answers(infos.iter().map(|info| Ok((*info).clone())).collect());
            Vec::from_iter(judge(&signers, &GetBalanceResponse::default()).into_iter().map(|found| found.check))
        };
        let older = Loss { bound_sat: Some(1000), ..Default::default() };
        let new = |used_sat, free_places| Info {
            loss: Some(Loss { channel_places: Some(32), free_places, ..older }),
            limits: ["forwards", "repayments"]
                .map(|name| Limit { name: name.into(), limit_sat: 500, used_sat, ..Default::default() })
                .into(),
            ..Default::default()
        };
        assert_eq!(checks(&[&new(400, 9)]), [""; 0]);
        assert_eq!(checks(&[&new(401, 8)]), ["loss-bound-used", "channel-places"]);
        let older = Info { loss: Some(older), ..Default::default() };
        assert_eq!(checks(&[&older, &new(0, 9)]), ["channels-unlimited", "repayments-unlimited"]);
    }
}
