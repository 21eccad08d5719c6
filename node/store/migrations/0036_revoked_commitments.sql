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
    PRIMARY KEY (channel_id, first)
);
COMMENT ON TABLE holdfast.revoked_commitments IS 'The HTLCs of commitments that peers have revoked. A leader needs a row only to punish a peer that publishes one of them.';
