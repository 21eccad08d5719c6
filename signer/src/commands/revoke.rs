//! `holdfast-signer revoke`: revokes a certificate at every signer of the node.

use holdfast_proto::{
    identity::{Identity, Role},
    signer::v1::SetRevokedRequest,
};

use super::{
    connection::Connection,
    failure::{Exit, Failure},
};

/// The signers refuse every call with a certificate of this name from now on, also on open connections. That includes new
/// certificates with the same name.
#[derive(clap::Args)]
#[command(after_help = "\
Example, after somebody has stolen the certificate of replica b:
  holdfast-signer revoke replica/b --cert operator-alice.pem --key operator-alice.key --ca ca.pem

docs/how-to/operators.md says what else to do after a theft.")]
pub struct Args {
    #[command(flatten)]
    connection: Connection,
    /// ROLE/NAME or spiffe://DOMAIN/ROLE/NAME; `holdfast pki show FILE` shows it
    #[arg(value_name = "IDENTITY")]
    identity: String,
    /// Accept the certificate again
    #[arg(long)]
    undo: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let operator = args.connection.open()?;
    let identity = parse(&args.identity, &operator.identity)?;
    let request = SetRevokedRequest { identity: identity.to_string(), revoked: !args.undo };
    let call = operator.signers.on_any(request, async |mut c, request| c.set_revoked(request).await);
    operator.runtime.block_on(call)?;
    match args.undo {
        true => println!("all signers of the node accept {identity} again"),
        false => println!("{}", consequences(&identity)),
    }
    Ok(())
}

/// Completes a short name with the domain of the caller, and refuses names that cannot be revoked.
fn parse(text: &str, caller: &Identity) -> Result<Identity, Failure> {
    let wrong = |why: String| Failure::new(Exit::Usage, why);
    let full = match text.contains("://") {
        true => text.to_owned(),
        false => format!("spiffe://{}/{text}", caller.domain),
    };
    let identity: Identity = full.parse().map_err(|_| {
        wrong(format!("`{text}` is not an identity: it must be like replica/b, operator/mallory or {caller}"))
    })?;
    match identity.role {
        _ if identity == *caller => {
            Err(wrong(format!("{identity} is your own certificate: use another operator's, so that one still works")))
        }
        Role::Replica | Role::Operator => Ok(identity),
        Role::Front => {
            Err(wrong(format!("{identity} may not call signers anyway: run `holdfast front cut {}`", identity.name)))
        }
        Role::Signer => Err(wrong(format!(
            "{identity} may not call signers anyway. To shut out a stolen certificate of a signer, run `holdfast pki \
             revoke` at the CA: see docs/how-to/operators.md"
        ))),
    }
}

fn consequences(identity: &Identity) -> String {
    let also = match identity.role {
        Role::Operator => "The replicas refuse it as well, within a few seconds".to_owned(),
        _ => "It cannot lead any more. It knows the password of the database: change that as well".to_owned(),
    };
    format!(
        "revoked: all signers of the node refuse {identity}\n\
         - New certificates with this name are refused as well.\n\
         - {also}.\n\
         - To accept it again, revoke its certificates with `holdfast pki revoke`, and repeat the command with --undo."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_be_short_and_the_callers_own_is_refused() {
        let caller = Identity::new("lightning.example", Role::Operator, "alice").unwrap();
        let full = "spiffe://lightning.example/replica/replica-2";
        for text in ["replica/replica-2", full] {
            assert_eq!(parse(text, &caller).unwrap().to_string(), full);
        }
        for (text, says) in [
            ("operator/alice", "your own"),
            ("spiffe://lightning.example/operator/alice", "your own"),
            ("signer/1", "at the CA"),
            ("replica-2", "must be like"),
            ("replica/", "must be like"),
        ] {
            let refused = parse(text, &caller).unwrap_err().to_string();
            assert!(refused.contains(says), "{text}: {refused}");
        }
    }
}
