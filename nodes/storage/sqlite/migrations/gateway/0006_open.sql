-- An OPEN (kind 13) may commit the amount 0. Every row satisfies the looser CHECK, so the table is not rebuilt
-- (sqlite.org/lang_altertable.html#otheralter). RESET reloads the schema, and the file has no other connection.
PRAGMA writable_schema = ON;
UPDATE sqlite_schema SET sql = replace(sql, 'kind IN (10, 11, 12)', 'kind IN (10, 11, 12, 13)')
WHERE type = 'table' AND name = 'decision';
PRAGMA writable_schema = RESET;

CREATE INDEX decision_by_opened ON decision (payee) WHERE kind = 13;
