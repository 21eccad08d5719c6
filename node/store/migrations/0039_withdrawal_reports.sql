-- An event for each step of a withdrawal's transaction. The leader keeps the last one of each recent withdrawal as a JSON
-- record. This only adds: an older leader writes no such record.

CREATE OR REPLACE FUNCTION holdfast.withdrawal_report() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    report jsonb := holdfast.json_of(NEW.value);
BEGIN
    IF NEW.value IS DISTINCT FROM OLD.value THEN
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('withdrawal', report ->> 'event', report);
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER withdrawal_reported AFTER INSERT OR UPDATE ON holdfast.kv
    FOR EACH ROW WHEN (NEW.primary_namespace = 'withdrawal-reports') EXECUTE FUNCTION holdfast.withdrawal_report();
