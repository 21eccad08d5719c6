-- With `commits.move_history`, the HTLCs of a peer's revoked commitments move out of the channel's monitor. This only adds:
-- version 0.7 can use the database until something has moved.

CREATE FUNCTION holdfast.note_moved_history() RETURNS void LANGUAGE sql AS $$
    INSERT INTO holdfast.schema_version (version, name) VALUES (36, 'moved_history') ON CONFLICT DO NOTHING
$$;
COMMENT ON FUNCTION holdfast.note_moved_history IS 'Locks out the programs that would overlook moved history. Each transaction that moves some calls it.';

CREATE TABLE holdfast.revoked_commitments (
    channel_id bytea NOT NULL,
    first      bigint NOT NULL CHECK (first >= 0),
    count      bigint NOT NULL CHECK (count > 0),
    checksum   bytea NOT NULL,
    bytes      bytea NOT NULL,
    PRIMARY KEY (channel_id, first, checksum)
);
COMMENT ON TABLE holdfast.revoked_commitments IS 'The HTLCs of commitments that peers have revoked. A leader needs a row only to punish a peer that publishes one of them.';
COMMENT ON COLUMN holdfast.revoked_commitments.first IS 'The number of the oldest commitment in the row. A channel begins with 0, and its rows may overlap.';

ALTER TABLE holdfast.monitors
    ADD COLUMN moved_commitments bigint NOT NULL DEFAULT 0,
    ADD COLUMN moved_htlcs bigint NOT NULL DEFAULT 0;
COMMENT ON COLUMN holdfast.monitors.moved_commitments IS 'Each commitment with a lower number must be in holdfast.revoked_commitments.';
COMMENT ON COLUMN holdfast.monitors.moved_htlcs IS 'About how many HTLCs have an output in those commitments.';

CREATE FUNCTION holdfast.revoked_checksum(p_channel bytea, p_first bigint, p_count bigint, p_bytes bytea)
RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT sha256(p_channel || int8send(p_first) || int8send(p_count) || sha256(p_bytes))
$$;
COMMENT ON FUNCTION holdfast.revoked_checksum IS 'The checksum of a row of holdfast.revoked_commitments.';
