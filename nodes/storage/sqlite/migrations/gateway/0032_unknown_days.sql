-- See nodes/core/users/webhooks.py and nodes/core/closed_loop/real_account.py.
ALTER TABLE truncation ADD COLUMN has_lost_log INTEGER NOT NULL DEFAULT 0;
ALTER TABLE real_account ADD COLUMN skipped_through TEXT NOT NULL DEFAULT '';
