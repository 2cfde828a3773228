-- See nodes/core/users/webhooks.py and nodes/core/closed_loop/real_account.py.
ALTER TABLE truncation ADD COLUMN has_lost_log boolean NOT NULL DEFAULT false;
ALTER TABLE real_account ADD COLUMN skipped_through text NOT NULL DEFAULT '';
