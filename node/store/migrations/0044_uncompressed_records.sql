-- Postgres no longer tries to compress records. The large ones that each payment rewrites are mostly hashes and
-- signatures, and live for one commit or two. This only adds, and rewrites no row.

ALTER TABLE holdfast.kv ALTER COLUMN value SET STORAGE EXTERNAL;
