-- See nodes/core/closed_loop/payouts.py.
ALTER TABLE payout_run ADD COLUMN execution_date TEXT NOT NULL DEFAULT '';
