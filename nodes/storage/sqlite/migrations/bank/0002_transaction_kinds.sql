-- Reserved is the sum of a customer's open authorizations. Status 1 is active, 2 is frozen, and 3 is closed.
ALTER TABLE account ADD COLUMN reserved INTEGER NOT NULL DEFAULT 0
    CHECK (reserved >= 0 AND (posted >= held + reserved OR name GLOB '@*'));
ALTER TABLE account ADD COLUMN status INTEGER NOT NULL DEFAULT 1 CHECK (status IN (1, 2, 3));

-- A change of an account's status (kinds 10 to 12) commits the amount 0. To change a CHECK, the table is rebuilt.
ALTER TABLE journal RENAME TO old_journal;
CREATE TABLE journal (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16 OR payment_id = x'' AND epoch = 0),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12)),
    reason INTEGER NOT NULL,
    debit_account TEXT NOT NULL,
    credit_account TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    currency TEXT NOT NULL,
    at_us INTEGER NOT NULL,
    held_at_us INTEGER NOT NULL DEFAULT 0,
    kind INTEGER NOT NULL DEFAULT 1,
    reference_id BLOB,
    reference_payer TEXT,
    expires_at_us INTEGER NOT NULL DEFAULT 0,
    released_minor INTEGER NOT NULL DEFAULT 0
) STRICT;
INSERT INTO journal SELECT *, 0, 0 FROM old_journal;
DROP TABLE old_journal;
CREATE UNIQUE INDEX journal_by_transaction ON journal (payment_id, payer, epoch);
CREATE INDEX journal_by_reference ON journal (reference_id, reference_payer)
WHERE reference_id IS NOT NULL AND outcome = 2;
CREATE TRIGGER journal_is_append_only_1 BEFORE UPDATE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
CREATE TRIGGER journal_is_append_only_2 BEFORE DELETE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
