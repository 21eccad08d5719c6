//! `identity`: each call is open to certain roles only, and some only to certain operators.

use holdfast_proto::identity::{Identity, Role};

use super::{Refusal, Rule};

/// Refuses a caller whose role is not in `open_to`.
pub fn authorise(caller: &Identity, call: &str, open_to: &[Role]) -> Result<(), Refusal> {
    match open_to.contains(&caller.role) {
        true => Ok(()),
        false => Rule::Identity.refuse(format!("{call} is not open to the role {}", caller.role)),
    }
}

/// Refuses a caller who is not one of `operators`, if there is such a list.
pub fn authorise_operator(caller: &Identity, call: &str, operators: Option<&[String]>) -> Result<(), Refusal> {
    match operators {
        Some(names) if !names.contains(&caller.name) => Rule::Identity.refuse(format!(
            "{call} is not open to {}: see their role and daily order limit in machines.toml (or `operators` in a \
             handwritten signer.toml)",
            caller.name
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_list_every_operator_may_and_with_one_only_those_on_it() {
        let alice = Identity::new("test", Role::Operator, "alice").unwrap();
        let may = |operators: Option<&[String]>| authorise_operator(&alice, "set-pause", operators).is_ok();
        assert!(may(None) && may(Some(&["bob".into(), "alice".into()])));
        assert!(!may(Some(&["bob".into()])) && !may(Some(&[])));
    }
}
