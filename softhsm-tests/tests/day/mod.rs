//! An exchange's day on a node from `holdfast init`: deposits and withdrawals through the gateway, a fee spike and a
//! midnight. The limits must stop none of it.

mod channels;
mod clock;
mod customers;
mod exchange;
mod judge;
mod plan;
mod story;

use std::env;

use anyhow::{Context, Result};
use holdfast_softhsm_tests::Turn;

use self::plan::Size;

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_short_day_of_an_exchange_meets_no_refusal() -> Result<()> {
    play(Size::SHORT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: run `make day-test`"]
async fn p9_a_full_day_of_an_exchange_meets_no_refusal() -> Result<()> {
    let mut size = Size::FULL;
    if let Ok(ours) = env::var("HOLDFAST_OUR_CHANNELS") {
        size.our_channels = ours.parse().context("HOLDFAST_OUR_CHANNELS must be a whole number")?;
    }
    play(size).await
}

async fn play(size: Size) -> Result<()> {
    let _turn = tokio::task::spawn_blocking(Turn::take).await??;
    story::play(size).await
}
