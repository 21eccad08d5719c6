//! Writes docs/reference/rules.md: what each rule refuses, and its limits with their defaults.

use std::{env, fs, path::Path};

use super::{Blocks, Rule, RulesConfig, ledger::cost::EXPIRY_DELTA};
use crate::limits::MOST_BLOCKS;

/// `HOLDFAST_WRITE_DOCS=1` writes the page.
#[test]
fn the_page_of_all_rules_is_current() {
    let mut page = String::from(
        "\
# The signer's rules

If the signer refuses a request, the error names the rule. So do the signer's log, its journal and the metric
`holdfast_signer_refusals_total{rule}`. Was [a request refused](../how-to/limits.md)? [What the
signer checks](../explanation/signer.md) explains how the rules work together.

**Limits** are keys of `[rules]` in the [signer's configuration](configuration.md), with their defaults. The **daily
allowance** is what a replica may pay without an order. Several rules share it: they refuse only what costs more than is left
of it. By default it is 5 % of the daily loss limit. [You can change it](../how-to/limits.md).

*Generated from `proto/src/rule.rs`. Edit that file, not this page.*
",
    );
    for (topic, rules) in Rule::TOPICS {
        page += &format!("\n## {topic}\n\n| rule | refuses | limit |\n|---|---|---|\n");
        for (rule, refuses) in *rules {
            page += &format!("| `{rule}` | {} | {} |\n", refuses.trim(), limit(*rule));
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/rules.md");
    if env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    assert!(written == page, "docs/reference/rules.md is out of date: run this test with HOLDFAST_WRITE_DOCS=1");
}

/// The limit of a rule with its default. Empty if it has none.
fn limit(rule: Rule) -> String {
    let limits = RulesConfig::default();
    let blocks = |key: &str, Blocks { min, max }: Blocks| format!("`{key}`: {min} to {max} blocks");
    let feerate = format!("`onchain_max_fee_rate_sat_per_vb`: {}", limits.onchain_max_fee_rate_sat_per_vb);
    match rule {
        Rule::ContestDelay => [
            blocks("holder_contest_delay", limits.holder_contest_delay),
            blocks("counterparty_contest_delay", limits.counterparty_contest_delay),
        ]
        .join(", "),
        Rule::LossBound => format!(
            "`max_daily_loss_sat`: {}, `daily_repayments_sat`: {}, `channel_places`: {}, `defended_fee_rate_sat_per_vb`: {}",
            limits.bound_sat(),
            limits.repayments_sat(),
            limits.places(),
            limits.defended_fee_rate_sat_per_vb
        ),
        Rule::FundingMax => format!("`daily_funding_sat`: {}", limits.daily_funding_sat),
        Rule::Balance | Rule::PaymentPreimage | Rule::PaymentCovered => "daily allowance".into(),
        Rule::PaymentExpiry => format!("{EXPIRY_DELTA} blocks between the two; daily allowance"),
        Rule::CommitmentRelay => "at least 1 sat/vB".into(),
        Rule::HtlcExpiry => format!("{MOST_BLOCKS} blocks"),
        Rule::DustExposure => format!("`dust_exposure_sat`: {}", limits.dust_exposure_sat),
        Rule::CommitmentFeerate => format!("{feerate}, `max_commitment_fee_sat`: {}", limits.max_commitment_fee_sat),
        Rule::OnchainOutputs => "`destinations`: none; daily allowance".into(),
        Rule::OnchainFee => format!(
            "`onchain_max_fee_sat`: {}, {feerate}, `onchain_daily_fee_sat`: {}, `onchain_daily_deadline_fee_sat`: {}; \
             daily allowance",
            limits.onchain_max_fee_sat, limits.onchain_daily_fee_sat, limits.onchain_daily_deadline_fee_sat
        ),
        Rule::CloseDestination => "`destinations`: none".into(),
        Rule::Invoice => format!("`invoice_max_expiry_secs`: {}", limits.invoice_max_expiry_secs),
        _ => String::new(),
    }
}
