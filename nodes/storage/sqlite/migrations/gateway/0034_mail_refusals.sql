-- See nodes/core/users/mail_refusals.py.
ALTER TABLE mail ADD COLUMN refused_since_us INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mail ADD COLUMN refusal_code INTEGER NOT NULL DEFAULT 0;
ALTER TABLE mail ADD COLUMN is_in_doubt INTEGER NOT NULL DEFAULT 0;
CREATE INDEX mail_by_doubt ON mail (is_in_doubt, kind, due_at_us);
