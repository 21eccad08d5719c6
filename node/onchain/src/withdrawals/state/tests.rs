use bitcoin::hashes::Hash;

use super::*;

const DECIDED: Loss = Loss { may_hide_request: false, is_undecided: false, may_lack_orders: false };
const UNDECIDED: Loss = Loss { is_undecided: true, ..DECIDED };

fn txid() -> Txid {
    Txid::from_byte_array([1; 32])
}

/// Also checks that only a failure has an error on which clients refund.
fn state(facts: Facts) -> &'static str {
    match decide(facts) {
        State::New => "new",
        State::Waiting(_) => "waiting",
        State::Failing => "failing",
        State::Sent { .. } => "sent",
        State::Lost { .. } => "lost",
        State::Taken => "taken",
        State::Pending(Error::Unavailable { .. }) => "pending",
        State::Beaten(Error::Unavailable { .. }) => "beaten",
        State::Failed(Error::Refused { .. }) => "failed",
        State::Undecided(Error::MayBeDone { .. }) => "undecided",
        State::Pending(error) | State::Beaten(error) | State::Failed(error) | State::Undecided(error) => {
            panic!("the wrong kind of error: {error}")
        }
    }
}

fn record(state: Status, rule: &str) -> Option<Withdrawal> {
    Some(Withdrawal { state, rule: rule.into(), ..Withdrawal::default() })
}

fn told(state: OrderState) -> OrderFacts {
    OrderFacts { state, ..OrderFacts::default() }
}

fn tied(change: fn(&mut RequiredInput)) -> OrderFacts {
    let mut tie = RequiredInput {
        coin: OutPoint::null(),
        signed: txid(),
        is_in_wallet: false,
        is_in_mempool: false,
        is_coin_gone: false,
    };
    change(&mut tie);
    OrderFacts { tie: Some(tie), ..told(OrderState::InUse) }
}

fn refused() -> OrderFacts {
    OrderFacts { refusal: Some(Error::refused("guard-behind", "")), ..OrderFacts::default() }
}

#[test]
fn a_signed_withdrawal_has_failed_only_when_no_version_can_confirm() {
    for (fate, expected) in [
        (Fate::Paying(txid()), "sent"),
        (Fate::Beaten { confirmations: 0 }, "beaten"),
        (Fate::Beaten { confirmations: 5 }, "beaten"),
        (Fate::Beaten { confirmations: 6 }, "failed"),
        (Fate::Contested(OutPoint::null()), "beaten"),
    ] {
        assert_eq!(state(Facts { key: KeyFact::Signed { first: txid(), fate }, ..Facts::default() }), expected);
    }
}

#[test]
fn p6_an_order_that_may_have_paid_begins_nothing_new_after_a_loss() {
    type Row = (fn() -> OrderFacts, [&'static str; 4]);
    // Without a loss, after one of the database, while that is undecided, and after one of the guard too.
    let table: [Row; 10] = [
        (|| told(OrderState::Unknown), ["new", "new", "undecided", "undecided"]),
        (|| told(OrderState::Unpaid), ["new", "new", "undecided", "undecided"]),
        (|| told(OrderState::InUse), ["new", "undecided", "undecided", "undecided"]),
        (|| told(OrderState::CarriedOut), ["new", "undecided", "undecided", "undecided"]),
        (|| told(OrderState::Uncertain), ["new", "undecided", "undecided", "undecided"]),
        (refused, ["new", "undecided", "undecided", "undecided"]),
        (|| tied(|_| ()), ["lost"; 4]),
        (|| tied(|tie| tie.is_in_mempool = true), ["undecided"; 4]),
        (|| tied(|tie| tie.is_in_wallet = true), ["new", "lost", "lost", "lost"]),
        (|| tied(|tie| tie.is_coin_gone = true), ["failed", "lost", "lost", "lost"]),
    ];
    let losses = [None, Some(DECIDED), Some(UNDECIDED), Some(Loss { may_lack_orders: true, ..UNDECIDED })];
    for (row, (order, expected)) in table.into_iter().enumerate() {
        let states = losses.map(|loss| state(Facts { order: OrderFacts { loss, ..order() }, ..Facts::default() }));
        assert_eq!(states, expected, "row {row}");
    }
    let loss = Some(Loss { may_hide_request: true, ..UNDECIDED });
    assert_eq!(state(Facts { order: OrderFacts { loss, ..OrderFacts::default() }, ..Facts::default() }), "undecided");
}

#[test]
fn p6_the_signers_overrule_a_record_that_a_restore_has_set_back() {
    let orders: [fn() -> OrderFacts; 4] = [
        || told(OrderState::Unpaid),
        || tied(|_| ()),
        || OrderFacts { found: Some(txid()), ..told(OrderState::CarriedOut) },
        || told(OrderState::Uncertain),
    ];
    for (status, rule, expected) in [
        (Status::Waiting, "", ["waiting", "waiting", "sent", "undecided"]),
        (Status::Approved, "", ["waiting", "waiting", "sent", "undecided"]),
        (Status::Waiting, "cancelled", ["failing", "failing", "sent", "undecided"]),
        (Status::Failed, "cancelled", ["failed", "undecided", "sent", "undecided"]),
        (Status::Unknown, "", ["undecided", "undecided", "sent", "undecided"]),
        (Status::Sent, "", ["pending", "pending", "sent", "undecided"]),
    ] {
        let states = orders.map(|order| {
            let order = OrderFacts { loss: Some(DECIDED), ..order() };
            state(Facts { key: KeyFact::Unused, record: record(status, rule), order })
        });
        assert_eq!(states, expected, "{status:?} {rule}");
    }
}
