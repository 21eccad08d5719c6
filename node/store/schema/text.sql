-- No text or number from outside fails a commit or a view, whatever the database's encoding.
--
-- A character that the encoding lacks is stored as DEL and its UTF-8 in hex, and a real DEL is stored twice. An escape
-- takes at most 2.5 times the bytes, so the longest label still fits its index.

-- `utf8` is a run of ASCII, or one other character.
CREATE OR REPLACE FUNCTION holdfast.escape_piece(utf8 bytea) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    -- Each attempt takes time, and there are a million longer characters that few encodings have.
    IF length(utf8) < 4 OR get_byte(utf8, 0) < 128 THEN
        BEGIN
            -- Some encodings have one code for two characters.
            IF convert_to(convert_from(utf8, 'UTF8'), 'UTF8') = utf8 THEN
                RETURN convert_from(utf8, 'UTF8');
            END IF;
        EXCEPTION WHEN data_exception THEN NULL;
        END;
    END IF;
    RETURN chr(127) || encode(utf8, 'hex');
END
$$;

-- Bodies without quotes are bound now, so a role that may read only the views can run them.
CREATE OR REPLACE FUNCTION holdfast.escape_text(utf8 bytea) RETURNS text LANGUAGE sql STABLE STRICT
RETURN (
    WITH pieces AS MATERIALIZED (
        SELECT holdfast.escape_piece(decode(m.piece[1], 'hex')) AS piece, array_agg(m.place) AS places
        FROM regexp_matches(encode(utf8, 'hex'), '(?:[0-7].)+|[c-f].(?:[89ab].)+', 'g') WITH ORDINALITY AS m (piece, place)
        GROUP BY m.piece[1])
    SELECT COALESCE(string_agg(p.piece, '' ORDER BY u.place), '') FROM pieces p, unnest(p.places) AS u (place));

CREATE OR REPLACE FUNCTION holdfast.text_of(utf8 bytea) RETURNS text LANGUAGE sql STABLE
RETURN CASE WHEN getdatabaseencoding() IN ('UTF8', 'SQL_ASCII') THEN convert_from(utf8, 'UTF8')
    ELSE holdfast.escape_text(utf8) END;
COMMENT ON FUNCTION holdfast.text_of IS 'Turns UTF-8 into text, and escapes the characters that the database cannot hold.';

CREATE OR REPLACE FUNCTION holdfast.unescape_text(stored text) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN (
        SELECT COALESCE(string_agg(COALESCE(m.piece[2], convert_from(decode(m.piece[1], 'hex'), 'UTF8')), '' ORDER BY m.place), '')
        FROM regexp_matches(stored, '\u007f([cd][0-9a-f]{3}|e[0-9a-f]{5}|f[0-9a-f]{7})|(\u007f\u007f|.)', 'g')
            WITH ORDINALITY AS m (piece, place));
EXCEPTION WHEN data_exception THEN
    -- An earlier release has stored something that only looks like an escape.
    RETURN stored;
END
$$;

CREATE OR REPLACE PROCEDURE holdfast.unescape_texts() LANGUAGE sql AS $$
    UPDATE holdfast.payments SET label = holdfast.unescape_text(label), payer_note = holdfast.unescape_text(payer_note)
        WHERE strpos(concat(label, payer_note), chr(127)) > 0;
    UPDATE holdfast.payment_keys
        SET failed_attempt = jsonb_set(failed_attempt, '{label}', to_jsonb(holdfast.unescape_text(failed_attempt->>'label')))
        WHERE strpos(failed_attempt->>'label', chr(127)) > 0;
    UPDATE holdfast.offers SET label = holdfast.unescape_text(label), description = holdfast.unescape_text(description)
        WHERE strpos(concat(label, description), chr(127)) > 0;
    UPDATE holdfast.deposits SET label = holdfast.unescape_text(label) WHERE strpos(label, chr(127)) > 0;
    UPDATE holdfast.channels SET close_reason = holdfast.unescape_text(close_reason) WHERE strpos(close_reason, chr(127)) > 0;
    UPDATE holdfast.peers SET address = holdfast.unescape_text(address) WHERE strpos(address, chr(127)) > 0;
$$;
COMMENT ON PROCEDURE holdfast.unescape_texts IS 'After a conversion to UTF8, lets views and filters see the characters that were escaped. Safe to repeat.';

-- A record's JSON, with its texts as a batch would store them. jsonb has no NUL.
CREATE OR REPLACE FUNCTION holdfast.json_of(utf8 bytea) RETURNS jsonb LANGUAGE sql STABLE
RETURN regexp_replace(
    holdfast.text_of(decode(replace(encode(utf8, 'escape'), chr(127), repeat(chr(127), 2)), 'escape')),
    '(\\\\)|\\u0000', '\1', 'g')::jsonb;

-- The same money can be forwarded again and again, so its sum has no bound.
CREATE OR REPLACE FUNCTION holdfast.capped(total numeric) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN LEAST(COALESCE(total, 0), 9223372036854775807)::bigint;
