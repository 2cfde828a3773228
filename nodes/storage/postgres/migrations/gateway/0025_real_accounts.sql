-- See nodes/core/closed_loop/real_account.py and bank_transfers.py.
ALTER TABLE bank_transfer ADD COLUMN is_counted boolean NOT NULL DEFAULT false;
ALTER TABLE bank_transfer ADD COLUMN credited_sequence bigint NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN disposition bigint NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN reversal_date text COLLATE "C" NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN credit_id text NOT NULL DEFAULT '';
CREATE INDEX bank_transfer_by_deposit ON bank_transfer (credited_sequence);
-- Only release 3.1 wrote a digest.
CREATE INDEX bank_transfer_legacy ON bank_transfer (iban, booking_date) WHERE text_digest <> '';
CREATE TABLE real_account (
    iban text COLLATE "C" PRIMARY KEY,
    bank text NOT NULL,
    first_date text COLLATE "C" NOT NULL,
    opening_minor bigint NOT NULL,
    imported_through text COLLATE "C" NOT NULL,
    balance_minor bigint NOT NULL,
    earlier_cash_minor bigint NOT NULL
);
CREATE TABLE correction (
    id text COLLATE "C" PRIMARY KEY,
    iban text NOT NULL,
    booking_date text COLLATE "C" NOT NULL,
    amount_minor bigint NOT NULL,
    reason text NOT NULL,
    actor text NOT NULL,
    since_date text COLLATE "C" NOT NULL,
    is_filled boolean NOT NULL
);
