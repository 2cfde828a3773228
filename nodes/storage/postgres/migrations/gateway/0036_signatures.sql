-- See nodes/core/closed_loop/signatures.py.
CREATE TABLE signature (
    number bigint NOT NULL,
    bank text COLLATE "C" NOT NULL,
    closed_at_us bigint NOT NULL,
    signed_at_us bigint NOT NULL,
    signed_by text NOT NULL,
    figures bytea NOT NULL,
    PRIMARY KEY (number, bank)
);
