//! `holdfast-signer limits`: shows and sets how much the node may spend each day without an operator's order.

use holdfast_proto::{
    signer::v1::{GetStatusRequest, SetLimitsRequest},
    signers::DailyAllowance,
};

use super::{connection::Connection, failure::Failure};

#[derive(clap::Subcommand)]
pub enum Command {
    /// Show the daily loss limit and the daily allowance, and how much of each is used
    #[command(after_help = "\
Example:
  holdfast-signer limits show --cert operator-alice.pem --key operator-alice.key --ca ca.pem")]
    Show {
        #[command(flatten)]
        connection: Connection,
    },
    /// Set the daily allowance, for all signers of the node at once
    #[command(after_help = "\
Example:
  holdfast-signer limits set --daily-allowance 2000000sat \\
      --cert operator-alice.pem --key operator-alice.key --ca ca.pem

docs/how-to/limits.md says what counts, and how much to allow.")]
    Set {
        #[command(flatten)]
        connection: Connection,
        /// How much the node may spend each day without an order. `default` means 5 % of the daily loss
        /// limit. Without one, it means 5 % of your balance in channels, and at least 100000sat
        #[arg(long, value_name = "AMOUNT")]
        daily_allowance: DailyAllowance,
    },
}

pub fn run(command: &Command) -> Result<(), Failure> {
    let (Command::Show { connection } | Command::Set { connection, .. }) = command;
    let operator = connection.open()?;
    if let Command::Set { daily_allowance, .. } = command {
        let request = SetLimitsRequest::from(*daily_allowance);
        let set = operator.signers.on_any(request, async |mut c, request| c.set_limits(request).await);
        operator.runtime.block_on(set)?;
    }
    let get = operator.signers.on_any(GetStatusRequest {}, async |mut c, request| c.get_status(request).await);
    let status = operator.runtime.block_on(get)?;
    let which = if status.default_allowance { " (the default)" } else { "" };
    println!("left today       {}sat without an order", status.left_without_order_sat());
    println!("daily allowance  {}sat{which}", status.daily_allowance_sat);
    println!("spent today      {}sat; the next day begins at midnight UTC", status.spent_today_sat);
    let Some(loss) = status.loss else { return Ok(()) };
    match loss.bound_sat {
        Some(bound_sat) => {
            println!("loss limit       {bound_sat}sat, at fees up to {} sat/vB", loss.defended_fee_rate_sat_per_vb);
            println!("paid today       {}sat, in fees and without an order", loss.lost_today_sat);
            println!("at risk          {}sat", loss.at_risk_sat);
            println!("in use           {}sat", loss.lost_today_sat.saturating_add(loss.at_risk_sat));
        }
        None => println!("loss limit       none"),
    }
    if let Some(closing_cost_sat) = loss.closing_cost_sat {
        println!("closing cost     {closing_cost_sat}sat");
        println!("order limits     {}sat", loss.capped_orders_sat);
    }
    println!("worst day        {}sat: {}", loss.worst_day_sat, holdfast_proto::shares::ESTIMATE);
    if let Some(on_top) = status.on_top_of_worst_day() {
        println!("on top of that   {on_top}");
    }
    Ok(())
}
