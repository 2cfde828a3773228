-- What every node's database has before its first migration.

-- Whose database this is, and the number of the last migration that was applied to it.
CREATE TABLE node (
    cluster_id text NOT NULL,
    name text NOT NULL,
    schema_version integer NOT NULL
);

-- The holder is the fencing token, or empty if the lease is free. Told is the highest sequence of a decision whose
-- commit a holder has seen acknowledged. To truncate a table, vacuum would lock the holder out of it.
CREATE TABLE lease (
    holder text NOT NULL,
    address text NOT NULL,
    renewals bigint NOT NULL,
    told bigint NOT NULL
) WITH (vacuum_truncate = false);
CREATE UNIQUE INDEX lease_has_one_row ON lease ((true));
INSERT INTO lease VALUES ('', '', 0, 0);

CREATE FUNCTION refuse_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN RAISE integrity_constraint_violation USING MESSAGE = TG_TABLE_NAME || ' is written once'; END $$;

-- The hash chain: one entry for each batch that added records.
CREATE TABLE chain_entry (
    number bigint PRIMARY KEY,
    last_sequence bigint NOT NULL,
    hash bytea NOT NULL CHECK (length(hash) = 32),
    version integer NOT NULL
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON chain_entry EXECUTE FUNCTION refuse_change();

-- The chain heads of other nodes, each with the number of the chain entry that covers it.
CREATE TABLE peer_checkpoint (
    node text COLLATE "C" NOT NULL,
    entry bigint NOT NULL,
    number bigint NOT NULL,
    hash bytea NOT NULL CHECK (length(hash) = 32),
    PRIMARY KEY (entry, node)
);
CREATE INDEX peer_checkpoint_by_node ON peer_checkpoint (node, entry);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON peer_checkpoint EXECUTE FUNCTION refuse_change();
