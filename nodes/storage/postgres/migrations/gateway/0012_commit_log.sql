-- The newest changes that no hash chain covers, from which a commit log catches up. The rows form a ring buffer.
CREATE TABLE recent_commit (
    slot bigint PRIMARY KEY,
    timeline bigint NOT NULL,
    serial bigint NOT NULL,
    changes bytea NOT NULL
) WITH (vacuum_truncate = false);
CREATE INDEX recent_commit_by_serial ON recent_commit (timeline, serial);

-- A commit log that catches up reads the users' records in the order of the hash chain.
CREATE INDEX user_record_by_entry ON user_record (entry);
