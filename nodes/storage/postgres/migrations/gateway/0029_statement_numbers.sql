-- See nodes/core/closed_loop/skipped_days.py and batch_bookings.py.
ALTER TABLE real_account ADD COLUMN sequence_number bigint NOT NULL DEFAULT 0;
ALTER TABLE real_account ADD COLUMN numbered_through text NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN batch_id text NOT NULL DEFAULT '';
CREATE INDEX bank_transfer_by_reference ON bank_transfer (reference);
