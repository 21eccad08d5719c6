-- Nobody reads the updates of an archived monitor, so the batch that archives it deletes them.

CREATE FUNCTION holdfast.archived_monitor() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM holdfast.monitor_updates WHERE channel_id = NEW.channel_id;
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION holdfast.archived_monitor IS 'Removes the updates of a monitor that is archived.';

CREATE TRIGGER archived AFTER UPDATE OF archived_at ON holdfast.monitors
    FOR EACH ROW WHEN (OLD.archived_at IS NULL AND NEW.archived_at IS NOT NULL)
    EXECUTE FUNCTION holdfast.archived_monitor();

--@ long
-- Deletes the updates of monitors that were archived before this migration.
DO $$
DECLARE
    archived bytea;
BEGIN
    FOR archived IN SELECT channel_id FROM holdfast.monitors WHERE archived_at IS NOT NULL LOOP
        DELETE FROM holdfast.monitor_updates WHERE channel_id = archived;
        COMMIT;
    END LOOP;
END
$$;
