-- Events for the orders that wait for approval. The signers keep the orders, and the leader copies their ids to holdfast.kv.

CREATE FUNCTION holdfast.order_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('order', TG_ARGV[0], jsonb_build_object('order_id', coalesce(NEW.key, OLD.key)));
    RETURN NULL;
END
$$;
CREATE TRIGGER order_waiting AFTER INSERT ON holdfast.kv
    FOR EACH ROW WHEN (NEW.primary_namespace = 'waiting-orders') EXECUTE FUNCTION holdfast.order_event('waiting');
CREATE TRIGGER order_ended AFTER DELETE ON holdfast.kv
    FOR EACH ROW WHEN (OLD.primary_namespace = 'waiting-orders') EXECUTE FUNCTION holdfast.order_event('ended');

ALTER TABLE holdfast.events
    DROP CONSTRAINT events_topic_check,
    ADD CONSTRAINT events_topic_check
        CHECK (topic IN ('payment', 'channel', 'forward', 'onchain', 'deposit', 'leader', 'order')) NOT VALID;

--@ long
ALTER TABLE holdfast.events VALIDATE CONSTRAINT events_topic_check;
