-- Channels, their monitors, and the revoked commitments that have moved out of those.

CREATE OR REPLACE FUNCTION holdfast.apply_channel_closed(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- A peer chooses the temporary id of its channel, and may choose the id of somebody else's.
    IF EXISTS (SELECT FROM holdfast.channels c
        WHERE c.channel_id = (e->>'channel_id')::bytea AND c.counterparty <> (e->>'counterparty')::bytea)
    THEN
        RETURN;
    END IF;
    INSERT INTO holdfast.channels AS c
        (channel_id, user_channel_id, counterparty, state, closed_at, close_reason)
    VALUES ((e->>'channel_id')::bytea, (e->>'user_channel_id')::bytea, (e->>'counterparty')::bytea, 'closed', now(),
            e->>'reason')
    ON CONFLICT (channel_id) DO UPDATE SET
        state = 'closed', counterparty = COALESCE(c.counterparty, EXCLUDED.counterparty),
        closed_at = COALESCE(c.closed_at, EXCLUDED.closed_at),
        close_reason = COALESCE(c.close_reason, EXCLUDED.close_reason);
END
$$;

CREATE OR REPLACE FUNCTION holdfast.archived_monitor() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM holdfast.monitor_updates WHERE channel_id = NEW.channel_id;
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION holdfast.archived_monitor IS 'Removes the updates of a monitor that is archived.';
CREATE OR REPLACE TRIGGER archived AFTER UPDATE OF archived_at ON holdfast.monitors
    FOR EACH ROW WHEN (OLD.archived_at IS NULL AND NEW.archived_at IS NOT NULL)
    EXECUTE FUNCTION holdfast.archived_monitor();

CREATE OR REPLACE FUNCTION holdfast.note_moved_history() RETURNS void LANGUAGE sql AS $$
    INSERT INTO holdfast.schema_version (version, name) VALUES (36, 'moved_history') ON CONFLICT DO NOTHING
$$;
COMMENT ON FUNCTION holdfast.note_moved_history IS 'Locks out the programs that would overlook moved history. Each transaction that moves some calls it.';

CREATE OR REPLACE FUNCTION holdfast.revoked_checksum(p_channel bytea, p_first bigint, p_count bigint, p_bytes bytea)
RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT sha256(p_channel || int8send(p_first) || int8send(p_count) || sha256(p_bytes))
$$;
COMMENT ON FUNCTION holdfast.revoked_checksum IS 'The checksum of a row of holdfast.revoked_commitments.';
