-- See nodes/core/bank_transfers.py.
CREATE TABLE bank_transfer (
    id TEXT PRIMARY KEY,
    iban TEXT NOT NULL,
    bank TEXT NOT NULL,
    booking_date TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    currency TEXT NOT NULL,
    is_credit INTEGER NOT NULL,
    is_reversal INTEGER NOT NULL,
    bank_reference TEXT NOT NULL,
    text_digest TEXT NOT NULL,
    reference TEXT NOT NULL,
    account TEXT NOT NULL,
    is_foreign INTEGER NOT NULL,
    is_possible_duplicate INTEGER NOT NULL,
    is_reversed INTEGER NOT NULL,
    is_dismissed INTEGER NOT NULL,
    is_open INTEGER NOT NULL,
    text TEXT NOT NULL,
    counterparty TEXT NOT NULL
) STRICT;
CREATE INDEX bank_transfer_by_date ON bank_transfer (iban, booking_date, id);
CREATE INDEX bank_transfer_open ON bank_transfer (booking_date, id) WHERE is_open;
