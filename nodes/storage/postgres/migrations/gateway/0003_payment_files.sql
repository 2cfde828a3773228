ALTER TABLE decision ADD COLUMN end_to_end_id text NOT NULL DEFAULT '';

-- The hash of each payment file, under the name that its user gave it.
CREATE TABLE registered_file (
    "user" text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    sha256 bytea NOT NULL CHECK (length(sha256) = 32),
    PRIMARY KEY ("user", name)
);
