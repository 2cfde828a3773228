-- The newest proof of the gateway's chain head that the bank had received when it last extended its own chain.
CREATE TABLE gateway_proof (id integer PRIMARY KEY CHECK (id = 1), proof bytea NOT NULL) WITH (vacuum_truncate = false);
