-- See nodes/core/closed_loop/payouts.py.
CREATE TABLE payout_destination (
    "user" TEXT PRIMARY KEY,
    iban TEXT NOT NULL,
    holder TEXT NOT NULL,
    source INTEGER NOT NULL,
    set_at_us INTEGER NOT NULL,
    set_by TEXT NOT NULL,
    bank TEXT NOT NULL,
    is_changed INTEGER NOT NULL,
    requested_at_us INTEGER NOT NULL
) STRICT;
CREATE TABLE payout_run (
    id TEXT PRIMARY KEY,
    bank TEXT NOT NULL,
    "window" INTEGER NOT NULL,
    currency TEXT NOT NULL,
    planned_at_us INTEGER NOT NULL,
    planned_by TEXT NOT NULL,
    payout_count INTEGER NOT NULL,
    started_at_us INTEGER NOT NULL,
    started_by TEXT NOT NULL,
    sealed_at_us INTEGER NOT NULL,
    message_id TEXT NOT NULL,
    debtor_name TEXT NOT NULL,
    debtor_iban TEXT NOT NULL,
    pain_version TEXT NOT NULL,
    file_digest TEXT NOT NULL,
    sealed_timeline INTEGER NOT NULL,
    sealed_serial INTEGER NOT NULL,
    downloads TEXT NOT NULL
) STRICT;
CREATE TABLE payout (
    id TEXT PRIMARY KEY,
    run_id TEXT NOT NULL,
    "user" TEXT NOT NULL,
    bank TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    created_at_us INTEGER NOT NULL,
    iban TEXT NOT NULL,
    holder TEXT NOT NULL,
    notes INTEGER NOT NULL,
    requested_at_us INTEGER NOT NULL,
    withdrawal_id TEXT NOT NULL,
    withdrawn_sequence INTEGER NOT NULL,
    withdrawn_at_us INTEGER NOT NULL,
    left_out INTEGER NOT NULL,
    replaces TEXT NOT NULL,
    replaced_by TEXT NOT NULL,
    sent_date TEXT NOT NULL,
    sent_entry_id TEXT NOT NULL,
    returned_date TEXT NOT NULL,
    return_entry_id TEXT NOT NULL,
    resolution INTEGER NOT NULL,
    resolved_at_us INTEGER NOT NULL,
    resolved_by TEXT NOT NULL,
    resolved_sequence INTEGER NOT NULL,
    is_cash INTEGER NOT NULL,
    pending_resolution INTEGER NOT NULL,
    is_in_doubt INTEGER NOT NULL,
    shortfall_minor INTEGER NOT NULL,
    is_erased INTEGER NOT NULL,
    indexed_state INTEGER NOT NULL
) STRICT;
CREATE INDEX payout_run_by_time ON payout_run (planned_at_us, id);
CREATE INDEX payout_by_run ON payout (run_id, id);
CREATE INDEX payout_by_user ON payout ("user", created_at_us);
CREATE INDEX payout_by_state ON payout (indexed_state, id);
CREATE INDEX payout_by_withdrawal ON payout (withdrawn_sequence);
CREATE INDEX payout_unerased ON payout (id) WHERE NOT is_erased;
-- See nodes/core/closed_loop/payout_entries.py and nodes/storage/books.py.
ALTER TABLE bank_transfer ADD COLUMN payout_reference TEXT NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN payout_state INTEGER NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN has_counterparty_iban INTEGER NOT NULL DEFAULT 0;
-- The entries of payouts other than their ordinary debits (14).
CREATE INDEX bank_transfer_of_payout ON bank_transfer (bank) WHERE payout_state > 14;
CREATE INDEX payout_by_debit ON payout (sent_entry_id);
CREATE INDEX payout_by_return ON payout (return_entry_id);
CREATE INDEX payout_by_resolution ON payout (resolution, resolved_sequence);
