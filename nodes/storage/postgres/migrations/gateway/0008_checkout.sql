-- The kinds of requests and mandates (14 and 16 to 20) may commit the amount 0. The terms are JSON.
ALTER TABLE decision
    ADD COLUMN mandate_id bytea,
    ADD COLUMN mandate_payer text,
    ADD COLUMN mandate_terms text,
    ADD COLUMN request_terms text,
    ADD COLUMN metadata text NOT NULL DEFAULT '',
    ADD COLUMN key_text text NOT NULL DEFAULT '',
    DROP CONSTRAINT valid_outcome,
    ADD CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16, 17, 18, 19, 20));

-- The approvals that granted a mandate. A request (kind 17) only asks for one.
CREATE INDEX mandate_by_payer ON decision (payer, sequence)
WHERE mandate_terms IS NOT NULL AND outcome <> 3 AND kind <> 17;
CREATE INDEX mandate_by_payee ON decision (payee, sequence)
WHERE mandate_terms IS NOT NULL AND outcome <> 3 AND kind <> 17;
