//! Writes a year's payments into the database of a stopped node. Making them would take hours.

use anyhow::{Context, Result, ensure};
use bitcoin::hashes::{Hash, sha256};
use holdfast_local::Deployment;

/// Adds the rows of payments.
pub async fn add_rows(deployment: &Deployment, payments: u32) -> Result<()> {
    // Without triggers, because the events of old payments are long gone.
    let rows = format!(
        "SET session_replication_role = replica; SET synchronous_commit = off;
        INSERT INTO holdfast.payments (payment_id, payment_hash, direction, kind, status, amount_msat, fee_msat, preimage,
            invoice, created_at, updated_at)
        SELECT hash, hash, (ARRAY['inbound', 'outbound'])[n % 2 + 1], 'keysend', 'succeeded', 2000000, 0, preimage, NULL, at, at
        FROM (
            SELECT n, sha256(int4send(n)) AS preimage, sha256(sha256(int4send(n))) AS hash,
                now() - interval '365 days' * (1 - n / {payments}.0) AS at
            FROM generate_series(1, {payments}) AS n) AS each"
    );
    deployment.postgres().administer(&rows).await?;
    deployment.postgres().administer("VACUUM ANALYZE").await?;
    Ok(())
}

/// Adds the rows of payments, and their old commitments to the monitor of one channel.
///
/// The channel's commitment numbers cannot rise, because the peer and the signer know them. So the monitor has more
/// commitments than numbers, and the leader refuses to trim it. That makes it the worst case; `ages` has real history.
pub async fn add_payments(deployment: &Deployment, payments: u32, channel: &[u8]) -> Result<()> {
    add_rows(deployment, payments).await?;
    let client = deployment.postgres().client().await?;
    let young: Vec<u8> =
        client.query_one("SELECT bytes FROM holdfast.monitors WHERE channel_id = $1", &[&channel]).await?.get(0);
    let old = with_commitments(&young, payments)?;
    client.execute("UPDATE holdfast.monitors SET bytes = $2 WHERE channel_id = $1", &[&channel, &old]).await?;
    Ok(())
}

/// LDK 0.2 keeps two of the peer's commitments for each payment, one with its HTLC and one without. Their list follows the
/// peer's 49 secrets, the last of which is still empty.
fn with_commitments(monitor: &[u8], payments: u32) -> Result<Vec<u8>> {
    let before = [&[0; 32][..], &(1u64 << 48).to_be_bytes(), &[0]].concat();
    let start = &monitor[..monitor.len().min(3000)];
    let at = start.windows(before.len()).rposition(|bytes| bytes == before).context("the monitor's secrets")?;
    let (head, rest) = monitor.split_at(at + before.len());
    let (count, rest) = rest.split_first_chunk().context("the monitor's commitments")?;
    let count = u64::from_be_bytes(*count);
    ensure!(count < 100, "LDK encodes monitors in a new way");

    let mut old = [head, &(count + 2 * u64::from(payments)).to_be_bytes()].concat();
    for payment in 0..payments {
        let hash = |part: u8| sha256::Hash::hash(&[&payment.to_be_bytes()[..], &[part]].concat()).to_byte_array();
        // Offered, amount, expiry, hash, output 2, and no source.
        let htlc = [&[1][..], &2_000_000u64.to_be_bytes(), &100u32.to_be_bytes(), &hash(0), &[5, 0, 0, 0, 2], &[0]];
        old.extend([&hash(1)[..], &1u64.to_be_bytes(), &htlc.concat(), &hash(2), &0u64.to_be_bytes()].concat());
    }
    old.extend(rest);
    Ok(old)
}
