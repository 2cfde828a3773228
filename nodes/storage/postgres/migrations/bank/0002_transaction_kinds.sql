-- Reserved is the sum of a customer's open authorizations. Status 1 is active, 2 is frozen, and 3 is closed.
ALTER TABLE account
    ADD COLUMN reserved bigint NOT NULL DEFAULT 0 CHECK (reserved >= 0),
    ADD COLUMN status integer NOT NULL DEFAULT 1 CHECK (status IN (1, 2, 3)),
    DROP CONSTRAINT no_overdraft,
    ADD CONSTRAINT no_overdraft CHECK (posted >= held + reserved OR name LIKE '@%');

-- A change of an account's status (kinds 10 to 12) commits the amount 0.
ALTER TABLE journal
    ADD COLUMN expires_at_us bigint NOT NULL DEFAULT 0,
    ADD COLUMN released_minor bigint NOT NULL DEFAULT 0,
    DROP CONSTRAINT journal_check1,
    ADD CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12));
CREATE INDEX journal_by_reference ON journal (reference_id) WHERE reference_id IS NOT NULL AND outcome <> 3;
