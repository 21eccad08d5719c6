//! Judges what a day with a hijacked replica can cost. Only the leader knows how much there is to lose.

use holdfast_api::SignerLimits;
use holdfast_doctor::Check;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Risk, GetBalanceResponse};
use holdfast_signer_client::v1::GetNodeInfoResponse as Info;

use super::Answer;

pub(super) fn judge(signers: &[Answer<Info>], balance: &GetBalanceResponse) -> Option<Finding> {
    let limits = SignerLimits::loosest(signers.iter().filter_map(|signer| signer.result.as_ref().ok()))?;
    let Some((budget_sat, used_sat)) = limits.loss.risk_budget() else {
        let sat = limits.worst_day_sat(Some(balance));
        return Some(UNBOUNDED.found("signers", format!("no loss bound is set, so the worst day costs {sat}sat")));
    };
    let used = format!("{used_sat}sat of the {budget_sat}sat in the loss bound's risk budget are in use");
    limits.is_nearly_used().then(|| USED.found("signers", used))
}

const UNBOUNDED: Check = Check {
    name: "loss-unbounded",
    severity: Risk,
    risk: "a hijacked replica and its peers can steal, burn or freeze that much",
    remedy: "set rules.max_daily_loss_sat at every signer: docs/how-to/limits.md",
};
const USED: Check = Check {
    name: "loss-bound-used",
    severity: Risk,
    risk: "the node declines forwards at 50 %, and payments without an order wait at 70 %",
    remedy: "raise rules.max_daily_loss_sat, or close channels without anchors: docs/how-to/limits.md",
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
            judge(&answers(signers), &balance).map(|found| found.finding).unwrap_or_default()
        };
        let bounded = Loss { bound_sat: Some(1000), at_risk_sat: 500, worst_day_sat: 1000, ..Default::default() };
        let unbounded = Loss { worst_day_sat: 500, ..Default::default() };
        assert_eq!(said(&[bounded], 9000), "");
        assert!(said(&[Loss { lost_today_sat: 1, ..bounded }], 9000).starts_with("501sat of"));
        assert!(said(&[unbounded, bounded], 9000).ends_with(" 500sat"));
        assert!(said(&[unbounded], 60).ends_with(" 70sat"));
    }
}
