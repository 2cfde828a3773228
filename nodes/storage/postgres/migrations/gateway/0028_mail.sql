-- See nodes/core/users/mail.py. The gateway fills in the addresses of the existing contacts.
ALTER TABLE display_name ADD COLUMN language text NOT NULL DEFAULT '';
ALTER TABLE display_name ADD COLUMN indexed_address text COLLATE "C" NOT NULL DEFAULT '';
CREATE INDEX display_name_by_address ON display_name (indexed_address);
CREATE TABLE mail (
    id text COLLATE "C" PRIMARY KEY,
    "user" text COLLATE "C" NOT NULL,
    kind bigint NOT NULL,
    queued_at_us bigint NOT NULL,
    due_at_us bigint NOT NULL,
    state bigint NOT NULL,
    attempts bigint NOT NULL,
    language text NOT NULL,
    address text NOT NULL
);
CREATE INDEX mail_by_user ON mail ("user");
CREATE INDEX mail_by_state ON mail (state, kind, due_at_us);
-- The planner's statistics would keep samples of erased addresses.
ALTER TABLE display_name ALTER COLUMN indexed_address SET STATISTICS 0;
ALTER TABLE mail ALTER COLUMN address SET STATISTICS 0;
