-- The number of starts of the gateway, incremented before it serves.
CREATE TABLE epoch (
    number INTEGER NOT NULL
) STRICT;
INSERT INTO epoch VALUES (0);

-- The outcome of each payment, in order. Outcome 2 is committed, and 3 is declined. The terms are JSON.
-- The kinds that may commit the amount 0 are MAY_BE_ZERO in nodes/core/kinds.py.
CREATE TABLE decision (
    sequence INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    payer_bank TEXT NOT NULL,
    payee TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor > 0 OR outcome = 3
        OR amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16, 17, 18, 19, 20)),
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
    reference_payer TEXT,
    initiator TEXT NOT NULL DEFAULT '',
    expires_at_us INTEGER NOT NULL DEFAULT 0,
    released_minor INTEGER NOT NULL DEFAULT 0,
    is_remainder INTEGER NOT NULL DEFAULT 0,
    duration_s INTEGER NOT NULL DEFAULT 0,
    actor TEXT NOT NULL DEFAULT '',
    ordered_by TEXT AS (CASE initiator WHEN '' THEN payer ELSE initiator END),
    end_to_end_id TEXT NOT NULL DEFAULT '',
    creditor_reference TEXT NOT NULL DEFAULT '',
    mandate_id BLOB,
    mandate_payer TEXT,
    mandate_terms TEXT,
    request_terms TEXT,
    metadata TEXT NOT NULL DEFAULT '',
    key_text TEXT NOT NULL DEFAULT '',
    api_key_id TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, ordered_by);
CREATE TRIGGER decision_is_written_once_1 BEFORE UPDATE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE TRIGGER decision_is_written_once_2 BEFORE DELETE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE INDEX decision_by_reference ON decision (reference_id, reference_payer)
WHERE reference_id IS NOT NULL AND outcome = 2;
CREATE INDEX decision_by_opened ON decision (payee) WHERE kind = 13;
-- The approvals that granted a mandate. A request (kind 17) only asks for one.
CREATE INDEX mandate_by_payer ON decision (payer) WHERE mandate_terms IS NOT NULL AND outcome = 2 AND kind <> 17;
CREATE INDEX mandate_by_payee ON decision (payee) WHERE mandate_terms IS NOT NULL AND outcome = 2 AND kind <> 17;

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
    expires_at REAL NOT NULL,
    is_for_approval INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

CREATE TABLE "password" (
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

-- The committed authorizations that no committed decision has ended, each with the sequence of its decision.
CREATE TABLE open_authorization (
    payment_id BLOB NOT NULL,
    payer TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    expires_at_us INTEGER NOT NULL,
    payer_bank TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    PRIMARY KEY (payment_id, payer)
) STRICT, WITHOUT ROWID;
CREATE INDEX open_authorization_by_deadline ON open_authorization (expires_at_us, sequence, payer_bank, payee_bank);
CREATE INDEX open_request_by_merchant ON open_authorization (payer, sequence) WHERE payer_bank = '';

-- Each settlement window as JSON, when it closes and again when it is settled, with the number of its chain entry.
CREATE TABLE settlement_window (
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL,
    record TEXT NOT NULL,
    PRIMARY KEY (entry, number)
) STRICT;
CREATE TRIGGER settlement_window_is_written_once_1 BEFORE UPDATE ON settlement_window
BEGIN SELECT RAISE(ABORT, 'a settlement window is written once'); END;
CREATE TRIGGER settlement_window_is_written_once_2 BEFORE DELETE ON settlement_window
BEGIN SELECT RAISE(ABORT, 'a settlement window is written once'); END;

-- The running totals as JSON, with its CRC-32. They derive from the decisions, so losing them costs only time.
CREATE TABLE totals (sums TEXT NOT NULL, checksum INTEGER NOT NULL) STRICT;
INSERT INTO totals VALUES ('', 0);

-- The hash of each payment file, under the name that its user gave it. The indexes find a file that is submitted
-- again under another name.
CREATE TABLE registered_file (
    user TEXT NOT NULL,
    name TEXT NOT NULL,
    sha256 BLOB NOT NULL CHECK (length(sha256) = 32),
    payments_sha256 BLOB NOT NULL DEFAULT x'',
    dates_sha256 BLOB NOT NULL DEFAULT x'',
    registered_at_us INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (user, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX registered_file_payments ON registered_file (user, payments_sha256, registered_at_us);
CREATE INDEX registered_file_bytes ON registered_file (user, sha256, registered_at_us);

-- Unused, but every database of release 2.0 has this table.
CREATE TABLE credential_version (
    user TEXT PRIMARY KEY,
    digest TEXT NOT NULL,
    version INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Each change of the registry as JSON, with the number of its chain entry.
CREATE TABLE registry_change (
    entry INTEGER PRIMARY KEY,
    has_banks INTEGER NOT NULL,
    record TEXT NOT NULL
) STRICT;
CREATE INDEX registry_change_of_banks ON registry_change (entry) WHERE has_banks;
CREATE TRIGGER registry_change_is_written_once_1 BEFORE UPDATE ON registry_change
BEGIN SELECT RAISE(ABORT, 'a change of the registry is written once'); END;
CREATE TRIGGER registry_change_is_written_once_2 BEFORE DELETE ON registry_change
BEGIN SELECT RAISE(ABORT, 'a change of the registry is written once'); END;

-- Each user as JSON, as of each change. The record with the highest entry is in force.
CREATE TABLE user_record (
    name TEXT NOT NULL,
    entry INTEGER NOT NULL,
    record TEXT NOT NULL,
    PRIMARY KEY (name, entry)
) STRICT;
CREATE TRIGGER user_record_is_written_once_1 BEFORE UPDATE ON user_record
BEGIN SELECT RAISE(ABORT, 'a record of a user is written once'); END;
CREATE TRIGGER user_record_is_written_once_2 BEFORE DELETE ON user_record
BEGIN SELECT RAISE(ABORT, 'a record of a user is written once'); END;
-- A commit log that catches up reads the users' records in the order of the hash chain.
CREATE INDEX user_record_by_entry ON user_record (entry);
-- A new display name is compared with the names of all merchants.
CREATE INDEX user_record_of_merchants ON user_record (name) WHERE record LIKE '%"merchant":{%';

-- The users' accounts, to find one by its IBAN, and those that their banks have yet to open.
CREATE TABLE user_account (
    user TEXT NOT NULL,
    bank TEXT NOT NULL,
    iban TEXT NOT NULL,
    is_pending INTEGER NOT NULL,
    PRIMARY KEY (user, bank)
) STRICT, WITHOUT ROWID;
CREATE INDEX user_account_by_iban ON user_account (iban) WHERE iban <> '';
CREATE INDEX user_account_pending ON user_account (bank, user) WHERE is_pending;

-- What `cluster apply` has completed.
CREATE TABLE registry_note (name TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT, WITHOUT ROWID;

-- The users who log in at an OpenID provider, to find one by its subject, and to list a bank's customers.
CREATE TABLE user_identity (user TEXT PRIMARY KEY, provider TEXT NOT NULL, subject TEXT NOT NULL) STRICT, WITHOUT ROWID;
CREATE INDEX user_identity_by_provider ON user_identity (provider, user);
CREATE INDEX user_identity_by_subject ON user_identity (subject, provider);

-- The newest changes that no hash chain covers, from which a commit log catches up. The rows form a ring buffer.
CREATE TABLE recent_commit (
    slot INTEGER PRIMARY KEY,
    timeline INTEGER NOT NULL,
    serial INTEGER NOT NULL,
    changes BLOB NOT NULL
) STRICT;
CREATE INDEX recent_commit_by_serial ON recent_commit (timeline, serial);

-- The credits and the debits of each account on each UTC day. The gateway fills it from the decisions when it starts.
CREATE TABLE turnover (
    day INTEGER NOT NULL,
    user TEXT NOT NULL,
    bank TEXT NOT NULL,
    is_credit INTEGER NOT NULL,
    count INTEGER NOT NULL,
    billions INTEGER NOT NULL,
    rest INTEGER NOT NULL,
    first_sequence INTEGER NOT NULL,
    last_sequence INTEGER NOT NULL,
    PRIMARY KEY (day, user, bank, is_credit)
) STRICT, WITHOUT ROWID;

-- The sequence of the last decision that the table turnover includes.
CREATE TABLE turnover_progress (sequence INTEGER NOT NULL) STRICT;
INSERT INTO turnover_progress VALUES (0);

-- The search index (nodes/storage/search). The gateway fills these tables from the decisions when it starts.
CREATE TABLE search_index (id INTEGER PRIMARY KEY, bucket BLOB NOT NULL) STRICT;

CREATE TABLE search_secret (secret BLOB NOT NULL) STRICT;
INSERT INTO search_secret VALUES (randomblob(16));

-- The payment requests of each merchant that have ended.
CREATE TABLE ended_request (
    merchant TEXT NOT NULL,
    ended_by INTEGER NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (merchant, ended_by, sequence)
) STRICT, WITHOUT ROWID;

-- No hash chain covers the display names, so that they can be erased. An erased name has an empty text.
CREATE TABLE display_name (
    user TEXT PRIMARY KEY,
    text TEXT NOT NULL,
    set_at_us INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
