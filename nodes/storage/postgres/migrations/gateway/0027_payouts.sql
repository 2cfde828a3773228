-- See nodes/core/closed_loop/payouts.py.
CREATE TABLE payout_destination (
    "user" text COLLATE "C" PRIMARY KEY,
    iban text NOT NULL,
    holder text NOT NULL,
    source bigint NOT NULL,
    set_at_us bigint NOT NULL,
    set_by text NOT NULL,
    bank text NOT NULL,
    is_changed boolean NOT NULL,
    requested_at_us bigint NOT NULL
);
CREATE TABLE payout_run (
    id text COLLATE "C" PRIMARY KEY,
    bank text NOT NULL,
    "window" bigint NOT NULL,
    currency text NOT NULL,
    planned_at_us bigint NOT NULL,
    planned_by text NOT NULL,
    payout_count bigint NOT NULL,
    started_at_us bigint NOT NULL,
    started_by text NOT NULL,
    sealed_at_us bigint NOT NULL,
    message_id text NOT NULL,
    debtor_name text NOT NULL,
    debtor_iban text NOT NULL,
    pain_version text NOT NULL,
    file_digest text NOT NULL,
    sealed_timeline bigint NOT NULL,
    sealed_serial bigint NOT NULL,
    downloads text NOT NULL
);
CREATE TABLE payout (
    id text COLLATE "C" PRIMARY KEY,
    run_id text COLLATE "C" NOT NULL,
    "user" text COLLATE "C" NOT NULL,
    bank text NOT NULL,
    amount_minor bigint NOT NULL,
    created_at_us bigint NOT NULL,
    iban text NOT NULL,
    holder text NOT NULL,
    notes bigint NOT NULL,
    requested_at_us bigint NOT NULL,
    withdrawal_id text NOT NULL,
    withdrawn_sequence bigint NOT NULL,
    withdrawn_at_us bigint NOT NULL,
    left_out bigint NOT NULL,
    replaces text NOT NULL,
    replaced_by text NOT NULL,
    sent_date text NOT NULL,
    sent_entry_id text NOT NULL,
    returned_date text NOT NULL,
    return_entry_id text NOT NULL,
    resolution bigint NOT NULL,
    resolved_at_us bigint NOT NULL,
    resolved_by text NOT NULL,
    resolved_sequence bigint NOT NULL,
    is_cash boolean NOT NULL,
    pending_resolution bigint NOT NULL,
    is_in_doubt boolean NOT NULL,
    shortfall_minor bigint NOT NULL,
    is_erased boolean NOT NULL,
    indexed_state bigint NOT NULL
);
CREATE INDEX payout_run_by_time ON payout_run (planned_at_us, id);
CREATE INDEX payout_by_run ON payout (run_id, id);
CREATE INDEX payout_by_user ON payout ("user", created_at_us);
CREATE INDEX payout_by_state ON payout (indexed_state, id);
CREATE INDEX payout_by_withdrawal ON payout (withdrawn_sequence);
CREATE INDEX payout_unerased ON payout (id) WHERE NOT is_erased;
-- The planner's statistics would keep samples of personal data after its erasure.
ALTER TABLE payout_destination ALTER COLUMN iban SET STATISTICS 0, ALTER COLUMN holder SET STATISTICS 0;
ALTER TABLE payout ALTER COLUMN iban SET STATISTICS 0, ALTER COLUMN holder SET STATISTICS 0;
-- See nodes/core/closed_loop/payout_entries.py and nodes/storage/books.py.
ALTER TABLE bank_transfer ADD COLUMN payout_reference text NOT NULL DEFAULT '';
ALTER TABLE bank_transfer ADD COLUMN payout_state bigint NOT NULL DEFAULT 0;
ALTER TABLE bank_transfer ADD COLUMN has_counterparty_iban boolean NOT NULL DEFAULT false;
-- The entries of payouts other than their ordinary debits (14).
CREATE INDEX bank_transfer_of_payout ON bank_transfer (bank) WHERE payout_state > 14;
CREATE INDEX payout_by_debit ON payout (sent_entry_id);
CREATE INDEX payout_by_return ON payout (return_entry_id);
CREATE INDEX payout_by_resolution ON payout (resolution, resolved_sequence);
