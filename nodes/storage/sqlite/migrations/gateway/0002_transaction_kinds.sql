-- A change of an account's status (kinds 10 to 12) commits the amount 0. To change a CHECK, the table is rebuilt.
ALTER TABLE decision RENAME TO old_decision;
CREATE TABLE decision (
    sequence INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    payer_bank TEXT NOT NULL,
    payee TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor > 0 OR outcome = 3
        OR amount_minor = 0 AND kind IN (10, 11, 12)),
    currency TEXT NOT NULL,
    memo TEXT NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome IN (2, 3)),
    reason INTEGER NOT NULL,
    created_at_us INTEGER NOT NULL,
    decided_at_us INTEGER NOT NULL,
    payer_voted_at_us INTEGER NOT NULL DEFAULT 0,
    payee_voted_at_us INTEGER NOT NULL DEFAULT 0,
    kind INTEGER NOT NULL DEFAULT 1,
    reference_id BLOB,
    reference_payer TEXT,
    initiator TEXT NOT NULL DEFAULT '',
    expires_at_us INTEGER NOT NULL DEFAULT 0,
    released_minor INTEGER NOT NULL DEFAULT 0,
    is_remainder INTEGER NOT NULL DEFAULT 0,
    duration_s INTEGER NOT NULL DEFAULT 0,
    actor TEXT NOT NULL DEFAULT '',
    ordered_by TEXT AS (CASE initiator WHEN '' THEN payer ELSE initiator END)
) STRICT;
INSERT INTO decision SELECT *, '', 0, 0, 0, 0, '' FROM old_decision;
DROP TABLE old_decision;
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, ordered_by);
CREATE INDEX decision_by_reference ON decision (reference_id, reference_payer)
WHERE reference_id IS NOT NULL AND outcome = 2;
CREATE TRIGGER decision_is_written_once_1 BEFORE UPDATE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE TRIGGER decision_is_written_once_2 BEFORE DELETE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;

-- The committed authorizations that no committed decision has ended, each with the sequence of its decision.
CREATE TABLE open_authorization (
    payment_id BLOB NOT NULL,
    payer TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    expires_at_us INTEGER NOT NULL,
    payer_bank TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    PRIMARY KEY (payment_id, payer)
) STRICT, WITHOUT ROWID;
CREATE INDEX open_authorization_by_deadline ON open_authorization (expires_at_us, sequence, payer_bank, payee_bank);

-- Each settlement window as JSON, when it closes and again when it is settled, with the number of its chain entry.
CREATE TABLE settlement_window (
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL,
    record TEXT NOT NULL,
    PRIMARY KEY (entry, number)
) STRICT;
CREATE TRIGGER settlement_window_is_written_once_1 BEFORE UPDATE ON settlement_window
BEGIN SELECT RAISE(ABORT, 'a settlement window is written once'); END;
CREATE TRIGGER settlement_window_is_written_once_2 BEFORE DELETE ON settlement_window
BEGIN SELECT RAISE(ABORT, 'a settlement window is written once'); END;

-- The running totals as JSON, with its CRC-32. They derive from the decisions, so losing them costs only time.
CREATE TABLE totals (sums TEXT NOT NULL, checksum INTEGER NOT NULL) STRICT;
INSERT INTO totals VALUES ('', 0);
