//! One view of what a restore puts in doubt, and the answers that follow from it.
//!
//! It is no enum, because its causes overlap: a node can listen to its peers while an earlier loss is still undecided.

use holdfast_commit::stored;
use holdfast_model::Reader;
use holdfast_proto::{client_key::Rail, error::Error, rule::Rule};

use super::{MAY_BE_LOST, Restore, image, loss, may_be_done};

/// Take it after the fence, and after you have read what you may deny.
#[derive(Default)]
pub struct View {
    /// Why this replica can neither spend nor tell what has failed.
    obstacle: Option<Error>,
    /// Lost commits may have carried out a request that neither the database nor the signers know.
    pub is_undecided: bool,
    /// They may have sent a payment that has no row, or have retried one whose row says "failed".
    pub may_lack_payments: bool,
    /// They may have carried out an order that the signers do not know.
    pub may_lack_orders: bool,
    /// See [`Restore::loss_accepted_ms`].
    pub loss_accepted_ms: Option<u64>,
}

impl Restore {
    pub fn view(&self) -> View {
        // In this order, because a peer's proof holds the node before the listening ends, and a loss is stored before
        // the hold ends.
        let why = "the node was away for long, and waits up to a minute to hear from its peers: repeat the call";
        let listening = self.is_listening().then(|| Error::unavailable(why));
        let obstacle = self.why_held().map(|why| Error::refused(Rule::DatabaseBehind, why)).or(listening);
        View {
            is_undecided: self.is_undecided(),
            may_lack_payments: obstacle.is_some() || self.kv.get(loss::GAP.0, loss::GAP.1).is_some(),
            may_lack_orders: self.kv.get(image::ORDERS_LOST.0, image::ORDERS_LOST.1).is_some(),
            loss_accepted_ms: self.loss_accepted_ms(),
            obstacle,
        }
    }
}

impl View {
    /// After a recent loss, a standby leaves "failed" and "not found" to the leader, which can ask the signers.
    pub async fn of_standby(reader: &dyn Reader) -> Result<Self, Error> {
        let records = reader.records(loss::UNDECIDED.0).await?;
        let find = |wanted: &str| records.iter().find(|(name, _)| name == wanted);
        let is_undecided = find(loss::UNDECIDED.1).is_some();
        let is_recent =
            find(loss::ACCEPTED_AT.1).is_some_and(|(_, at)| stored::be_u64(at).is_none_or(loss::is_remembered));
        let why = "the database has lost commits, so only the leader can tell: ask it";
        let obstacle = (is_undecided || is_recent).then(|| Error::unavailable(why));
        Ok(Self { obstacle, is_undecided, may_lack_payments: is_undecided, ..Self::default() })
    }

    /// Fails while the node is held, or listens to its peers. No failure is final then either.
    pub fn may_spend(&self) -> Result<(), Error> {
        self.obstacle.clone().map_or(Ok(()), Err)
    }

    /// Fails unless a client may conclude that a request which the database lacks has paid nothing.
    pub fn may_deny(&self, rail: Rail) -> Result<(), Error> {
        self.may_spend()?;
        match rail {
            Rail::Lightning if self.is_undecided => Err(Error::refused(Rule::DatabaseBehind, MAY_BE_LOST)),
            Rail::Onchain if self.is_undecided => Err(may_be_done(MAY_BE_LOST)),
            // The signers' journal restores the keys of payments, but not those of withdrawals.
            Rail::Onchain if self.loss_accepted_ms.is_some() => Err(may_be_done(
                "the database has lost commits that may have sent this withdrawal: repeat its request with the same \
                 key, so that the node can ask the signers",
            )),
            Rail::Lightning | Rail::Onchain => Ok(()),
        }
    }
}
