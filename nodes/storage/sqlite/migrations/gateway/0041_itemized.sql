-- See nodes/storage/books.py. The committed refunds (2) and withdrawals (8), for the report of a settlement window.
CREATE INDEX decision_itemized ON decision (payer, (sequence + 0), payer_bank, kind, amount_minor, outcome)
WHERE outcome <> 3 AND kind IN (2, 8);
