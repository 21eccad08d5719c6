//! The books of a client that believes every answer. They must equal the peers' books, whatever the node has lost.
//!
//! The crash harness shares this file. It uses nothing of the product.

use std::collections::BTreeMap;

/// A payment's hash.
pub type Hash = [u8; 32];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Paid,
    Failed,
    NotFound,
    /// The payment is pending, or the call has ended with this error.
    Unsure(String),
}

#[derive(Default)]
pub struct Client {
    withdrawals: BTreeMap<Hash, Withdrawal>,
    credited_msat: BTreeMap<Hash, u64>,
    /// The client asks only for deposits after this index.
    pub index: u64,
}

struct Withdrawal {
    amount_msat: u64,
    answers: Vec<Answer>,
}

/// What the peers themselves have recorded. A payment that has arrived twice has two entries.
#[derive(Default)]
pub struct PeerBooks {
    pub received_msat: Vec<(Hash, u64)>,
    pub deposited_msat: BTreeMap<Hash, u64>,
}

impl Client {
    /// Debits a customer, before the first call.
    pub fn debit(&mut self, hash: Hash, amount_msat: u64) {
        self.withdrawals.insert(hash, Withdrawal { amount_msat, answers: Vec::new() });
    }

    /// The first sure answer decides: the client keeps the debit, or refunds it.
    pub fn hear(&mut self, hash: Hash, answer: Answer) {
        let answers = &mut self.withdrawals.get_mut(&hash).unwrap().answers;
        answers.push(answer);
        answers.dedup();
    }

    /// Returns the withdrawals without a sure answer. The client repeats only these, each under its first key.
    pub fn unsure(&self) -> Vec<Hash> {
        self.withdrawals.iter().filter(|(_, it)| it.charges_msat().next().is_none()).map(|(hash, _)| *hash).collect()
    }

    /// Credits a listed deposit, once for each hash.
    pub fn credit(&mut self, index: u64, hash: Hash, amount_msat: u64) {
        self.index = index;
        self.credited_msat.entry(hash).or_insert(amount_msat);
    }

    /// Lists every difference between the two books.
    pub fn compare(&self, peers: &PeerBooks) -> Vec<String> {
        let mut found = Vec::new();
        for (hash, withdrawal) in &self.withdrawals {
            let got_msat: u64 = peers.received_msat.iter().filter(|(of, _)| of == hash).map(|(_, msat)| msat).sum();
            let Withdrawal { amount_msat, answers } = withdrawal;
            let fault = match withdrawal.charges_msat().find(|charge| *charge != got_msat) {
                _ if got_msat > *amount_msat => "paid twice",
                Some(0) => "refunded, but paid",
                Some(_) => "charged, but not paid",
                None if withdrawal.charges_msat().next().is_none() => "never answered",
                None => continue,
            };
            let hash = hex::encode(hash);
            found.push(format!("{fault}: {hash} of {amount_msat} msat; the payee got {got_msat}; we said {answers:?}"));
        }
        for (fault, one, other) in [
            ("deposited, but not credited", &peers.deposited_msat, &self.credited_msat),
            ("credited, but not deposited", &self.credited_msat, &peers.deposited_msat),
        ] {
            for (hash, msat) in one.iter().filter(|(hash, msat)| other.get(*hash) != Some(*msat)) {
                found.push(format!("{fault}: {} of {msat} msat; the index is {}", hex::encode(hash), self.index));
            }
        }
        found
    }
}

impl Withdrawal {
    /// Returns what the customer owes after each sure answer. Later ones count too, as any could have been the first.
    fn charges_msat(&self) -> impl Iterator<Item = u64> {
        self.answers.iter().filter_map(|answer| match answer {
            Answer::Paid => Some(self.amount_msat),
            Answer::Failed | Answer::NotFound => Some(0),
            Answer::Unsure(_) => None,
        })
    }
}

#[test]
fn the_client_finds_each_kind_of_difference() {
    use Answer::*;
    const HASH: Hash = [1; 32];
    for (answers, arrivals, is_deposited, is_credited, expected) in [
        (vec![Unsure(String::new()), Paid], 1, true, true, None),
        (vec![Failed, NotFound], 0, false, false, None),
        (vec![Paid], 2, false, false, Some("paid twice")),
        (vec![Failed], 1, false, false, Some("refunded, but paid")),
        (vec![Paid, NotFound], 1, false, false, Some("refunded, but paid")),
        (vec![Paid], 0, false, false, Some("charged, but not paid")),
        (vec![Unsure(String::new())], 0, false, false, Some("never answered")),
        (vec![Paid], 1, true, false, Some("deposited, but not credited")),
        (vec![Paid], 1, false, true, Some("credited, but not deposited")),
    ] {
        let mut client = Client::default();
        client.debit(HASH, 5);
        answers.into_iter().for_each(|answer| client.hear(HASH, answer));
        if is_credited {
            client.credit(1, HASH, 7);
        }
        let deposited_msat = is_deposited.then_some((HASH, 7)).into_iter().collect();
        let found = client.compare(&PeerBooks { received_msat: vec![(HASH, 5); arrivals], deposited_msat });
        let kinds: Vec<_> = found.iter().filter_map(|finding| finding.split(':').next()).collect();
        assert_eq!(kinds, expected.as_slice());
    }
}
