-- An OPEN (kind 13) may commit the amount 0.
ALTER TABLE decision
    DROP CONSTRAINT valid_outcome,
    ADD CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13));

CREATE INDEX decision_by_opened ON decision (payee) WHERE kind = 13;
