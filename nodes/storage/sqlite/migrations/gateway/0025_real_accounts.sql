-- See nodes/core/closed_loop/real_account.py and bank_transfers.py.
ALTER TABLE bank_transfer ADD COLUMN is_counted INTEGER NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN credited_sequence INTEGER NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN disposition INTEGER NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN reversal_date TEXT NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN credit_id TEXT NOT NULL DEFAULT '';
CREATE INDEX bank_transfer_by_deposit ON bank_transfer (credited_sequence);
-- Only release 3.1 wrote a digest.
CREATE INDEX bank_transfer_legacy ON bank_transfer (iban, booking_date) WHERE text_digest <> '';
CREATE TABLE real_account (
    iban TEXT PRIMARY KEY,
    bank TEXT NOT NULL,
    first_date TEXT NOT NULL,
    opening_minor INTEGER NOT NULL,
    imported_through TEXT NOT NULL,
    balance_minor INTEGER NOT NULL,
    earlier_cash_minor INTEGER NOT NULL
) STRICT;
CREATE TABLE correction (
    id TEXT PRIMARY KEY,
    iban TEXT NOT NULL,
    booking_date TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    reason TEXT NOT NULL,
    actor TEXT NOT NULL,
    since_date TEXT NOT NULL,
    is_filled INTEGER NOT NULL
) STRICT;
