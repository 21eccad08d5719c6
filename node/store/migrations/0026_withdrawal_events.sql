-- An event for each new state of a withdrawal that has waited for approval. The leader keeps these records as JSON.

CREATE FUNCTION holdfast.withdrawal_event() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    withdrawal jsonb := convert_from(NEW.value, 'UTF8')::jsonb;
BEGIN
    IF withdrawal ->> 'state' IS DISTINCT FROM convert_from(OLD.value, 'UTF8')::jsonb ->> 'state' THEN
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('withdrawal', withdrawal ->> 'state', withdrawal);
    END IF;
    RETURN NULL;
END
$$;
CREATE TRIGGER withdrawal_changed AFTER INSERT OR UPDATE ON holdfast.kv
    FOR EACH ROW WHEN (NEW.primary_namespace = 'withdrawals') EXECUTE FUNCTION holdfast.withdrawal_event();

ALTER TABLE holdfast.events
    DROP CONSTRAINT events_topic_check,
    ADD CONSTRAINT events_topic_check
        CHECK (topic IN ('payment', 'channel', 'forward', 'onchain', 'deposit', 'leader', 'order', 'withdrawal')) NOT VALID;

--@ long
ALTER TABLE holdfast.events VALIDATE CONSTRAINT events_topic_check;
