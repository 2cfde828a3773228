-- The kinds of requests and mandates (14 and 16 to 20) may commit the amount 0.
-- As in 0006, the CHECK is only loosened.
PRAGMA writable_schema = ON;
UPDATE sqlite_schema SET sql = replace(sql, 'kind IN (10, 11, 12, 13)', 'kind IN (10, 11, 12, 13, 14, 16, 17, 18, 19, 20)')
WHERE type = 'table' AND name = 'decision';
PRAGMA writable_schema = RESET;

-- The terms are JSON.
ALTER TABLE decision ADD COLUMN mandate_id BLOB;
ALTER TABLE decision ADD COLUMN mandate_payer TEXT;
ALTER TABLE decision ADD COLUMN mandate_terms TEXT;
ALTER TABLE decision ADD COLUMN request_terms TEXT;
ALTER TABLE decision ADD COLUMN metadata TEXT NOT NULL DEFAULT '';
ALTER TABLE decision ADD COLUMN key_text TEXT NOT NULL DEFAULT '';

-- The approvals that granted a mandate. A request (kind 17) only asks for one.
CREATE INDEX mandate_by_payer ON decision (payer) WHERE mandate_terms IS NOT NULL AND outcome = 2 AND kind <> 17;
CREATE INDEX mandate_by_payee ON decision (payee) WHERE mandate_terms IS NOT NULL AND outcome = 2 AND kind <> 17;
