ALTER TABLE decision ADD COLUMN end_to_end_id TEXT NOT NULL DEFAULT '';

-- The hash of each payment file, under the name that its user gave it.
CREATE TABLE registered_file (
    user TEXT NOT NULL,
    name TEXT NOT NULL,
    sha256 BLOB NOT NULL CHECK (length(sha256) = 32),
    PRIMARY KEY (user, name)
) STRICT, WITHOUT ROWID;
