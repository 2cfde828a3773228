-- The number of starts of the gateway, incremented before it serves.
CREATE TABLE epoch (
    number INTEGER NOT NULL
) STRICT;
INSERT INTO epoch VALUES (0);

-- The outcome of each payment, in order. Outcome 2 is committed, and 3 is declined.
CREATE TABLE decision (
    sequence INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    payer_bank TEXT NOT NULL,
    payee TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor > 0 OR outcome = 3),
    currency TEXT NOT NULL,
    memo TEXT NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome IN (2, 3)),
    reason INTEGER NOT NULL,
    created_at_us INTEGER NOT NULL,
    decided_at_us INTEGER NOT NULL,
    payer_voted_at_us INTEGER NOT NULL DEFAULT 0,
    payee_voted_at_us INTEGER NOT NULL DEFAULT 0,
    kind INTEGER NOT NULL DEFAULT 1,
    reference_id BLOB,
    reference_payer TEXT
) STRICT;
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, payer);
CREATE TRIGGER decision_is_written_once_1 BEFORE UPDATE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE TRIGGER decision_is_written_once_2 BEFORE DELETE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;

-- The number of decisions by outcome, which avoids counting rows.
CREATE TABLE counters (
    committed INTEGER NOT NULL,
    declined INTEGER NOT NULL
) STRICT;
INSERT INTO counters VALUES (0, 0);

-- Each user's payment history, as JSON arrays of the decisions' sequences in ascending order.
CREATE TABLE history (
    user TEXT NOT NULL,
    first_sequence INTEGER NOT NULL,
    sequences TEXT NOT NULL,
    PRIMARY KEY (user, first_sequence)
) STRICT, WITHOUT ROWID;

-- The sequence up to which the table history is complete.
CREATE TABLE history_progress (
    sequence INTEGER NOT NULL
) STRICT;
INSERT INTO history_progress VALUES (0);

-- The address of each registered bank.
CREATE TABLE bank (
    name TEXT PRIMARY KEY,
    address TEXT NOT NULL
) STRICT, WITHOUT ROWID;

-- Conflicts between the records of the gateway and a bank, each stored once.
CREATE TABLE contradiction (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL,
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    received TEXT NOT NULL,
    recorded TEXT NOT NULL,
    UNIQUE (payment_id, payer, epoch, received)
) STRICT;

-- Heuristic decisions, each with the number of its chain entry.
CREATE TABLE resolution (
    entry INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    is_commit INTEGER NOT NULL CHECK (is_commit IN (0, 1)),
    actor TEXT NOT NULL CHECK (actor <> ''),
    reason TEXT NOT NULL CHECK (reason <> ''),
    at_us INTEGER NOT NULL,
    PRIMARY KEY (payment_id, payer, epoch)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER resolution_is_written_once_1 BEFORE UPDATE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;
CREATE TRIGGER resolution_is_written_once_2 BEFORE DELETE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;

-- Recoveries of this database or of a bank's ledger, each with the number of its chain entry.
CREATE TABLE recovery (
    entry INTEGER PRIMARY KEY,
    follows INTEGER NOT NULL,
    actor TEXT NOT NULL CHECK (actor <> ''),
    reason TEXT NOT NULL CHECK (reason <> ''),
    at_us INTEGER NOT NULL,
    heads TEXT NOT NULL,
    node TEXT NOT NULL
) STRICT;
CREATE TRIGGER recovery_is_written_once_1 BEFORE UPDATE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;
CREATE TRIGGER recovery_is_written_once_2 BEFORE DELETE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;

CREATE TABLE session (
    token_id TEXT PRIMARY KEY,
    user TEXT NOT NULL,
    credential_digest TEXT NOT NULL,
    certificate TEXT NOT NULL,
    thumbprint TEXT NOT NULL,
    created_at REAL NOT NULL,
    expires_at REAL NOT NULL
) STRICT, WITHOUT ROWID;

CREATE TABLE password_override (
    user TEXT PRIMARY KEY,
    password_hash TEXT NOT NULL,
    replaced_hash TEXT NOT NULL
) STRICT, WITHOUT ROWID;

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
