-- See nodes/core/closed_loop/coverage.py and nodes/core/closed_loop/payout_evidence.py.
ALTER TABLE real_account ADD COLUMN final_through text NOT NULL DEFAULT '';
ALTER TABLE real_account ADD COLUMN is_final_early boolean NOT NULL DEFAULT false;
ALTER TABLE correction ADD COLUMN confirmed_by text NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN may_be_recall boolean NOT NULL DEFAULT false;
CREATE TABLE account_check (
    iban text COLLATE "C" PRIMARY KEY,
    checked_date text NOT NULL,
    actor text NOT NULL,
    has_balance boolean NOT NULL,
    balance_minor bigint NOT NULL
);
