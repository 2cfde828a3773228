-- See RegisteredFile in nodes/core/history/records.py.
ALTER TABLE registered_file ADD COLUMN legs INTEGER NOT NULL DEFAULT 0;
