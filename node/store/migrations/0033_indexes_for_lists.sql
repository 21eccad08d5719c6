-- Keeps Postgres from finding one payment through an index that is meant for lists. Older leaders keep working, and get
-- this too.
--
-- If its statistics know no payments with some direction or status, Postgres expects one row from either index, and may
-- prefer it to the primary key. Each lookup then reads all such payments, until a tenth of the table has changed.
--
-- Every row has a creation time, so the new condition leaves none out. But Postgres uses a partial index only for a query
-- that implies its condition. Each list does, because it names a period, and a lookup by id does not.

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_listed_by_direction ON holdfast.payments (direction, created_at, sequence)
    WHERE created_at IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_listed_by_status ON holdfast.payments (status, created_at, sequence)
    WHERE status <> 'succeeded' AND created_at IS NOT NULL;

--@ long
DROP INDEX CONCURRENTLY IF EXISTS holdfast.payments_direction;

--@ long
DROP INDEX CONCURRENTLY IF EXISTS holdfast.payments_unsuccessful;
