-- A forward whose incoming channel has closed has no fee, and LDK reports it again after each restart. Duplicates are
-- detected by the two channels and the amount in satoshi, because the reported amount lacks its last three digits if
-- the HTLC was claimed on chain.

CREATE FUNCTION holdfast.skip_repeated_forward() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM holdfast.forwards
               WHERE incoming_channel = NEW.incoming_channel AND outgoing_channel = NEW.outgoing_channel
                 AND amount_msat / 1000 IS NOT DISTINCT FROM NEW.amount_msat / 1000) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END
$$;

CREATE TRIGGER skip_repeated_forward BEFORE INSERT ON holdfast.forwards
    FOR EACH ROW WHEN (NEW.fee_msat IS NULL) EXECUTE FUNCTION holdfast.skip_repeated_forward();
