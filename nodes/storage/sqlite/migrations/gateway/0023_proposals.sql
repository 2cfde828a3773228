-- See nodes/gateway/auth/proposal_store.py.
CREATE TABLE proposal (id TEXT PRIMARY KEY, sealed BLOB NOT NULL) STRICT;
