-- The search index (nodes/storage/search). The gateway fills these tables from the decisions when it starts.
CREATE TABLE search_index (id INTEGER PRIMARY KEY, bucket BLOB NOT NULL) STRICT;
CREATE TABLE search_secret (secret BLOB NOT NULL) STRICT;
INSERT INTO search_secret VALUES (randomblob(16));

-- The payment requests of each merchant that have ended, and those that are open.
CREATE TABLE ended_request (
    merchant TEXT NOT NULL,
    ended_by INTEGER NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (merchant, ended_by, sequence)
) STRICT, WITHOUT ROWID;
CREATE INDEX open_request_by_merchant ON open_authorization (payer, sequence) WHERE payer_bank = '';
