-- Deposits, and the settled transactions that have moved out of holdfast.kv, which every replica loads.

CREATE OR REPLACE FUNCTION holdfast.apply_deposit(e jsonb) RETURNS void LANGUAGE sql AS $$
    INSERT INTO holdfast.deposits AS d
        (outpoint, address, amount_sat, label, standing, block_height, block_hash, confirmations)
    VALUES (e->>'outpoint', e->>'address', (e->>'amount_sat')::bigint, e->>'label', e->>'standing',
            (e->>'block_height')::bigint, e->>'block_hash', (e->>'confirmations')::bigint)
    ON CONFLICT (outpoint) DO UPDATE SET
        label = COALESCE(EXCLUDED.label, d.label), standing = EXCLUDED.standing, block_height = EXCLUDED.block_height,
        block_hash = EXCLUDED.block_hash, confirmations = EXCLUDED.confirmations, updated_at = now()
    WHERE (d.standing, d.block_hash) IS DISTINCT FROM (EXCLUDED.standing, EXCLUDED.block_hash)
$$;
COMMENT ON FUNCTION holdfast.apply_deposit IS 'How a deposit stands; part of apply_effect. Applied twice it changes nothing the second time.';

CREATE OR REPLACE FUNCTION holdfast.apply_settled(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    id bytea := (e->>'txid')::bytea;
    ids bytea[];
BEGIN
    PERFORM holdfast.note_moved_history();
    ids := ARRAY(SELECT jsonb_array_elements_text(e->'parents')::bytea);
    INSERT INTO holdfast.settled_transactions (txid, family, place, parents, raw, details, booked)
    VALUES (id, (e->>'family')::bytea, (e->>'place')::bytea, ids, (e->>'raw')::bytea, (e->>'details')::bytea,
            (e->>'booked')::bytea)
    ON CONFLICT (txid) DO UPDATE SET
        family = EXCLUDED.family, place = EXCLUDED.place, details = EXCLUDED.details, booked = EXCLUDED.booked;
    INSERT INTO holdfast.settled_children (parent, txid) SELECT unnest(ids), id ON CONFLICT DO NOTHING;
END
$$;

CREATE OR REPLACE FUNCTION holdfast.apply_recalled(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    id bytea := (e->>'txid')::bytea;
    ids bytea[];
BEGIN
    DELETE FROM holdfast.settled_transactions WHERE txid = id RETURNING parents INTO ids;
    DELETE FROM holdfast.settled_children WHERE parent = ANY (ids) AND txid = id;
END
$$;
