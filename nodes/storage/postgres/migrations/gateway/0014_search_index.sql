-- The search index (nodes/storage/search). The gateway fills these tables from the decisions when it starts.
-- A bucket consists of hashes, so compressing it would only cost time.
CREATE TABLE search_index (id bigint PRIMARY KEY, bucket bytea NOT NULL) WITH (toast_tuple_target = 8160);
ALTER TABLE search_index ALTER COLUMN bucket SET STORAGE EXTERNAL;
CREATE TABLE search_secret (secret bytea NOT NULL);
INSERT INTO search_secret VALUES (uuid_send(gen_random_uuid()));

-- The payment requests of each merchant that have ended, and those that are open.
CREATE TABLE ended_request (
    merchant text COLLATE "C" NOT NULL,
    ended_by integer NOT NULL,
    sequence bigint NOT NULL,
    PRIMARY KEY (merchant, ended_by, sequence)
);
CREATE INDEX open_request_by_merchant ON open_authorization (payer, sequence) WHERE payer_bank = '';
