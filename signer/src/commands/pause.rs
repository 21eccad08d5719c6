//! `holdfast-signer pause` and `resume`: stop and restart signing at every signer of the node.

use holdfast_proto::signer::v1::SetPauseRequest;

use super::{connection::Connection, failure::Failure};

/// One signer is enough: the pause applies to all signers of the node, and survives restarts. Payments wait, and no
/// channel closes. Claims, penalties and force-closes are still signed, because stopping them would help a thief.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer pause --cert operator-alice.pem --key operator-alice.key --ca ca.pem

Run `holdfast-signer resume` with the same options to end the pause.")]
pub struct PauseArgs {
    #[command(flatten)]
    connection: Connection,
}

#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer resume --cert operator-alice.pem --key operator-alice.key --ca ca.pem")]
pub struct ResumeArgs {
    #[command(flatten)]
    connection: Connection,
}

pub fn pause(args: &PauseArgs) -> Result<(), Failure> {
    set(&args.connection, true)?;
    println!("paused: all signers of the node sign only claims, penalties and force-closes");
    Ok(())
}

pub fn resume(args: &ResumeArgs) -> Result<(), Failure> {
    set(&args.connection, false)?;
    println!("resumed: all signers of the node sign again");
    Ok(())
}

fn set(connection: &Connection, paused: bool) -> Result<(), Failure> {
    let operator = connection.open()?;
    let call = operator.signers.on_any(SetPauseRequest { paused }, async |mut c, request| c.set_pause(request).await);
    operator.runtime.block_on(call)?;
    Ok(())
}
