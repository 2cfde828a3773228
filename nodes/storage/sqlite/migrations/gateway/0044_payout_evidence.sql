-- See nodes/core/closed_loop/coverage.py and nodes/core/closed_loop/payout_evidence.py.
ALTER TABLE real_account ADD COLUMN final_through TEXT NOT NULL DEFAULT '';
ALTER TABLE real_account ADD COLUMN is_final_early INTEGER NOT NULL DEFAULT 0;
ALTER TABLE correction ADD COLUMN confirmed_by TEXT NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN may_be_recall INTEGER NOT NULL DEFAULT 0;
CREATE TABLE account_check (
    iban TEXT PRIMARY KEY,
    checked_date TEXT NOT NULL,
    actor TEXT NOT NULL,
    has_balance INTEGER NOT NULL,
    balance_minor INTEGER NOT NULL
) STRICT;
