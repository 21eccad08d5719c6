-- A batch is one call of commit_batch, so it is atomic and takes one round trip: the server never waits for the client
-- while it holds the leadership row.

CREATE OR REPLACE FUNCTION holdfast.commit_batch(
    p_term bigint,
    p_sequence bigint,
    p_manager_root bytea,          -- null: the manager is not part of this batch
    p_manager_depth smallint,
    p_chunk_hashes bytea[],
    p_chunk_bytes bytea[],
    p_chunks_gone bytea[],
    p_full_channels bytea[],
    p_full_update_ids bigint[],
    p_full_bytes bytea[],
    p_update_channels bytea[],
    p_update_ids bigint[],
    p_update_bytes bytea[],
    p_archived_channels bytea[],
    p_kv_primaries text[],
    p_kv_secondaries text[],
    p_kv_keys text[],
    p_kv_values bytea[],           -- null: the key is removed
    p_effects jsonb,               -- an array, applied in order; null: none
    OUT verdict text,              -- committed | fenced | gap
    OUT newest_term bigint,
    OUT last_sequence bigint
) LANGUAGE plpgsql AS $$
DECLARE
    missing bytea;
BEGIN
    SELECT l.term INTO newest_term FROM holdfast.leadership l WHERE l.term = p_term FOR SHARE;
    IF NOT FOUND THEN
        SELECT l.term INTO newest_term FROM holdfast.leadership l;
        verdict := 'fenced';
        RETURN;
    END IF;

    UPDATE holdfast.last_batch b SET sequence = p_sequence, committed_at = now()
        WHERE b.term = p_term AND b.sequence = p_sequence - 1;
    IF NOT FOUND THEN
        -- A repeat of the last batch writes its number once more, so that its commit also waits for whatever
        -- synchronous_commit asks for: the first one may have been cut off before its standby had it.
        UPDATE holdfast.last_batch b SET sequence = p_sequence
            WHERE b.term = p_term AND b.sequence = p_sequence;
        IF FOUND THEN
            verdict := 'committed';
        ELSE
            verdict := 'gap';
        END IF;
        SELECT b.sequence INTO last_sequence FROM holdfast.last_batch b;
        RETURN;
    END IF;
    last_sequence := p_sequence;

    IF p_manager_root IS NOT NULL THEN
        INSERT INTO holdfast.manager_chunk (hash, bytes)
            SELECT * FROM unnest(p_chunk_hashes, p_chunk_bytes) ON CONFLICT DO NOTHING;
        DELETE FROM holdfast.manager_chunk WHERE hash = ANY (p_chunks_gone);
        UPDATE holdfast.manager SET depth = p_manager_depth, root = p_manager_root;
        IF NOT FOUND THEN
            UPDATE holdfast.node SET has_manager = true WHERE NOT has_manager;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'the channel manager of an existing node is missing';
            END IF;
            INSERT INTO holdfast.manager (depth, root) VALUES (p_manager_depth, p_manager_root);
        END IF;
    END IF;

    IF cardinality(p_full_channels) > 0 THEN
        INSERT INTO holdfast.monitors (channel_id, update_id, bytes)
            SELECT * FROM unnest(p_full_channels, p_full_update_ids, p_full_bytes)
            ON CONFLICT (channel_id) DO UPDATE
                SET update_id = EXCLUDED.update_id, bytes = EXCLUDED.bytes, archived_at = NULL;
        DELETE FROM holdfast.monitor_updates u
            USING unnest(p_full_channels, p_full_update_ids) AS f (channel_id, update_id)
            WHERE u.channel_id = f.channel_id AND u.update_id <= f.update_id;
    END IF;
    IF cardinality(p_update_channels) > 0 THEN
        SELECT c INTO missing FROM unnest(p_update_channels) AS c
            WHERE NOT EXISTS (SELECT FROM holdfast.monitors m WHERE m.channel_id = c) LIMIT 1;
        IF FOUND THEN
            RAISE EXCEPTION 'an update of a monitor that is not there: channel %', encode(missing, 'hex');
        END IF;
        INSERT INTO holdfast.monitor_updates (channel_id, update_id, bytes)
            SELECT * FROM unnest(p_update_channels, p_update_ids, p_update_bytes)
            ON CONFLICT (channel_id, update_id) DO UPDATE SET bytes = EXCLUDED.bytes;
    END IF;
    IF cardinality(p_archived_channels) > 0 THEN
        UPDATE holdfast.monitors SET archived_at = now()
            WHERE channel_id = ANY (p_archived_channels) AND archived_at IS NULL;
    END IF;

    IF cardinality(p_kv_keys) > 0 THEN
        INSERT INTO holdfast.kv (primary_namespace, secondary_namespace, key, value)
            SELECT p, s, k, v FROM unnest(p_kv_primaries, p_kv_secondaries, p_kv_keys, p_kv_values) AS w (p, s, k, v)
            WHERE v IS NOT NULL
            ON CONFLICT (primary_namespace, secondary_namespace, key) DO UPDATE SET value = EXCLUDED.value;
        DELETE FROM holdfast.kv
            USING unnest(p_kv_primaries, p_kv_secondaries, p_kv_keys, p_kv_values) AS w (p, s, k, v)
            WHERE v IS NULL AND primary_namespace = p AND secondary_namespace = s AND key = k;
    END IF;

    IF p_effects IS NOT NULL THEN
        PERFORM holdfast.apply_effects(p_effects);
    END IF;
    verdict := 'committed';
END
$$;
COMMENT ON FUNCTION holdfast.commit_batch IS 'Writes one batch whole, if p_term is the newest term and p_sequence follows the last batch.';

-- Preparing a statement's checks, indexes and triggers costs Postgres more than writing a row. So consecutive effects on
-- payments, keys and parts form a *round*, which has one statement for each of those tables. The result must be that of
-- applying them one by one, except that receipts may come early. So a new round begins where a payment's row could depend
-- on an earlier effect of this one.
CREATE OR REPLACE FUNCTION holdfast.apply_effects(effects jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- Each payment is compared with all ids of its round.
    longest_round CONSTANT integer := 100;
    e jsonb;
    id bytea;
    is_barrier boolean;
    change holdfast.payments;
    ids bytea[];
    changes holdfast.payments[];
    keys holdfast.payment_keys[];
    parts holdfast.payment_parts[];
BEGIN
    FOR e IN SELECT * FROM jsonb_array_elements(effects) LOOP
        id := (e->>'payment_id')::bytea;
        is_barrier := CASE e->>'effect'
            -- A payment to an offer gets its scope from the offer's key, which has another id.
            WHEN 'payment' THEN id = ANY (ids) OR e->>'kind' = 'offer'
            WHEN 'payment-key' THEN false
            WHEN 'payment-part' THEN false
            -- Receipts may overtake the round: the leader announces a payment again for as long as it is awaited.
            WHEN 'receipts' THEN false
            ELSE true END;
        IF ids IS NOT NULL AND (is_barrier OR cardinality(ids) = longest_round) THEN
            PERFORM holdfast.apply_round(changes, keys, parts);
            ids := NULL;
            changes := NULL;
            keys := NULL;
            parts := NULL;
        END IF;

        CASE e->>'effect'
        WHEN 'payment' THEN
            change := jsonb_populate_record(NULL::holdfast.payments, e);
            IF change.offer IS NULL AND e->>'offer_id' IS NOT NULL THEN
                change.offer := (SELECT o.offer FROM holdfast.offers o WHERE o.offer_id = (e->>'offer_id')::bytea);
            END IF;
            changes := changes || change;
        WHEN 'payment-key' THEN
            keys := keys || jsonb_populate_record(NULL::holdfast.payment_keys, e);
        WHEN 'payment-part' THEN
            parts := parts || jsonb_populate_record(NULL::holdfast.payment_parts, e);
        ELSE
            PERFORM holdfast.apply_effect(e);
            CONTINUE;
        END CASE;
        ids := ids || id;
    END LOOP;
    PERFORM holdfast.apply_round(changes, keys, parts);
END
$$;
COMMENT ON FUNCTION holdfast.apply_effects IS 'Writes the effects of a batch as if one after the other; part of commit_batch.';

CREATE OR REPLACE FUNCTION holdfast.apply_effect(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    CASE e->>'effect'
    WHEN 'payment', 'payment-key', 'payment-part' THEN
        -- A batch that waits while this file is installed goes on in the commit_batch of 0.8, which brings each effect here.
        PERFORM holdfast.apply_effects(jsonb_build_array(e));
    WHEN 'receipts' THEN
        PERFORM holdfast.apply_receipts(e);
    WHEN 'key-released' THEN
        DELETE FROM holdfast.payment_keys WHERE key = e->>'key';
    WHEN 'offer-created' THEN
        INSERT INTO holdfast.offers (offer_id, offer, amount_msat, description, label, expires_at)
        VALUES ((e->>'offer_id')::bytea, e->>'offer', (e->>'amount_msat')::bigint, e->>'description', e->>'label',
                to_timestamp((e->>'expires_at_s')::bigint))
        ON CONFLICT DO NOTHING;
    WHEN 'offer-disabled' THEN
        UPDATE holdfast.offers SET disabled_at = now() WHERE offer_id = (e->>'offer_id')::bytea AND disabled_at IS NULL;
    WHEN 'forward' THEN
        INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat)
        VALUES ((e->>'event_id')::bytea, (e->>'incoming_channel')::bytea, (e->>'outgoing_channel')::bytea,
                (e->>'amount_msat')::bigint, (e->>'fee_msat')::bigint)
        ON CONFLICT DO NOTHING;
    WHEN 'channel-pending' THEN
        INSERT INTO holdfast.channels AS c (channel_id, user_channel_id, counterparty, funding, state, pending_at)
        VALUES ((e->>'channel_id')::bytea, (e->>'user_channel_id')::bytea, (e->>'counterparty')::bytea, e->>'funding',
                'pending', now())
        ON CONFLICT (channel_id) DO UPDATE SET
            counterparty = EXCLUDED.counterparty, funding = EXCLUDED.funding,
            pending_at = COALESCE(c.pending_at, EXCLUDED.pending_at);
    WHEN 'channel-ready' THEN
        INSERT INTO holdfast.channels AS c (channel_id, user_channel_id, state, ready_at)
        VALUES ((e->>'channel_id')::bytea, (e->>'user_channel_id')::bytea, 'ready', now())
        ON CONFLICT (channel_id) DO UPDATE SET
            state = CASE c.state WHEN 'closed' THEN c.state ELSE 'ready' END,
            ready_at = COALESCE(c.ready_at, EXCLUDED.ready_at);
    WHEN 'channel-closed' THEN
        PERFORM holdfast.apply_channel_closed(e);
    WHEN 'peer-added' THEN
        INSERT INTO holdfast.peers (node_id, address) VALUES ((e->>'node_id')::bytea, e->>'address')
        ON CONFLICT (node_id) DO UPDATE SET address = EXCLUDED.address;
    WHEN 'peer-removed' THEN
        DELETE FROM holdfast.peers WHERE node_id = (e->>'node_id')::bytea;
    WHEN 'broadcast' THEN
        INSERT INTO holdfast.onchain_broadcasts (txid, raw) VALUES (e->>'txid', (e->>'raw')::bytea)
        ON CONFLICT DO NOTHING;
    WHEN 'deposit' THEN
        PERFORM holdfast.apply_deposit(e);
    WHEN 'settled' THEN
        PERFORM holdfast.apply_settled(e);
    WHEN 'recalled' THEN
        PERFORM holdfast.apply_recalled(e);
    WHEN 'ledger' THEN
        PERFORM holdfast.book_entry(e);
    WHEN 'commits-lost' THEN
        PERFORM holdfast.skip_numbers(oid::regclass) FROM pg_class
            WHERE relkind = 'S' AND relnamespace = 'holdfast'::regnamespace;
    END CASE;
END
$$;
COMMENT ON FUNCTION holdfast.apply_effect IS 'Writes one effect; apply_effects calls it for those that belong to no round.';

CREATE OR REPLACE FUNCTION holdfast.lock_out_batches() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    newest bigint;
BEGIN
    SELECT term INTO newest FROM holdfast.leadership FOR SHARE;
    PERFORM FROM holdfast.last_batch FOR UPDATE;
    RETURN newest;
END
$$;
COMMENT ON FUNCTION holdfast.lock_out_batches IS 'Takes the locks of a batch, so that events and settle sequences are committed in their order. Returns the newest term.';

-- Old migrations create these, and nothing calls them. They must go in the transaction that replaces apply_effect.
DROP FUNCTION IF EXISTS holdfast.apply_listed_effect, holdfast.apply_row_effect, holdfast.apply_other_effect,
    holdfast.apply_payment_effect, holdfast.merge_payment_effect;
