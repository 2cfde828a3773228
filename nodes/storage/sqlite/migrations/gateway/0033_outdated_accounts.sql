-- See nodes/core/closed_loop/real_account.py.
ALTER TABLE real_account ADD COLUMN is_outdated INTEGER NOT NULL DEFAULT 0;
