-- The newest changes that no hash chain covers, from which a commit log catches up. The rows form a ring buffer.
CREATE TABLE recent_commit (
    slot INTEGER PRIMARY KEY,
    timeline INTEGER NOT NULL,
    serial INTEGER NOT NULL,
    changes BLOB NOT NULL
) STRICT;
CREATE INDEX recent_commit_by_serial ON recent_commit (timeline, serial);

-- A commit log that catches up reads the users' records in the order of the hash chain.
CREATE INDEX user_record_by_entry ON user_record (entry);
