-- See nodes/core/users/mail.py. The gateway fills in the addresses of the existing contacts.
ALTER TABLE display_name ADD COLUMN language TEXT NOT NULL DEFAULT '';
ALTER TABLE display_name ADD COLUMN indexed_address TEXT NOT NULL DEFAULT '';
CREATE INDEX display_name_by_address ON display_name (indexed_address);
CREATE TABLE mail (
    id TEXT PRIMARY KEY,
    user TEXT NOT NULL,
    kind INTEGER NOT NULL,
    queued_at_us INTEGER NOT NULL,
    due_at_us INTEGER NOT NULL,
    state INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    language TEXT NOT NULL,
    address TEXT NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX mail_by_user ON mail (user);
CREATE INDEX mail_by_state ON mail (state, kind, due_at_us);
