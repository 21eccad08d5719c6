-- Rewords the descriptions of the views, which docs/reference/sql.md lists. No view or table changes.

COMMENT ON VIEW holdfast_public.channel_backups IS
    'The entries of `holdfast channel-backup export`: one for each channel, until all its funds are on chain.';
COMMENT ON COLUMN holdfast_public.channel_backups.channel_id IS 'The channel id, in hex.';
COMMENT ON COLUMN holdfast_public.channel_backups.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.channel_backups.addresses IS
    'The peer''s known and announced addresses, each as `host:port`.';
COMMENT ON COLUMN holdfast_public.channel_backups.channel_keys_id IS
    'The id under which the signer derives the channel''s keys, in hex. It is not secret.';
COMMENT ON COLUMN holdfast_public.channel_backups.returned_by IS
    'The peer that returned this entry, in hex, if the database did not know the channel. Null otherwise.';

COMMENT ON VIEW holdfast_public.channels IS
    'All channels, including closed ones. A channel that was never funded has its temporary id.';
COMMENT ON COLUMN holdfast_public.channels.channel_id IS 'The channel id, in hex.';
COMMENT ON COLUMN holdfast_public.channels.user_channel_id IS
    'The node''s own id for the channel, in hex. It never changes.';
COMMENT ON COLUMN holdfast_public.channels.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.channels.funding_txid IS
    'The funding transaction. Null if the channel was never funded.';
COMMENT ON COLUMN holdfast_public.channels.funding_vout IS 'The index of the funding output.';
COMMENT ON COLUMN holdfast_public.channels.closed_at IS 'When it closed. Its funds may reach the wallet later.';
COMMENT ON COLUMN holdfast_public.channels.close_reason IS 'Why it closed, as text for people.';

COMMENT ON VIEW holdfast_public.cluster IS 'A single row with the node, its leader and its last commit.';
COMMENT ON COLUMN holdfast_public.cluster.node_id IS 'The node id, in hex. Null before the first leader.';
COMMENT ON COLUMN holdfast_public.cluster.leader IS 'The leader of that term. It may have stopped since.';
COMMENT ON COLUMN holdfast_public.cluster.api_address IS 'The address of the leader''s API, as `host:port`.';
COMMENT ON COLUMN holdfast_public.cluster.peer_address IS 'The leader''s address for peers, as `host:port`.';
COMMENT ON COLUMN holdfast_public.cluster.released_at IS
    'When the leader handed over. Null if it still leads, or if it died.';
COMMENT ON COLUMN holdfast_public.cluster.last_commit_at IS 'When the last batch was committed.';

COMMENT ON VIEW holdfast_public.deposits IS
    'On-chain payments to the addresses that you created. Change and funds from closed channels are not deposits.';
COMMENT ON COLUMN holdfast_public.deposits.sequence IS
    'The order in which the node saw the deposits, with gaps. Good for paging.';
COMMENT ON COLUMN holdfast_public.deposits.vout IS 'The index of the output.';
COMMENT ON COLUMN holdfast_public.deposits.label IS 'The address''s label at the deposit''s last change.';
COMMENT ON COLUMN holdfast_public.deposits.standing IS
    '`unconfirmed` (not in a block), `mined`, `confirmed` (has `deposit_confirmations` confirmations) or `gone` (another transaction spent its inputs).';
COMMENT ON COLUMN holdfast_public.deposits.block_height IS
    'The height of its block. If it is `gone`, the height of the conflicting transaction. Null if it is unconfirmed.';
COMMENT ON COLUMN holdfast_public.deposits.block_hash IS 'The hash of that block.';
COMMENT ON COLUMN holdfast_public.deposits.updated_at IS 'When it last changed.';

COMMENT ON VIEW holdfast_public.fees_per_channel_day IS
    'Forwarding fees by day and outgoing channel. The policy of the outgoing channel sets the fee.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.channel_id IS 'The outgoing channel''s id, in hex.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.counterparty IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.forwards IS 'The number of settled forwards.';
COMMENT ON COLUMN holdfast_public.fees_per_channel_day.amount_msat IS 'The amount forwarded, in millisatoshi.';

COMMENT ON COLUMN holdfast_public.fees_per_day.amount_msat IS 'The amount forwarded, in millisatoshi.';

COMMENT ON VIEW holdfast_public.forwards IS 'Settled HTLCs that the node forwarded for others.';
COMMENT ON COLUMN holdfast_public.forwards.incoming_channel_id IS
    'The incoming channel''s id, in hex. Null if unknown.';
COMMENT ON COLUMN holdfast_public.forwards.outgoing_channel_id IS
    'The outgoing channel''s id, in hex. Null if unknown.';
COMMENT ON COLUMN holdfast_public.forwards.amount_msat IS 'The amount forwarded, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.forwards.fee_msat IS
    'The fee earned, in millisatoshi. Null if it is unknown because the HTLC was claimed on chain.';

COMMENT ON VIEW holdfast_public.leadership_history IS 'The leader of each term.';
COMMENT ON COLUMN holdfast_public.leadership_history.api_address IS 'The address of its API, as `host:port`.';
COMMENT ON COLUMN holdfast_public.leadership_history.peer_address IS 'Its address for peers, as `host:port`.';
COMMENT ON COLUMN holdfast_public.leadership_history.takeover_us IS
    'How long the takeover took, in microseconds. Null until it is complete.';

COMMENT ON VIEW holdfast_public.offers IS 'The node''s BOLT 12 offers.';
COMMENT ON COLUMN holdfast_public.offers.offer_id IS 'The offer id, in hex.';
COMMENT ON COLUMN holdfast_public.offers.offer IS 'The encoded offer, which begins with `lno1`.';
COMMENT ON COLUMN holdfast_public.offers.amount_msat IS
    'The price, in millisatoshi. Null if the payer chooses the amount.';
COMMENT ON COLUMN holdfast_public.offers.description IS 'The description that payers see.';
COMMENT ON COLUMN holdfast_public.offers.label IS 'The operator''s note.';
COMMENT ON COLUMN holdfast_public.offers.expires_at IS 'When it expires. Null if it never does.';
COMMENT ON COLUMN holdfast_public.offers.disabled_at IS 'When an operator disabled it.';

COMMENT ON VIEW holdfast_public.onchain_transactions IS
    'Transactions that the node broadcast: fundings, closes, claims, sweeps and fee bumps.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.first_broadcast_at IS
    'When it was committed for its first broadcast.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.funds_channel_id IS
    'The id of the channel that it funds, in hex. The first one if it funds several, null if none.';
COMMENT ON COLUMN holdfast_public.onchain_transactions.raw IS 'The transaction, in hex.';

COMMENT ON VIEW holdfast_public.payment_parts IS
    'One row for each HTLC of a payment that has succeeded or failed, including attempts that were retried.';
COMMENT ON COLUMN holdfast_public.payment_parts.payment_id IS 'The payment''s id, as in `payments`.';
COMMENT ON COLUMN holdfast_public.payment_parts.hops IS
    'The route of an outbound part, as [{"node", "channel", "fee_msat"}].';
COMMENT ON COLUMN holdfast_public.payment_parts.amount_msat IS 'The amount for the payee, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.payment_parts.fee_msat IS 'The routing fees, in millisatoshi.';
COMMENT ON COLUMN holdfast_public.payment_parts.held_ms IS
    'How long the first hop says it held the HTLC, in steps of 100 ms. Null if the hop did not report it.';
COMMENT ON COLUMN holdfast_public.payment_parts.failed_channel IS
    'The short channel id of the channel that is blamed for the failure.';
COMMENT ON COLUMN holdfast_public.payment_parts.ended_at IS 'When its outcome was committed.';

COMMENT ON VIEW holdfast_public.payments IS 'Sent and received payments, with one row for each payment and direction.';
COMMENT ON COLUMN holdfast_public.payments.payment_hash IS
    'The payment hash, in hex. Null until the payee of an offer has sent its invoice.';
COMMENT ON COLUMN holdfast_public.payments.kind IS '`bolt11`, `keysend`, `offer` or `refund`.';
COMMENT ON COLUMN holdfast_public.payments.amount_msat IS
    'The amount for the payee, in millisatoshi. Null while it is unknown.';
COMMENT ON COLUMN holdfast_public.payments.preimage IS
    'The proof of payment, in hex. Null until the payment has succeeded.';
COMMENT ON COLUMN holdfast_public.payments.payment_id IS
    'The payment hash, in hex. Outbound payments of kind `offer` and `refund` have a separate id.';
COMMENT ON COLUMN holdfast_public.payments.label IS 'The operator''s note.';
COMMENT ON COLUMN holdfast_public.payments.metadata IS 'The BOLT 11 payment metadata, in hex.';
COMMENT ON COLUMN holdfast_public.payments.payer_note IS 'The payer''s note to the payee of an offer.';

COMMENT ON COLUMN holdfast_public.peers.node_id IS 'The peer''s node id, in hex.';
COMMENT ON COLUMN holdfast_public.peers.address IS 'The address that the node connects to, as `host:port`.';

COMMENT ON VIEW holdfast_public.takeover_phases IS 'The duration of each phase of each takeover.';
