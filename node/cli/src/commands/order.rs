//! `holdfast order`: signs orders for programs that call the API themselves, and decides about those that wait.

mod waiting;

use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_ops::exit::Exit;
use holdfast_proto::quorum::Ballot;
use serde_json::json;

use super::signer::Addresses;
use crate::{
    cluster::Cluster,
    failure::Failure,
    lookup::{self, wrong_payee},
    orders::{Bill, LIFETIME, check_network, payment, payout, push, sign_terms, terms},
    output::Output,
    settings::{Connection, Settings},
    values::{Amount, FeeRate},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the orders that wait for approval
    List(Addresses),
    /// Approve an order with your approval key
    Approve(waiting::Vote),
    /// Reject an order. One approver is enough
    Reject(waiting::Vote),
    /// Sign an order that lets another program pay more than the daily allowance
    #[command(subcommand)]
    Sign(Sign),
}

#[derive(Debug, clap::Subcommand)]
pub enum Sign {
    /// Sign an order for a Lightning payment
    Payment {
        /// BOLT 11 invoice, BOLT 12 offer or refund, or payment hash
        #[arg(value_name = "INVOICE|OFFER|REFUND|HASH")]
        text: String,
        /// Amount to pay, needed unless the invoice or offer has one
        #[arg(long)]
        amount: Option<Amount>,
        /// Limit for routing fees [default: 1 % and 50sat]
        #[arg(long, value_name = "AMOUNT")]
        max_fee: Option<Amount>,
    },
    /// Sign an order for an on-chain payment
    Payout {
        /// Address to pay
        address: String,
        /// Amount to send, such as 2500sat
        amount: Amount,
        /// The withdrawal's key, so that no equal one uses this order or its approval
        #[arg(long, value_name = "KEY", value_parser = crate::idempotency::given_key)]
        idempotency_key: Option<String>,
    },
    /// Sign an order to open a channel
    Open {
        /// Its capacity, such as 1000000sat
        capacity: Amount,
        /// Amount to give to the peer
        #[arg(long, value_name = "AMOUNT", default_value = "0sat")]
        push: Amount,
        /// Fee rate of the funding transaction, if you choose it
        #[arg(long, value_name = "SAT/VB")]
        fee_rate: Option<FeeRate>,
    },
    /// Sign an order for the fee of a bump or of a cooperative close
    Fee {
        /// Fee rate of the transaction
        #[arg(value_name = "SAT/VB")]
        fee_rate: FeeRate,
    },
    /// Sign an order to sign a message with the node key
    Message {
        /// The text
        message: String,
    },
    /// Sign an order for the amount that a new channel pushes to the peer
    Push {
        /// Amount to give, such as 2500sat
        amount: Amount,
    },
}

impl Command {
    pub async fn run(self, connection: Connection, interactive: bool) -> Result<Output, Failure> {
        match self {
            Self::List(signers) => waiting::list(signers, connection).await,
            Self::Approve(vote) => vote.cast(Ballot::Approve, connection).await,
            Self::Reject(vote) => vote.cast(Ballot::Reject, connection).await,
            Self::Sign(sign) => sign.run(&Cluster::new(Settings::load(connection)?, interactive)).await,
        }
    }
}

impl Sign {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let bad = |why: &str| Failure::new(Exit::Data, why);
        let what = match self {
            Self::Payment { text, amount, max_fee } => {
                let bill = Bill::parse(&text);
                let bill = bill.ok_or_else(|| bad("this is not an invoice, offer, refund or payment hash"))?;
                let what =
                    payment(bill, amount, max_fee).ok_or_else(|| bad("the payment has no amount: pass --amount"))?;
                return signed(cluster, terms::payment(what, &text)).await;
            }
            Self::Payout { address, amount, idempotency_key } => {
                let amount_sat = amount.whole_sat().ok_or_else(|| bad("the amount must be in whole satoshi"))?;
                let payee = lookup::parse(&address)?;
                payee.amount_sat_or(Some(amount_sat.unsigned_abs())).map_err(wrong_payee)?;
                check_network(cluster, &payee.onchain().map_err(wrong_payee)?).await?;
                let what =
                    payout(&address, amount_sat.unsigned_abs()).ok_or_else(|| bad("this is not a valid address"))?;
                return signed(cluster, terms::once(&idempotency_key.unwrap_or_default(), terms::plain(what))).await;
            }
            Self::Push { amount } => push(amount.msat.unsigned_abs()),
            Self::Open { capacity, push, fee_rate } => {
                let sat = capacity.whole_sat().ok_or_else(|| bad("the capacity must be in whole satoshi"))?;
                let open = terms::open(sat.unsigned_abs(), push.msat.unsigned_abs(), fee_rate.map(|rate| rate.0));
                return signed(cluster, open).await;
            }
            Self::Fee { fee_rate } => return signed(cluster, terms::fee(fee_rate.0)).await,
            Self::Message { message } => return signed(cluster, terms::message(message.as_bytes())).await,
        };
        signed(cluster, terms::Order { what: Some(what), ..Default::default() }).await
    }
}

async fn signed(cluster: &Cluster, order: terms::Order) -> Result<Output, Failure> {
    let order = BASE64_STANDARD.encode(sign_terms(cluster, Some(order), LIFETIME).await?);
    Ok(Output::ok(json!({ "order": order }), order))
}
