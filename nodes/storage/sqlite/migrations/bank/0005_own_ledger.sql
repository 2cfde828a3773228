-- An external account has the net flow of one whose balance is in the institution's own ledger, which may be
-- negative. As in 0003, the CHECKs are only loosened.
ALTER TABLE account ADD COLUMN is_external INTEGER NOT NULL DEFAULT 0;
PRAGMA writable_schema = ON;
UPDATE sqlite_schema SET sql = replace(sql, 'OR name GLOB ''@*''', 'OR name GLOB ''@*'' OR is_external')
WHERE type = 'table' AND name = 'account';
PRAGMA writable_schema = RESET;

-- The transfers that were ordered in that ledger, as JSON by their ids, and how far it has been followed.
CREATE TABLE outbox (key TEXT PRIMARY KEY, record TEXT NOT NULL) STRICT, WITHOUT ROWID;
