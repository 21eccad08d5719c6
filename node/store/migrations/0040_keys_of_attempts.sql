-- A key says whether it belongs to an attempt to pay. This only adds: a leader of 0.9 keeps working, and writes nulls.

ALTER TABLE holdfast.payment_keys ADD COLUMN is_attempt boolean;
COMMENT ON COLUMN holdfast.payment_keys.is_attempt IS 'Whether the request is an attempt to pay over Lightning. Null if 0.9 or an earlier version has written the row.';
