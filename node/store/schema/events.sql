-- The event log, in commit order. Each event is one immutable row, written by a trigger on the row that it describes.
-- So an event is as durable as its state, and an effect that changes nothing creates no event.

-- Invoices, offers and metadata can be long, and do not change: GetPayment has them.
CREATE OR REPLACE FUNCTION holdfast.payment_subject(p holdfast.payments) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN jsonb_strip_nulls(jsonb_build_object(
        'payment_id', encode(p.payment_id, 'hex'), 'payment_hash', encode(p.payment_hash, 'hex'),
        'direction', p.direction, 'kind', p.kind, 'status', p.status, 'amount_msat', p.amount_msat,
        'fee_msat', p.fee_msat, 'failure', p.failure, 'label', p.label,
        'preimage', CASE WHEN p.direction = 'outbound' OR p.status = 'succeeded' THEN encode(p.preimage, 'hex') END,
        'payer_note', p.payer_note, 'cancel_height', p.cancel_height, 'sequence', p.sequence,
        'settle_sequence', p.settle_sequence,
        'created_ms', (extract(epoch FROM p.created_at) * 1000)::bigint,
        'updated_ms', (extract(epoch FROM p.updated_at) * 1000)::bigint));
END
$$;

CREATE OR REPLACE FUNCTION holdfast.payment_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'UPDATE' AND NEW.status = OLD.status THEN
        RETURN NULL;
    END IF;
    IF NEW.direction = 'inbound' AND NEW.status = 'succeeded' AND NEW.settle_sequence IS NULL THEN
        IF TG_OP = 'UPDATE' THEN
            RETURN NULL;
        END IF;
        -- A payment without an invoice can be created as succeeded. Its first event must not say so yet.
        NEW.status := 'pending';
    END IF;
    IF TG_OP = 'INSERT' THEN
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('payment', 'created', holdfast.payment_subject(NEW));
    END IF;
    IF TG_OP = 'UPDATE' OR NEW.status <> 'pending' THEN
        INSERT INTO holdfast.events (topic, event, subject)
        VALUES ('payment', CASE NEW.status WHEN 'accepted' THEN 'held' ELSE NEW.status END, holdfast.payment_subject(NEW));
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER event AFTER INSERT OR UPDATE OF status ON holdfast.payments
    FOR EACH ROW EXECUTE FUNCTION holdfast.payment_event();

CREATE OR REPLACE FUNCTION holdfast.channel_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'INSERT' OR NEW.state <> OLD.state THEN
        INSERT INTO holdfast.events (topic, event, subject)
        VALUES ('channel', NEW.state, jsonb_strip_nulls(jsonb_build_object(
            'channel_id', encode(NEW.channel_id, 'hex'), 'user_channel_id', encode(NEW.user_channel_id, 'hex'),
            'counterparty', encode(NEW.counterparty, 'hex'), 'funding', NEW.funding,
            'close_reason', NEW.close_reason)));
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER event AFTER INSERT OR UPDATE OF state ON holdfast.channels
    FOR EACH ROW EXECUTE FUNCTION holdfast.channel_event();

CREATE OR REPLACE FUNCTION holdfast.forward_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('forward', 'settled', jsonb_strip_nulls(jsonb_build_object(
        'incoming_channel', encode(NEW.incoming_channel, 'hex'), 'outgoing_channel', encode(NEW.outgoing_channel, 'hex'),
        'amount_msat', NEW.amount_msat, 'fee_msat', NEW.fee_msat)));
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER event AFTER INSERT ON holdfast.forwards FOR EACH ROW EXECUTE FUNCTION holdfast.forward_event();

CREATE OR REPLACE FUNCTION holdfast.broadcast_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('onchain', 'broadcast', jsonb_build_object('txid', NEW.txid, 'size_bytes', length(NEW.raw)));
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER event AFTER INSERT ON holdfast.onchain_broadcasts
    FOR EACH ROW EXECUTE FUNCTION holdfast.broadcast_event();

CREATE OR REPLACE FUNCTION holdfast.deposit_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'UPDATE' AND NEW.standing = OLD.standing THEN
        RETURN NULL;
    END IF;
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('deposit',
        CASE
            WHEN NEW.standing <> 'unconfirmed' THEN NEW.standing
            WHEN TG_OP = 'UPDATE' AND OLD.standing <> 'gone' THEN 'taken-back'
            ELSE 'seen'
        END,
        jsonb_strip_nulls(jsonb_build_object(
            'outpoint', NEW.outpoint, 'address', NEW.address, 'amount_sat', NEW.amount_sat, 'label', NEW.label,
            'confirmations', NEW.confirmations, 'block_height', NEW.block_height, 'block_hash', NEW.block_hash)));
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER event AFTER INSERT OR UPDATE OF standing ON holdfast.deposits
    FOR EACH ROW EXECUTE FUNCTION holdfast.deposit_event();

CREATE OR REPLACE FUNCTION holdfast.leader_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('leader', TG_ARGV[0], jsonb_strip_nulls(jsonb_build_object(
        'term', NEW.term, 'replica', NEW.replica, 'api_address', NEW.api_address)));
    RETURN NULL;
END
$$;
-- One statement raises the term and writes its history, so it already holds the leadership row when this runs.
CREATE OR REPLACE TRIGGER event AFTER INSERT ON holdfast.leadership_history
    FOR EACH ROW EXECUTE FUNCTION holdfast.leader_event('elected');
CREATE OR REPLACE TRIGGER event AFTER UPDATE OF released_at ON holdfast.leadership
    FOR EACH ROW WHEN (OLD.released_at IS NULL AND NEW.released_at IS NOT NULL)
    EXECUTE FUNCTION holdfast.leader_event('released');

CREATE OR REPLACE FUNCTION holdfast.order_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.events (topic, event, subject)
    VALUES ('order', TG_ARGV[0], jsonb_build_object('order_id', coalesce(NEW.key, OLD.key)));
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER order_waiting AFTER INSERT ON holdfast.kv
    FOR EACH ROW WHEN (NEW.primary_namespace = 'waiting-orders') EXECUTE FUNCTION holdfast.order_event('waiting');
CREATE OR REPLACE TRIGGER order_ended AFTER DELETE ON holdfast.kv
    FOR EACH ROW WHEN (OLD.primary_namespace = 'waiting-orders') EXECUTE FUNCTION holdfast.order_event('ended');

CREATE OR REPLACE FUNCTION holdfast.withdrawal_event() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    withdrawal jsonb := holdfast.json_of(NEW.value);
BEGIN
    IF withdrawal ->> 'state' IS DISTINCT FROM holdfast.json_of(OLD.value) ->> 'state' THEN
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('withdrawal', withdrawal ->> 'state', withdrawal);
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER withdrawal_changed AFTER INSERT OR UPDATE ON holdfast.kv
    FOR EACH ROW WHEN (NEW.primary_namespace = 'withdrawals') EXECUTE FUNCTION holdfast.withdrawal_event();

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

CREATE OR REPLACE FUNCTION holdfast.prune_events(p_term bigint, p_keep_seconds bigint, p_limit integer)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    last bigint;
    gone bigint;
BEGIN
    PERFORM FROM holdfast.leadership WHERE term = p_term FOR SHARE;
    IF NOT FOUND THEN
        RETURN 0;
    END IF;
    SELECT max(sequence) INTO last
        FROM (SELECT sequence, at FROM holdfast.events ORDER BY sequence LIMIT p_limit) AS oldest
        WHERE at < now() - make_interval(secs => p_keep_seconds);
    IF last IS NULL THEN
        RETURN 0;
    END IF;
    DELETE FROM holdfast.events WHERE sequence <= last;
    GET DIAGNOSTICS gone = ROW_COUNT;
    UPDATE holdfast.events_pruned SET through = last;
    RETURN gone;
END
$$;
COMMENT ON FUNCTION holdfast.prune_events IS 'Removes at most p_limit events that are older than p_keep_seconds, if p_term is the newest term, and says how many it were.';

-- The lost copy has counted on, and nobody knows how far. But no counter grows by 100,000 a second, so the clock is ahead
-- of it. The numbers stay below 2^53, which JavaScript can hold.
CREATE OR REPLACE FUNCTION holdfast.skip_numbers(counter regclass) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM setval(counter, GREATEST(nextval(counter),
        (extract(epoch FROM clock_timestamp() - timestamptz '2025-01-01 00:00Z') * 100000)::bigint));
END
$$;

-- A leader writes events before it can know that commits are lost. So events skip whenever the data may be a copy.
CREATE OR REPLACE FUNCTION holdfast.current_incarnation() RETURNS text LANGUAGE sql AS $$
    SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), oid, 'holdfast.events'::regclass::oid)
    FROM pg_database WHERE datname = current_database()
$$;

-- A client resumes after the last index that it has seen, also if another copy of the database has given that.
CREATE OR REPLACE FUNCTION holdfast.skip_events_of_copy() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    last_term bigint := (SELECT max(term) FROM holdfast.leadership_history);
    indexes regclass[] := ARRAY['holdfast.settle_sequence'::regclass,
        pg_get_serial_sequence('holdfast.payments', 'sequence')::regclass];
BEGIN
    UPDATE holdfast.events_pruned SET incarnation = holdfast.current_incarnation()
        WHERE incarnation IS DISTINCT FROM holdfast.current_incarnation();
    IF FOUND THEN
        PERFORM holdfast.skip_numbers(pg_get_serial_sequence('holdfast.events', 'sequence')::regclass);
        -- New invoices, announcements and imports change no channel, so the node cannot notice that a copy lacks the
        -- last ones. A margin covers them, and keeps the indexes small after an ordinary restart.
        PERFORM setval(counter, nextval(counter) + 100000 + (SELECT count(*) FROM holdfast.awaited_receipts))
        FROM unnest(indexes) AS counter WHERE last_term IS NOT NULL;
    END IF;
    -- The signers have seen a term that this copy lacks. The copy of that term may have skipped ahead.
    IF NEW.term - 1 > last_term THEN
        PERFORM holdfast.apply_effect('{"effect": "commits-lost"}');
    END IF;
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER skip_events_of_copy BEFORE INSERT ON holdfast.leadership_history
    FOR EACH ROW EXECUTE FUNCTION holdfast.skip_events_of_copy();
