-- The name of the bank that owns the file.
CREATE TABLE bank (
    name TEXT NOT NULL
) STRICT;

-- The sums of each account, derived from the journal and the holds. Reserved is the sum of a customer's open
-- authorizations. Status 1 is active, 2 is frozen, and 3 is closed. Only the bank's own accounts may be overdrawn,
-- and external ones, which have the net flow of an account whose balance is in the institution's own ledger.
CREATE TABLE account (
    name TEXT PRIMARY KEY,
    currency TEXT NOT NULL,
    posted INTEGER NOT NULL,
    held INTEGER NOT NULL CHECK (held >= 0),
    reserved INTEGER NOT NULL DEFAULT 0
        CHECK (reserved >= 0 AND (posted >= held + reserved OR name GLOB '@*' OR is_external)),
    status INTEGER NOT NULL DEFAULT 1 CHECK (status IN (1, 2, 3)),
    is_external INTEGER NOT NULL DEFAULT 0,
    CHECK (posted >= held OR name GLOB '@*' OR is_external)
) STRICT, WITHOUT ROWID;

-- The money reserved for in-doubt transactions, as JSON arrays of holds that were placed together. The hash
-- chain does not cover holds, so each row has the CRC-32 of its array.
CREATE TABLE hold_batch (
    number INTEGER PRIMARY KEY,
    holds TEXT NOT NULL,
    checksum INTEGER NOT NULL
) STRICT;

-- The outcome of each transaction, in order, and the source of all balances. Outcome 2 is committed, and 3 is
-- declined. An opening balance without a decision has an empty payment id. The mandate's terms are JSON.
-- The kinds that may commit the amount 0 are MAY_BE_ZERO in nodes/core/kinds.py.
CREATE TABLE journal (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16 OR payment_id = x'' AND epoch = 0),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16)),
    reason INTEGER NOT NULL,
    debit_account TEXT NOT NULL,
    credit_account TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    currency TEXT NOT NULL,
    at_us INTEGER NOT NULL,
    held_at_us INTEGER NOT NULL DEFAULT 0,
    kind INTEGER NOT NULL DEFAULT 1,
    reference_id BLOB,
    reference_payer TEXT,
    expires_at_us INTEGER NOT NULL DEFAULT 0,
    released_minor INTEGER NOT NULL DEFAULT 0,
    mandate_id BLOB,
    mandate_payer TEXT,
    mandate_terms TEXT
) STRICT;
CREATE UNIQUE INDEX journal_by_transaction ON journal (payment_id, payer, epoch);
CREATE TRIGGER journal_is_append_only_1 BEFORE UPDATE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
CREATE TRIGGER journal_is_append_only_2 BEFORE DELETE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
CREATE INDEX journal_by_reference ON journal (reference_id, reference_payer)
WHERE reference_id IS NOT NULL AND outcome = 2;

-- The hash chain: one entry for each batch that added records.
CREATE TABLE chain_entry (
    number INTEGER PRIMARY KEY,
    last_sequence INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32),
    version INTEGER NOT NULL
) STRICT;
CREATE TRIGGER chain_entry_is_written_once_1 BEFORE UPDATE ON chain_entry
BEGIN SELECT RAISE(ABORT, 'a chain entry is written once'); END;
CREATE TRIGGER chain_entry_is_written_once_2 BEFORE DELETE ON chain_entry
BEGIN SELECT RAISE(ABORT, 'a chain entry is written once'); END;

-- The chain heads of other nodes, each with the number of the chain entry that covers it.
CREATE TABLE peer_checkpoint (
    node TEXT NOT NULL,
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32),
    PRIMARY KEY (node, entry)
) STRICT, WITHOUT ROWID;
CREATE INDEX peer_checkpoint_by_entry ON peer_checkpoint (entry);
CREATE TRIGGER peer_checkpoint_is_written_once_1 BEFORE UPDATE ON peer_checkpoint
BEGIN SELECT RAISE(ABORT, 'a peer checkpoint is written once'); END;
CREATE TRIGGER peer_checkpoint_is_written_once_2 BEFORE DELETE ON peer_checkpoint
BEGIN SELECT RAISE(ABORT, 'a peer checkpoint is written once'); END;

-- The transfers that were ordered in the institution's own ledger, as JSON by their ids, and
-- how far it has been followed.
CREATE TABLE outbox (key TEXT PRIMARY KEY, record TEXT NOT NULL) STRICT, WITHOUT ROWID;

-- The newest proof of the gateway's chain head that the bank had received when it last extended its own chain.
CREATE TABLE gateway_proof (id INTEGER PRIMARY KEY CHECK (id = 1), proof BLOB NOT NULL) STRICT;
