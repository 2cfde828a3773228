-- See nodes/core/users/mail_refusals.py.
ALTER TABLE mail ADD COLUMN refused_since_us bigint NOT NULL DEFAULT 0;
ALTER TABLE mail ADD COLUMN refusal_code bigint NOT NULL DEFAULT 0;
ALTER TABLE mail ADD COLUMN is_in_doubt boolean NOT NULL DEFAULT false;
CREATE INDEX mail_by_doubt ON mail (is_in_doubt, kind, due_at_us);
