//! The honest customer, who pays our node and is paid by it. None of those payments may fail or stall.

use lightning::{events::Event, ln::channel_state::ChannelDetails};

use super::{
    payments::{Party, Terms},
    peer::Role,
    run::Run,
};

/// How often the node's waits may run out, three seconds each, before a payment counts as stalled.
const PATIENCE: usize = 3;

impl Run<'_> {
    pub fn open_for_customer(&mut self) {
        self.customer.node.manager.create_channel(self.ours.id, 3_000_000, 1_000_000_000, 0, None, None).unwrap();
        self.settle();
        self.mine(6);
    }

    /// As our node sees it.
    pub fn customers_channel(&self) -> ChannelDetails {
        let channel = self.ours.manager.list_channels_with_counterparty(&self.customer.node.id).pop();
        channel.expect("our node has lost the customer's channel")
    }

    pub fn begin_customers_payments(&mut self) {
        for (payer, payee, what) in [
            (Party::Peer(Role::Customer), Party::Ours, "the customer's payment"),
            (Party::Ours, Party::Peer(Role::Customer), "the payment to the customer"),
        ] {
            let terms = Terms { part_msat: 1000 + self.rng.below(5_000_000), ..Terms::default() };
            let hash = self.pay(payer, payee, terms).unwrap_or_else(|| panic!("{what} cannot begin"));
            self.awaited.insert(hash, what);
        }
        // A crash may undo a payment that was never accepted.
        self.commit_all();
    }

    pub fn finish_customers_payments(&mut self) {
        for _ in 0..PATIENCE {
            if !self.awaited.is_empty() {
                self.quiesce();
            }
        }
        assert!(self.awaited.is_empty(), "stalled: {:?}", self.awaited.values());
    }

    /// Sees the events of all three nodes.
    pub fn judge(&mut self, event: &Event) {
        self.log.note(|| format!("event {:.600}", format!("{event:?}")));
        self.book(event);
        match event {
            Event::PaymentSent { payment_hash, .. } => match self.awaited.remove(payment_hash) {
                Some(_) => self.tally.customer_payments += 1,
                None if self.hostility.payments.contains(payment_hash) => {
                    self.tally.paid_in.extend(self.hostility.case.as_ref().map(|case| case.scenario));
                }
                None => {}
            },
            Event::PaymentFailed { payment_hash: Some(hash), reason, .. } => {
                if let Some(what) = self.awaited.get(hash) {
                    panic!("{what} has failed: {reason:?}");
                }
            }
            _ => {}
        }
    }
}
