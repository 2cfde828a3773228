-- See RegisteredFile in nodes/core/history/records.py.
ALTER TABLE registered_file ADD COLUMN is_forced INTEGER NOT NULL DEFAULT 0;
