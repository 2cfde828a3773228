-- See nodes/core/closed_loop/signatures.py.
CREATE TABLE signature (
    number INTEGER NOT NULL,
    bank TEXT NOT NULL,
    closed_at_us INTEGER NOT NULL,
    signed_at_us INTEGER NOT NULL,
    signed_by TEXT NOT NULL,
    figures BLOB NOT NULL,
    PRIMARY KEY (number, bank)
) STRICT;
