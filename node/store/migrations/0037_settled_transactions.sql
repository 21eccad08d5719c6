-- With `commits.move_history`, the wallet's settled transactions move out of holdfast.kv, which every replica loads. This
-- only adds: version 0.7 can use the database until something has moved.

CREATE TABLE holdfast.settled_transactions (
    txid    bytea PRIMARY KEY CHECK (length(txid) = 32),
    family  bytea NOT NULL CHECK (length(family) = 32),
    place   bytea CHECK (length(place) = 36),
    parents bytea[] NOT NULL,
    raw     bytea NOT NULL,
    details bytea NOT NULL,
    booked  bytea
);
CREATE INDEX settled_by_family ON holdfast.settled_transactions (family);
CREATE INDEX settled_by_place ON holdfast.settled_transactions (place) WHERE place IS NOT NULL;
COMMENT ON TABLE holdfast.settled_transactions IS 'The wallet''s transactions that can no longer change. Each is either here or in holdfast.kv. Ids are in the byte order of their hash.';
COMMENT ON COLUMN holdfast.settled_transactions.family IS 'Shared by transactions that have competed for a coin. They leave and return together.';
COMMENT ON COLUMN holdfast.settled_transactions.place IS 'Sorts like the list of transactions. Null if lists do not show it.';

CREATE TABLE holdfast.settled_children (
    parent bytea NOT NULL,
    txid   bytea NOT NULL,
    PRIMARY KEY (parent, txid)
);
COMMENT ON TABLE holdfast.settled_children IS 'Finds the settled transactions that spend from a transaction. A rescan may find a coin that one of them has spent.';

ALTER FUNCTION holdfast.apply_effect(jsonb) RENAME TO apply_listed_effect;

CREATE FUNCTION holdfast.apply_effect(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    id bytea;
    ids bytea[];
BEGIN
    CASE e->>'effect'
    WHEN 'settled' THEN
        PERFORM holdfast.note_moved_history();
        id := (e->>'txid')::bytea;
        ids := ARRAY(SELECT jsonb_array_elements_text(e->'parents')::bytea);
        INSERT INTO holdfast.settled_transactions (txid, family, place, parents, raw, details, booked)
        VALUES (id, (e->>'family')::bytea, (e->>'place')::bytea, ids, (e->>'raw')::bytea, (e->>'details')::bytea,
                (e->>'booked')::bytea)
        ON CONFLICT (txid) DO UPDATE SET
            family = EXCLUDED.family, place = EXCLUDED.place, details = EXCLUDED.details, booked = EXCLUDED.booked;
        INSERT INTO holdfast.settled_children (parent, txid) SELECT unnest(ids), id ON CONFLICT DO NOTHING;
    WHEN 'recalled' THEN
        id := (e->>'txid')::bytea;
        DELETE FROM holdfast.settled_transactions WHERE txid = id RETURNING parents INTO ids;
        DELETE FROM holdfast.settled_children WHERE parent = ANY (ids) AND txid = id;
    ELSE
        PERFORM holdfast.apply_listed_effect(e);
    END CASE;
END
$$;
COMMENT ON FUNCTION holdfast.apply_effect IS 'Writes one effect; part of commit_batch.';
