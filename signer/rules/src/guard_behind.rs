//! `guard-behind`: if the guard may have lost records, the signer does nothing that depends on them.

use super::{Refusal, Rule};

/// `impairment` says why the guard's records cannot be trusted, if they cannot.
pub fn check(impairment: Option<&str>) -> Result<(), Refusal> {
    impairment.map_or(Ok(()), |why| Rule::GuardBehind.refuse(why))
}
