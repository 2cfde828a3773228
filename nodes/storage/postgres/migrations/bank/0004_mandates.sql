-- A mandate and its termination (kinds 14 and 16) commit the amount 0. The terms are JSON.
ALTER TABLE journal
    ADD COLUMN mandate_id bytea,
    ADD COLUMN mandate_payer text,
    ADD COLUMN mandate_terms text,
    DROP CONSTRAINT valid_outcome,
    ADD CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16));
