-- See nodes/storage/books.py. Both indexes contain every column that its sums read.
-- The committed deposits (7), withdrawals (8) and initial balances (13).
CREATE INDEX decision_funding
ON decision (payee_bank, sequence + 0, kind, amount_minor, is_cash, decided_at_us, payer, payee, outcome)
WHERE outcome <> 3 AND kind IN (7, 8, 13) AND amount_minor > 0;
CREATE INDEX bank_transfer_by_bank ON bank_transfer (
    bank, booking_date, id,
    credited_sequence, is_counted, is_credit, amount_minor, iban, is_dismissed, is_reversed, is_reversal, disposition,
    reversal_date, is_open, is_foreign, is_possible_duplicate
);
