-- A payment id is not unique. The column is empty for an attempt from before this migration.
ALTER TABLE attempt ADD COLUMN transaction_id text NOT NULL DEFAULT '';
