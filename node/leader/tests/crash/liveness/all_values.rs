//! A peer without a channel sends each boundary value of each message, one after the other. Unlike the search, this
//! includes the values that make a message malformed, and all those of the messages that only the front reads.

use super::{
    cases::{Attack, Case},
    in_run,
    layout::Edit,
    messages::{INIT, MESSAGES},
    peer::Role,
    run::Run,
    scenarios::Scenario,
};

#[test]
fn p9_no_value_in_any_message_stops_the_front_or_the_node() {
    let (tally, result) = in_run(1, |run| {
        for messages in MESSAGES.chunks(8) {
            run.begin_customers_payments();
            for message in messages {
                for edit in message.layout.edits() {
                    if message.kind == INIT {
                        run.greet_with(edit);
                    } else {
                        run.invent(message, Some(&edit));
                    }
                }
                run.settle();
            }
            run.finish_customers_payments();
        }
        run.finish(0);
    });
    println!("{tally}");
    result.unwrap();
    assert!(tally.hostile_messages > 2000);
}

impl Run<'_> {
    /// Connects with a changed `init`, and hangs up.
    fn greet_with(&mut self, edit: Edit) {
        self.disconnect(Role::Hostile);
        self.hostility.begin(Case::attacked(Scenario::Reconnect, Attack::Message("init", edit)));
        self.connect(Role::Hostile);
        self.settle();
        self.hostility.end();
        self.disconnect(Role::Hostile);
    }
}
