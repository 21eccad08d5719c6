-- Views with stable names that people may query. A view stores nothing, so a row becomes visible exactly when the state that
-- it describes is committed. Ids are hex, amounts name their unit, and times are the database server's.
--
-- Add a column only at the end of its view. Never drop a view, because its grants would go.

CREATE OR REPLACE VIEW holdfast_public.payments AS
SELECT p.sequence, encode(p.payment_hash, 'hex') AS payment_hash, p.direction, p.kind,
       CASE p.status WHEN 'accepted' THEN 'held' ELSE p.status END AS status, p.amount_msat, p.fee_msat,
       CASE WHEN p.direction = 'outbound' OR p.status = 'succeeded' THEN encode(p.preimage, 'hex') END AS preimage, p.failure,
       CASE WHEN p.kind <> 'refund' OR p.status = 'succeeded' THEN p.invoice END AS invoice, p.created_at, p.updated_at,
       encode(p.payment_id, 'hex') AS payment_id,
       CASE WHEN p.kind <> 'refund' OR p.status = 'succeeded' THEN p.offer END AS offer,
       p.label, encode(p.metadata, 'hex') AS metadata, p.payer_note, p.cancel_height
FROM holdfast.payments p;
COMMENT ON VIEW holdfast_public.payments IS 'Sent and received payments, with one row for each payment and direction.';
COMMENT ON COLUMN holdfast_public.payments.sequence IS 'Order of creation, with gaps. A retry gets a new number. Good for paging.';
COMMENT ON COLUMN holdfast_public.payments.payment_hash IS
    'The payment hash, in hex. Null until the payee of an offer has sent its invoice.';
COMMENT ON COLUMN holdfast_public.payments.direction IS '`inbound` or `outbound`.';
COMMENT ON COLUMN holdfast_public.payments.kind IS '`bolt11`, `keysend`, `offer` or `refund`.';
COMMENT ON COLUMN holdfast_public.payments.status IS '`pending`, `held` (a hold invoice was paid, and waits to be settled or cancelled), `succeeded` or `failed`; `succeeded` is final. An inbound payment succeeds once its payer cannot take it back.';
COMMENT ON COLUMN holdfast_public.payments.amount_msat IS
    'The amount for the payee, in millisatoshi. Null while it is unknown.';
COMMENT ON COLUMN holdfast_public.payments.fee_msat IS 'Routing fee that we paid on top, in millisatoshi; null unless an outbound payment succeeded.';
COMMENT ON COLUMN holdfast_public.payments.preimage IS
    'The proof of payment, in hex. Null until the payment has succeeded.';
COMMENT ON COLUMN holdfast_public.payments.failure IS 'Why it failed: `FailureReason` of the API in lower case, such as `no-route`. Null unless failed.';
COMMENT ON COLUMN holdfast_public.payments.invoice IS 'The invoice that was paid or made, where there is one. BOLT 12 as hex.';
COMMENT ON COLUMN holdfast_public.payments.created_at IS 'When it was created, or last retried after a failure.';
COMMENT ON COLUMN holdfast_public.payments.updated_at IS 'When its last change was committed.';
COMMENT ON COLUMN holdfast_public.payments.payment_id IS
    'The payment hash, in hex. Outbound payments of kind `offer` and `refund` have a separate id.';
COMMENT ON COLUMN holdfast_public.payments.offer IS 'The BOLT 12 offer or refund. A refund and its `invoice` are null until the payment has succeeded.';
COMMENT ON COLUMN holdfast_public.payments.label IS 'The operator''s note.';
COMMENT ON COLUMN holdfast_public.payments.metadata IS 'The BOLT 11 payment metadata, in hex.';
COMMENT ON COLUMN holdfast_public.payments.payer_note IS 'The payer''s note to the payee of an offer.';
COMMENT ON COLUMN holdfast_public.payments.cancel_height IS 'The block height at which the node cancels a held payment.';

CREATE OR REPLACE VIEW holdfast_public.forwards AS
SELECT f.sequence, f.at, encode(NULLIF(f.incoming_channel, decode(repeat('00', 32), 'hex')), 'hex') AS incoming_channel_id,
       encode(NULLIF(f.outgoing_channel, decode(repeat('00', 32), 'hex')), 'hex') AS outgoing_channel_id,
       f.amount_msat, f.fee_msat
FROM holdfast.forwards f;
COMMENT ON VIEW holdfast_public.forwards IS 'Settled HTLCs that the node forwarded for others.';
COMMENT ON COLUMN holdfast_public.forwards.sequence IS 'Order of settlement, with gaps. Good for paging.';
COMMENT ON COLUMN holdfast_public.forwards.at IS 'When the forward was committed as settled.';
COMMENT ON COLUMN holdfast_public.forwards.incoming_channel_id IS
    'The incoming channel''s id, in hex. Null if unknown.';
COMMENT ON COLUMN holdfast_public.forwards.outgoing_channel_id IS
    'The outgoing channel''s id, in hex. Null if unknown.';
COMMENT ON COLUMN holdfast_public.forwards.amount_msat IS 'The amount forwarded, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.forwards.fee_msat IS
    'The fee earned, in millisatoshi. Null if it is unknown because the HTLC was claimed on chain.';

CREATE OR REPLACE VIEW holdfast_public.fees_per_day AS
SELECT (f.at AT TIME ZONE 'UTC')::date AS day, count(*) AS forwards, holdfast.capped(sum(f.amount_msat)) AS amount_msat,
       holdfast.capped(sum(f.fee_msat)) AS fee_msat
FROM holdfast.forwards f GROUP BY 1;
COMMENT ON VIEW holdfast_public.fees_per_day IS 'Fees earned by forwarding, one row for each day that had any.';
COMMENT ON COLUMN holdfast_public.fees_per_day.day IS 'The day in UTC.';
COMMENT ON COLUMN holdfast_public.fees_per_day.forwards IS 'HTLCs forwarded and settled.';
COMMENT ON COLUMN holdfast_public.fees_per_day.amount_msat IS 'The amount forwarded, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.fees_per_day.fee_msat IS 'Fees earned, in millisatoshi.';

CREATE OR REPLACE VIEW holdfast_public.fees_per_channel_day AS
SELECT (f.at AT TIME ZONE 'UTC')::date AS day, encode(f.outgoing_channel, 'hex') AS channel_id,
       encode(c.counterparty, 'hex') AS counterparty, count(*) AS forwards,
       holdfast.capped(sum(f.amount_msat)) AS amount_msat, holdfast.capped(sum(f.fee_msat)) AS fee_msat
FROM holdfast.forwards f LEFT JOIN holdfast.channels c ON c.channel_id = f.outgoing_channel
GROUP BY 1, f.outgoing_channel, c.counterparty;
COMMENT ON VIEW holdfast_public.fees_per_channel_day IS
    'Forwarding fees by day and outgoing channel. The policy of the outgoing channel sets the fee.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.day IS 'The day in UTC.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.channel_id IS 'The outgoing channel''s id, in hex.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.forwards IS 'The number of settled forwards.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.amount_msat IS 'The amount forwarded, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.fee_msat IS 'Fees earned, in millisatoshi.';

CREATE OR REPLACE VIEW holdfast_public.channels AS
SELECT encode(c.channel_id, 'hex') AS channel_id, encode(c.user_channel_id, 'hex') AS user_channel_id,
       encode(c.counterparty, 'hex') AS counterparty, split_part(c.funding, ':', 1) AS funding_txid,
       NULLIF(split_part(c.funding, ':', 2), '')::integer AS funding_vout, c.state, c.pending_at, c.ready_at, c.closed_at,
       c.close_reason, extract(epoch FROM COALESCE(c.closed_at, now()) - c.ready_at)::bigint AS ready_seconds
FROM holdfast.channels c;
COMMENT ON VIEW holdfast_public.channels IS
    'All channels, including closed ones. A channel that was never funded has its temporary id.';
COMMENT ON COLUMN holdfast_public.channels.channel_id IS 'The channel id, in hex.';
COMMENT ON COLUMN holdfast_public.channels.user_channel_id IS
    'The node''s own id for the channel, in hex. It never changes.';
COMMENT ON COLUMN holdfast_public.channels.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.channels.funding_txid IS
    'The funding transaction. Null if the channel was never funded.';
COMMENT ON COLUMN holdfast_public.channels.funding_vout IS 'The index of the funding output.';
COMMENT ON COLUMN holdfast_public.channels.state IS '`pending` (funded, not usable yet), `ready` or `closed`.';
COMMENT ON COLUMN holdfast_public.channels.pending_at IS 'When its funding was agreed.';
COMMENT ON COLUMN holdfast_public.channels.ready_at IS 'When it became usable.';
COMMENT ON COLUMN holdfast_public.channels.closed_at IS 'When it closed. Its funds may reach the wallet later.';
COMMENT ON COLUMN holdfast_public.channels.close_reason IS 'Why it closed, as text for people.';
COMMENT ON COLUMN holdfast_public.channels.ready_seconds IS 'How long it has been, or was, usable.';

CREATE OR REPLACE VIEW holdfast_public.onchain_transactions AS
SELECT b.txid, length(b.raw) AS size_bytes, b.first_at AS first_broadcast_at,
       (SELECT encode(c.channel_id, 'hex') FROM holdfast.channels c WHERE split_part(c.funding, ':', 1) = b.txid
        ORDER BY c.channel_id LIMIT 1) AS funds_channel_id,
       encode(b.raw, 'hex') AS raw
FROM holdfast.onchain_broadcasts b;
COMMENT ON VIEW holdfast_public.onchain_transactions IS
    'Transactions that the node broadcast: fundings, closes, claims, sweeps and fee bumps.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.txid IS 'As explorers show it.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.size_bytes IS 'Its size with witnesses, in bytes.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.first_broadcast_at IS
    'When it was committed for its first broadcast.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.funds_channel_id IS
    'The id of the channel that it funds, in hex. The first one if it funds several, null if none.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.raw IS 'The transaction, in hex.';

CREATE OR REPLACE VIEW holdfast_public.cluster AS
SELECT encode(n.node_id, 'hex') AS node_id, n.network, l.term, l.replica AS leader, l.api_address, l.peer_address, l.since,
       l.released_at, b.sequence AS commits_in_term, b.committed_at AS last_commit_at
FROM holdfast.leadership l CROSS JOIN holdfast.last_batch b LEFT JOIN holdfast.node n ON true;
COMMENT ON VIEW holdfast_public.cluster IS 'A single row with the node, its leader and its last commit.';
COMMENT ON COLUMN holdfast_public.cluster.node_id IS 'The node id, in hex. Null before the first leader.';
COMMENT ON COLUMN holdfast_public.cluster.network IS '`bitcoin`, `testnet4`, `signet` or `regtest`.';
COMMENT ON COLUMN holdfast_public.cluster.term IS 'The newest term; 0 before the first leader.';
COMMENT ON COLUMN holdfast_public.cluster.leader IS 'The leader of that term. It may have stopped since.';
COMMENT ON COLUMN holdfast_public.cluster.api_address IS 'The address of the leader''s API, as `host:port`.';
COMMENT ON COLUMN holdfast_public.cluster.peer_address IS 'The leader''s address for peers, as `host:port`.';
COMMENT ON COLUMN holdfast_public.cluster.since IS 'When the term began.';
COMMENT ON COLUMN holdfast_public.cluster.released_at IS
    'When the leader handed over. Null if it still leads, or if it died.';
COMMENT ON COLUMN holdfast_public.cluster.commits_in_term IS 'Batches committed in the term.';
COMMENT ON COLUMN holdfast_public.cluster.last_commit_at IS 'When the last batch was committed.';

CREATE OR REPLACE VIEW holdfast_public.leadership_history AS
SELECT h.term, h.replica, h.api_address, h.peer_address, h.at AS began_at, lead(h.at) OVER (ORDER BY h.term) AS ended_at,
       (SELECT sum(took.value::bigint)::bigint FROM jsonb_each_text(h.phases_us) AS took) AS takeover_us
FROM holdfast.leadership_history h;
COMMENT ON VIEW holdfast_public.leadership_history IS 'The leader of each term.';
COMMENT ON COLUMN holdfast_public.leadership_history.term IS 'The term; grows by at least one from leader to leader.';
COMMENT ON COLUMN holdfast_public.leadership_history.replica IS 'The replica that led.';
COMMENT ON COLUMN holdfast_public.leadership_history.api_address IS 'The address of its API, as `host:port`.';
COMMENT ON COLUMN holdfast_public.leadership_history.peer_address IS 'Its address for peers, as `host:port`.';
COMMENT ON COLUMN holdfast_public.leadership_history.began_at IS 'When it won the term.';
COMMENT ON COLUMN holdfast_public.leadership_history.ended_at IS 'When the next term began; null for the newest.';
COMMENT ON COLUMN holdfast_public.leadership_history.takeover_us IS
    'How long the takeover took, in microseconds. Null until it is complete.';

CREATE OR REPLACE VIEW holdfast_public.takeover_phases AS
SELECT h.term, h.replica, took.key AS phase, took.value::bigint AS took_us
FROM holdfast.leadership_history h CROSS JOIN LATERAL jsonb_each_text(h.phases_us) AS took;
COMMENT ON VIEW holdfast_public.takeover_phases IS 'The duration of each phase of each takeover.';
COMMENT ON COLUMN holdfast_public.takeover_phases.term IS 'The term that was taken over.';
COMMENT ON COLUMN holdfast_public.takeover_phases.replica IS 'The replica that took it.';
COMMENT ON COLUMN holdfast_public.takeover_phases.phase IS 'The phase''s name, such as `raise-term` or `read-monitors`.';
COMMENT ON COLUMN holdfast_public.takeover_phases.took_us IS 'How long it took, in microseconds.';

CREATE OR REPLACE VIEW holdfast_public.peers AS
SELECT encode(p.node_id, 'hex') AS node_id, p.address, p.added_at FROM holdfast.peers p;
COMMENT ON VIEW holdfast_public.peers IS 'Peers that the node reconnects to by itself.';
COMMENT ON COLUMN holdfast_public.peers.node_id IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.peers.address IS 'The address that the node connects to, as `host:port`.';
COMMENT ON COLUMN holdfast_public.peers.added_at IS 'When it was added.';

CREATE OR REPLACE VIEW holdfast_public.payment_parts AS
SELECT t.sequence, encode(t.payment_id, 'hex') AS payment_id, t.direction, t.outcome, t.channel, t.hops, t.amount_msat,
       t.fee_msat, t.held_ms, t.failure, t.failed_channel, t.at AS ended_at
FROM holdfast.payment_parts t
-- The ledger books an inbound part at its claim, while its payer can still take it back.
WHERE NOT EXISTS (SELECT FROM holdfast.payments p
    WHERE t.direction = 'inbound' AND p.payment_id = t.payment_id AND p.direction = 'inbound' AND p.status <> 'succeeded');
COMMENT ON VIEW holdfast_public.payment_parts IS
    'One row for each HTLC of a payment that has succeeded or failed, including attempts that were retried. Inbound parts appear when their payment succeeds.';
COMMENT ON COLUMN holdfast_public.payment_parts.sequence IS 'Order in which they ended, with gaps.';
COMMENT ON COLUMN holdfast_public.payment_parts.payment_id IS 'The payment''s id, as in `payments`.';
COMMENT ON COLUMN holdfast_public.payment_parts.direction IS '`inbound` or `outbound`.';
COMMENT ON COLUMN holdfast_public.payment_parts.outcome IS '`succeeded` or `failed`.';
COMMENT ON COLUMN holdfast_public.payment_parts.channel IS 'Our channel: outbound by short channel id, inbound by channel id in hex.';
COMMENT ON COLUMN holdfast_public.payment_parts.hops IS
    'The route of an outbound part, as [{"node", "channel", "fee_msat"}].';
COMMENT ON COLUMN holdfast_public.payment_parts.amount_msat IS 'The amount for the payee, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.payment_parts.fee_msat IS 'The routing fees, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.payment_parts.held_ms IS
    'How long the first hop says it held the HTLC, in steps of 100 ms. Null if the hop did not report it.';
COMMENT ON COLUMN holdfast_public.payment_parts.failure IS 'Why it failed, as in `payments`. Null unless failed.';
COMMENT ON COLUMN holdfast_public.payment_parts.failed_channel IS
    'The short channel id of the channel that is blamed for the failure.';
COMMENT ON COLUMN holdfast_public.payment_parts.ended_at IS 'When its outcome was committed.';

CREATE OR REPLACE VIEW holdfast_public.offers AS
SELECT o.sequence, encode(o.offer_id, 'hex') AS offer_id, o.offer, o.amount_msat, o.description, o.label, o.expires_at,
       o.disabled_at, o.created_at
FROM holdfast.offers o;
COMMENT ON VIEW holdfast_public.offers IS 'The node''s BOLT 12 offers.';
COMMENT ON COLUMN holdfast_public.offers.sequence IS 'Order of creation, with gaps.';
COMMENT ON COLUMN holdfast_public.offers.offer_id IS 'The offer id, in hex.';
COMMENT ON COLUMN holdfast_public.offers.offer IS 'The encoded offer, which begins with `lno1`.';
COMMENT ON COLUMN holdfast_public.offers.amount_msat IS
    'The price, in millisatoshi. Null if the payer chooses the amount.';
COMMENT ON COLUMN holdfast_public.offers.description IS 'The description that payers see.';
COMMENT ON COLUMN holdfast_public.offers.label IS 'The operator''s note.';
COMMENT ON COLUMN holdfast_public.offers.expires_at IS 'When it expires. Null if it never does.';
COMMENT ON COLUMN holdfast_public.offers.disabled_at IS 'When an operator disabled it.';
COMMENT ON COLUMN holdfast_public.offers.created_at IS 'When it was made.';

CREATE OR REPLACE VIEW holdfast_public.channel_backups WITH (security_barrier = true) AS
SELECT k.key AS channel_id, e->>'counterparty' AS counterparty,
       ARRAY(SELECT jsonb_array_elements_text(e->'addresses')) AS addresses,
       e->>'funding_outpoint' AS funding_outpoint, (e->>'capacity_sat')::bigint AS capacity_sat,
       e->>'channel_type' AS channel_type, e->>'channel_keys_id' AS channel_keys_id,
       to_timestamp((e->>'written_ms')::bigint / 1000.0) AS written_at,
       e->>'returned_by' AS returned_by
FROM holdfast.kv k, LATERAL (SELECT holdfast.json_of(k.value)) AS v (e)
WHERE k.primary_namespace IN ('channel-backup', 'channel-backup-returned');
COMMENT ON VIEW holdfast_public.channel_backups IS
    'The entries of `holdfast channel-backup export`: one for each channel, until all its funds are on chain.';
COMMENT ON COLUMN holdfast_public.channel_backups.channel_id IS 'The channel id, in hex.';
COMMENT ON COLUMN holdfast_public.channel_backups.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.channel_backups.addresses IS
    'The peer''s known and announced addresses, each as `host:port`.';
COMMENT ON COLUMN holdfast_public.channel_backups.funding_outpoint IS '`txid:vout`';
COMMENT ON COLUMN holdfast_public.channel_backups.capacity_sat IS 'Value of the funding output, in satoshi.';
COMMENT ON COLUMN holdfast_public.channel_backups.channel_type IS '`anchors` or `static-remote-key`.';
COMMENT ON COLUMN holdfast_public.channel_backups.channel_keys_id IS
    'The id under which the signer derives the channel''s keys, in hex. It is not secret.';
COMMENT ON COLUMN holdfast_public.channel_backups.written_at IS 'When the entry last changed, by the leader''s clock.';
COMMENT ON COLUMN holdfast_public.channel_backups.returned_by IS
    'The peer that returned this entry, in hex, if the database did not know the channel. Null otherwise.';

CREATE OR REPLACE VIEW holdfast_public.deposits AS
SELECT d.sequence, split_part(d.outpoint, ':', 1) AS txid, split_part(d.outpoint, ':', 2)::bigint AS vout, d.address,
       d.amount_sat, d.label, d.standing, d.block_height, d.block_hash, d.first_at, d.updated_at
FROM holdfast.deposits d;
COMMENT ON VIEW holdfast_public.deposits IS
    'On-chain payments to the addresses that you created. Change and funds from closed channels are not deposits.';
COMMENT ON COLUMN holdfast_public.deposits.sequence IS
    'The order in which the node saw the deposits, with gaps. Good for paging.';
COMMENT ON COLUMN holdfast_public.deposits.txid IS 'The transaction, as explorers show it.';
COMMENT ON COLUMN holdfast_public.deposits.vout IS 'The index of the output.';
COMMENT ON COLUMN holdfast_public.deposits.address IS 'The address that it pays.';
COMMENT ON COLUMN holdfast_public.deposits.amount_sat IS 'In satoshi.';
COMMENT ON COLUMN holdfast_public.deposits.label IS 'The address''s label at the deposit''s last change.';
COMMENT ON COLUMN holdfast_public.deposits.standing IS
    '`unconfirmed` (not in a block), `mined`, `confirmed` (has `deposit_confirmations` confirmations) or `gone` (another transaction spent its inputs).';
COMMENT ON COLUMN holdfast_public.deposits.block_height IS
    'The height of its block. If it is `gone`, the height of the conflicting transaction. Null if it is unconfirmed.';
COMMENT ON COLUMN holdfast_public.deposits.block_hash IS 'The hash of that block.';
COMMENT ON COLUMN holdfast_public.deposits.first_at IS 'When it was first seen.';
COMMENT ON COLUMN holdfast_public.deposits.updated_at IS 'When it last changed.';

-- An invoice of ours can have the id of an outbound payment, and so its key can too. If a key does not say which it is, one from
-- the commit of an inbound payment is that invoice's, unless an attempt began in that commit as well. Then the attempt's key
-- is the one whose request is that BOLT 11 invoice. For any other payment, both count, so that neither allows a refund.
CREATE OR REPLACE VIEW holdfast.attempt_keys AS
SELECT k.key, k.payment_id, k.at, k.failed_attempt FROM holdfast.payment_keys k
WHERE COALESCE(k.kind = 'attempt',
    -- With `i.direction = 'inbound'`, Postgres would read all inbound payments if its statistics take them for rare.
    NOT EXISTS (SELECT FROM holdfast.payments i
        WHERE i.payment_id = k.payment_id AND i.direction <> 'outbound' AND i.created_at = k.at OFFSET 0)
    OR k.key !~ '^scope:[^:]+:invoice:' AND EXISTS (
        SELECT FROM holdfast.payments p, LATERAL jsonb_populate_record(p, COALESCE(k.failed_attempt, '{}')) AS a
        WHERE p.payment_id = k.payment_id AND p.direction <> 'inbound' AND a.created_at = k.at
            AND (a.invoice IS NULL OR k.request = sha256(
                int8send(6) || 'bolt11'::bytea || int8send(32) || k.payment_id || int8send(8) || int8send(a.amount_msat)))
        OFFSET 0));
COMMENT ON VIEW holdfast.attempt_keys IS 'The keys that belong to an attempt to pay. Join it with the outbound payments.';

-- The index of an address, and the user id of a channel, are padded with zeros. A key that nothing explains counts as that of a
-- transaction, so that it allows no refund.
CREATE OR REPLACE FUNCTION holdfast.infer_key_kind(p_key text, p_request bytea, p_id bytea) RETURNS text
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
    RETURN CASE
        WHEN p_request = p_id THEN 'failed-withdrawal'
        WHEN EXISTS (SELECT FROM holdfast.attempt_keys k WHERE k.key = p_key)
            AND EXISTS (SELECT FROM holdfast.payments p WHERE p.payment_id = p_id AND p.direction <> 'inbound') THEN 'attempt'
        WHEN substr(p_id, 5) = decode(repeat('00', 28), 'hex') THEN 'address'
        WHEN substr(p_id, 17) = decode(repeat('00', 16), 'hex') THEN 'channel'
        WHEN EXISTS (SELECT FROM holdfast.payments p WHERE p.payment_id = p_id AND p.direction <> 'outbound') THEN 'invoice'
        WHEN EXISTS (SELECT FROM holdfast.offers o WHERE o.offer_id = p_id) THEN 'offer'
        ELSE 'transaction' END;
END
$$;
COMMENT ON FUNCTION holdfast.infer_key_kind IS 'The kind of a key that 0.9 or an earlier version has written, by what its id names.';

CREATE OR REPLACE VIEW holdfast_public.payment_attempts AS
SELECT k.key AS idempotency_key, encode(a.payment_id, 'hex') AS payment_id, a.status, a.amount_msat, a.fee_msat,
       encode(a.preimage, 'hex') AS preimage, a.failure, a.label, k.at AS ordered_at, a.updated_at
FROM holdfast.attempt_keys k
JOIN holdfast.payments p ON p.payment_id = k.payment_id AND p.direction = 'outbound',
LATERAL jsonb_populate_record(p, COALESCE(k.failed_attempt, '{}')) AS a
WHERE a.status = 'failed' OR NOT EXISTS (SELECT FROM holdfast.attempt_keys later
    WHERE later.payment_id = k.payment_id AND later.failed_attempt IS NULL AND (later.at, later.key) > (k.at, k.key));
COMMENT ON VIEW holdfast_public.payment_attempts IS 'Sent payments, with one row for each idempotency key. Book your withdrawals from this view.';
COMMENT ON COLUMN holdfast_public.payment_attempts.idempotency_key IS 'The key under which the payment, or its last part, was ordered.';
COMMENT ON COLUMN holdfast_public.payment_attempts.payment_id IS 'As in `payments`. All attempts to pay one invoice have the same id.';
COMMENT ON COLUMN holdfast_public.payment_attempts.status IS '`pending`, `succeeded` or `failed`. The last two are final.';
COMMENT ON COLUMN holdfast_public.payment_attempts.amount_msat IS 'The amount for the payee, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.payment_attempts.fee_msat IS 'The routing fee, in millisatoshi. Null unless it has succeeded.';
COMMENT ON COLUMN holdfast_public.payment_attempts.preimage IS 'The proof of payment, in hex. Null unless it has succeeded.';
COMMENT ON COLUMN holdfast_public.payment_attempts.failure IS 'Why it failed, as in `payments`.';
COMMENT ON COLUMN holdfast_public.payment_attempts.label IS 'The operator''s note.';
COMMENT ON COLUMN holdfast_public.payment_attempts.ordered_at IS 'When the attempt began.';
COMMENT ON COLUMN holdfast_public.payment_attempts.updated_at IS 'When its last change was committed.';

CREATE OR REPLACE VIEW holdfast_public.ledger AS
SELECT l.sequence, l.at, l.kind, l.from_account, l.to_account, l.amount_msat,
       l.amount_msat * ((l.from_account = 'outside')::integer - (l.to_account = 'outside')::integer) AS change_msat,
       l.reference, l.block_height, l.reversal, l.idempotency_key, l.label, l.rebalance, l.txid
FROM holdfast.ledger l;
COMMENT ON VIEW holdfast_public.ledger IS 'Every movement of money, from one account to another. Entries never change.';
COMMENT ON COLUMN holdfast_public.ledger.sequence IS 'Grows with each entry, with gaps. Use it for paging.';
COMMENT ON COLUMN holdfast_public.ledger.at IS 'When the entry was committed.';
COMMENT ON COLUMN holdfast_public.ledger.kind IS 'Why the money moved, for example `received` or `chain-fee`.';
COMMENT ON COLUMN holdfast_public.ledger.from_account IS '`wallet`, `channel:` with the channel''s id, or `outside`.';
COMMENT ON COLUMN holdfast_public.ledger.to_account IS 'Like `from_account`.';
COMMENT ON COLUMN holdfast_public.ledger.amount_msat IS 'In millisatoshi; always positive.';
COMMENT ON COLUMN holdfast_public.ledger.change_msat IS 'What the node gained, or lost if negative. Zero between two of its own accounts. The sum is the node''s money.';
COMMENT ON COLUMN holdfast_public.ledger.reference IS 'The payment, forward, transaction, output or channel; `kind` says which.';
COMMENT ON COLUMN holdfast_public.ledger.block_height IS 'The block of the transaction, if the entry is for one of the wallet''s.';
COMMENT ON COLUMN holdfast_public.ledger.reversal IS 'Whether it takes back an earlier entry of the same kind and reference.';
COMMENT ON COLUMN holdfast_public.ledger.idempotency_key IS 'The key of the payment, invoice or withdrawal, as in `payment_attempts`.';
COMMENT ON COLUMN holdfast_public.ledger.label IS 'The operator''s note at the time of the entry.';
COMMENT ON COLUMN holdfast_public.ledger.rebalance IS 'True if the node has paid itself through the network; otherwise false or null.';
COMMENT ON COLUMN holdfast_public.ledger.txid IS 'The wallet''s transaction, or the one that has closed the channel.';

CREATE OR REPLACE VIEW holdfast_public.rebalances AS
SELECT l.reference AS payment_id, max(l.at) AS at, max(l.idempotency_key) FILTER (WHERE l.kind = 'sent') AS idempotency_key,
       array_agg(DISTINCT substr(l.from_account, 9)) FILTER (WHERE l.kind = 'sent') AS from_channel_ids,
       array_agg(DISTINCT substr(l.to_account, 9)) FILTER (WHERE l.kind = 'received') AS to_channel_ids,
       holdfast.capped(sum(l.amount_msat) FILTER (WHERE l.kind = 'sent')) AS amount_msat,
       holdfast.capped(sum(l.amount_msat) FILTER (WHERE l.kind = 'routing-fee')) AS fee_msat
FROM holdfast.ledger l WHERE l.rebalance GROUP BY l.reference HAVING bool_or(l.kind = 'sent');
COMMENT ON VIEW holdfast_public.rebalances IS 'Payments from one of the node''s channels to another, with one row for each.';
COMMENT ON COLUMN holdfast_public.rebalances.payment_id IS 'As in `payments`.';
COMMENT ON COLUMN holdfast_public.rebalances.at IS 'When its last entry was committed.';
COMMENT ON COLUMN holdfast_public.rebalances.idempotency_key IS 'The key under which it was ordered.';
COMMENT ON COLUMN holdfast_public.rebalances.from_channel_ids IS 'The channels that the money has left, in hex.';
COMMENT ON COLUMN holdfast_public.rebalances.to_channel_ids IS 'The channels through which it has returned, in hex.';
COMMENT ON COLUMN holdfast_public.rebalances.amount_msat IS 'The amount that has moved, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.rebalances.fee_msat IS 'Its cost, in millisatoshi.';

CREATE OR REPLACE VIEW holdfast_public.paid_twice AS
SELECT encode(t.payment_hash, 'hex') AS payment_hash, t.amount_msat, t.received_msat FROM holdfast.paid_twice t;
COMMENT ON VIEW holdfast_public.paid_twice IS 'Invoices that were paid more than once, which earlier releases allowed. You may owe the payers the difference.';
COMMENT ON COLUMN holdfast_public.paid_twice.payment_hash IS 'Hex.';
COMMENT ON COLUMN holdfast_public.paid_twice.amount_msat IS 'The amount that `payments` shows, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.paid_twice.received_msat IS 'The amount that arrived, in millisatoshi.';
