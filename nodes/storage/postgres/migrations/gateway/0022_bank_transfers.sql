-- See nodes/core/bank_transfers.py.
CREATE TABLE bank_transfer (
    id text COLLATE "C" PRIMARY KEY,
    iban text NOT NULL,
    bank text NOT NULL,
    booking_date text COLLATE "C" NOT NULL,
    amount_minor bigint NOT NULL,
    currency text NOT NULL,
    is_credit boolean NOT NULL,
    is_reversal boolean NOT NULL,
    bank_reference text NOT NULL,
    text_digest text NOT NULL,
    reference text NOT NULL,
    account text NOT NULL,
    is_foreign boolean NOT NULL,
    is_possible_duplicate boolean NOT NULL,
    is_reversed boolean NOT NULL,
    is_dismissed boolean NOT NULL,
    is_open boolean NOT NULL,
    text text NOT NULL,
    counterparty text NOT NULL
);
CREATE INDEX bank_transfer_by_date ON bank_transfer (iban, booking_date, id);
CREATE INDEX bank_transfer_open ON bank_transfer (booking_date, id) WHERE is_open;
-- The planner's statistics would keep samples of personal data after its erasure.
ALTER TABLE bank_transfer ALTER COLUMN text SET STATISTICS 0, ALTER COLUMN counterparty SET STATISTICS 0;
