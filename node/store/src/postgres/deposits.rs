//! Loads the deposits that a new leader continues to watch.

use holdfast_model::{Deposit, DepositStanding};
use holdfast_postgres::Failure;
use tokio_postgres::{Client, Row};

use super::from_bigint;
use super::read::named;
use super::rows::standing_name;

/// Unconfirmed deposits, and those that a reorganisation may still undo.
pub(super) async fn deposits(client: &Client) -> Result<Vec<Deposit>, Failure> {
    let rows = client.query(OPEN, &[&i64::from(Deposit::WATCHED_BLOCKS)]).await?;
    rows.iter().map(deposit).collect()
}

/// The store does not know the tip. But that is at least at the newest deposit, and two weeks above a settled transaction,
/// whose place counts its height down. The range's upper end leads the planner to the index.
const OPEN: &str = "SELECT outpoint, address, amount_sat, standing, block_height, block_hash, confirmations
    FROM holdfast.deposits WHERE standing IN ('unconfirmed', 'mined')
    UNION ALL
    SELECT outpoint, address, amount_sat, standing, block_height, block_hash, confirmations
    FROM holdfast.deposits WHERE standing NOT IN ('unconfirmed', 'mined')
        AND block_height <= (SELECT max(block_height) FROM holdfast.deposits)
        AND block_height > greatest(
            (SELECT max(block_height) FROM holdfast.deposits) - $1,
            (SELECT 2147483647 - ('x' || encode(substr(place, 1, 4), 'hex'))::bit(32)::bigint
                FROM holdfast.settled_transactions WHERE place IS NOT NULL ORDER BY place LIMIT 1))";

fn deposit(row: &Row) -> Result<Deposit, Failure> {
    let outpoint: &str = row.try_get(0)?;
    let wrong =
        |what: &str| Failure::Wrong(format!("the {what} of deposit {outpoint} is malformed (table holdfast.deposits)"));
    let small = |number: i64, what: &str| u32::try_from(number).map_err(|_| wrong(what));
    let block = match (row.try_get::<_, Option<i64>>(4)?, row.try_get::<_, Option<&str>>(5)?) {
        (Some(height), Some(hash)) => {
            Some((small(height, "block height")?, hash.parse().map_err(|_| wrong("block hash"))?))
        }
        _ => None,
    };
    Ok(Deposit {
        outpoint: outpoint.parse().map_err(|_| wrong("outpoint"))?,
        address: row.try_get(1)?,
        amount_sat: from_bigint(row.try_get(2)?),
        // Each change writes the current label anew.
        label: None,
        standing: named(row.try_get(3)?, STANDINGS, standing_name)?,
        block,
        confirmations: small(row.try_get(6)?, "confirmations")?,
    })
}

const STANDINGS: [DepositStanding; 4] =
    [DepositStanding::Unconfirmed, DepositStanding::Mined, DepositStanding::Confirmed, DepositStanding::Gone];
