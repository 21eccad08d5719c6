-- Invoices that can still be paid are listed without reading past all that have expired. This only adds.

-- When a BOLT 11 invoice expires, in seconds since the Unix epoch. Anything else never does. An index calls this for each
-- new row, so it must not fail for any text.
CREATE FUNCTION holdfast.expires_s(invoice text) RETURNS numeric LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE COST 10000 AS $$
DECLARE
    digits CONSTANT text := 'qpzry9x8gf2tvdw0s3jn54khce6mua7l';
    never CONSTANT numeric := 2::numeric ^ 64;
    -- Five bits for each character: the time, tagged fields, and 110 characters of signature and checksum.
    body bytea := convert_to(substring(invoice COLLATE "C" FROM '^ln(?:bc|tb|sb)[0-9a-z]*1([02-9a-z]*)$'), 'UTF8');
    fields_end integer := length(body) - 110;
    at integer := 7;
    size integer;
    made_s numeric := 0;
    lifetime_s numeric := 0;
BEGIN
    IF body IS NULL OR fields_end < at THEN
        RETURN never;
    END IF;
    FOR i IN 0..6 LOOP
        made_s := made_s * 32 + strpos(digits, chr(get_byte(body, i))) - 1;
    END LOOP;
    WHILE at + 3 <= fields_end LOOP
        size := greatest(0, 32 * strpos(digits, chr(get_byte(body, at + 1))) + strpos(digits, chr(get_byte(body, at + 2))) - 33);
        EXIT WHEN at + 3 + size > fields_end;
        IF get_byte(body, at) = ascii('x') THEN
            FOR i IN at + 3..at + 2 + least(size, 13) LOOP
                lifetime_s := lifetime_s * 32 + strpos(digits, chr(get_byte(body, i))) - 1;
            END LOOP;
            RETURN made_s + lifetime_s;
        END IF;
        at := at + 3 + size;
    END LOOP;
    RETURN made_s + 3600;
END
$$;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_payable ON holdfast.payments (holdfast.expires_s(invoice))
    WHERE direction = 'inbound' AND status = 'pending';
