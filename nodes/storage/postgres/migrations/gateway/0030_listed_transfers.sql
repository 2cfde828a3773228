-- See nodes/core/closed_loop/bank_transfers.py.
ALTER TABLE bank_transfer ADD COLUMN is_listed boolean NOT NULL DEFAULT false;
ALTER TABLE bank_transfer ADD COLUMN dismissals text NOT NULL DEFAULT '';
CREATE INDEX bank_transfer_debit_text ON bank_transfer (booking_date)
    WHERE NOT is_credit AND (text <> '' OR counterparty <> '');
