-- A new attempt with the hash of a failed payment may pay somebody else, so it inherits the label only if it pays the same
-- invoice. Older leaders keep working, and get this too.

ALTER FUNCTION holdfast.apply_payment_effect(jsonb) RENAME TO merge_payment_effect;

CREATE FUNCTION holdfast.apply_payment_effect(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- Only the beginning of an attempt and a success have an amount. An internal payment is both, and has an invoice.
    IF e->>'effect' = 'payment' AND e->>'direction' = 'outbound' AND e->>'amount_msat' IS NOT NULL
        AND (e->>'status' <> 'succeeded' OR e->>'invoice' IS NOT NULL)
    THEN
        -- The trigger `keep_failed_attempt` gives the old row to its keys.
        UPDATE holdfast.payments p SET
            kind = e->>'kind', invoice = e->>'invoice', metadata = (e->>'metadata')::bytea,
            label = CASE WHEN lower(p.invoice) = lower(e->>'invoice') THEN p.label END
        WHERE p.payment_id = (e->>'payment_id')::bytea AND p.direction = 'outbound' AND p.status = 'failed';
    END IF;
    PERFORM holdfast.merge_payment_effect(e);
END
$$;
