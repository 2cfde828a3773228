-- See nodes/gateway/auth/proposal_store.py.
CREATE TABLE proposal (id text COLLATE "C" PRIMARY KEY, sealed bytea NOT NULL);
