//! Boundary values in the onion of a payment. Any payer can choose them, even one that has no channel with us.

use super::{
    cases::{Attack, Case},
    fields::Value,
    in_run,
    layout::Edit,
    messages::HOP_PAYLOAD,
    scenarios::Scenario::{self, PeerForwards, PeerPays, PeerPaysOffer, PeerSendsKeysend},
};

#[test]
fn p9_an_onion_that_expires_at_height_zero_fails_only_its_payment() {
    let mut edits = HOP_PAYLOAD.edits();
    edits.retain(|edit| edit.name == "outgoing_cltv_value" && matches!(edit.value, Value::Number(0)));
    assert_eq!(edits.len(), 1);
    assert_eq!(paid_in(&[PeerPays, PeerSendsKeysend, PeerPaysOffer], &edits), []);
}

#[test]
fn p9_a_payment_secret_of_all_ones_fails_only_its_payment() {
    let mut edits = HOP_PAYLOAD.edits();
    edits.retain(|edit| edit.name == "payment_data" && matches!(&edit.value, Value::Is(bytes) if *bytes == [0xff; 32]));
    assert_eq!(edits.len(), 1);
    assert_eq!(paid_in(&[PeerPays], &edits), []);
}

/// The search needs hundreds of seeds for these.
#[test]
#[ignore = "runs for minutes"]
fn p9_no_onion_payload_stops_a_customers_payments() {
    for scenario in [PeerPays, PeerSendsKeysend, PeerPaysOffer, PeerForwards] {
        let edits = HOP_PAYLOAD.edits();
        let paid = edits.chunks(40).filter(|edits| !paid_in(&[scenario], edits).is_empty()).count();
        assert!(paid > 0, "no payment of {scenario:?} has arrived");
    }
}

/// Returns the scenarios in which a payment has succeeded in spite of an edit.
fn paid_in(scenarios: &[Scenario], edits: &[Edit]) -> Vec<Scenario> {
    let mut last = None;
    let (tally, result) = in_run(1, |run| {
        for scenario in scenarios {
            for edit in edits {
                run.play(last.insert(Case::attacked(*scenario, Attack::Payload(edit.clone()))));
            }
        }
        run.finish(6);
    });
    assert_eq!(result, Ok(()), "at or after {last:?}");
    assert!(tally.missed * 4 < tally.cases, "{tally}");
    tally.paid_in.into_iter().collect()
}
