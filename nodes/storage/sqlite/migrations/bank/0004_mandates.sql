-- A mandate and its termination (kinds 14 and 16) commit the amount 0. As in 0003, the CHECK is only loosened.
PRAGMA writable_schema = ON;
UPDATE sqlite_schema SET sql = replace(sql, 'kind IN (10, 11, 12, 13)', 'kind IN (10, 11, 12, 13, 14, 16)')
WHERE type = 'table' AND name = 'journal';
PRAGMA writable_schema = RESET;

-- The terms are JSON.
ALTER TABLE journal ADD COLUMN mandate_id BLOB;
ALTER TABLE journal ADD COLUMN mandate_payer TEXT;
ALTER TABLE journal ADD COLUMN mandate_terms TEXT;
