-- The number of terms of a leader, incremented before it serves.
CREATE TABLE epoch (number bigint NOT NULL);
INSERT INTO epoch VALUES (0);

-- The outcome of each payment, in order. Outcome 2 is committed, and 3 is declined. The terms are JSON.
-- The kinds that may commit the amount 0 are MAY_BE_ZERO in nodes/core/kinds.py.
CREATE TABLE decision (
    sequence bigint PRIMARY KEY,
    epoch bigint NOT NULL,
    payment_id bytea NOT NULL CHECK (length(payment_id) = 16),
    payer text COLLATE "C" NOT NULL,
    payer_bank text NOT NULL,
    payee text COLLATE "C" NOT NULL,
    payee_bank text NOT NULL,
    amount_minor bigint NOT NULL,
    currency text NOT NULL,
    memo text NOT NULL,
    outcome integer NOT NULL,
    reason integer NOT NULL,
    created_at_us bigint NOT NULL,
    decided_at_us bigint NOT NULL,
    payer_voted_at_us bigint NOT NULL DEFAULT 0,
    payee_voted_at_us bigint NOT NULL DEFAULT 0,
    kind integer NOT NULL DEFAULT 1,
    reference_id bytea,
    reference_payer text,
    initiator text COLLATE "C" NOT NULL DEFAULT '',
    expires_at_us bigint NOT NULL DEFAULT 0,
    released_minor bigint NOT NULL DEFAULT 0,
    is_remainder boolean NOT NULL DEFAULT false,
    duration_s bigint NOT NULL DEFAULT 0,
    actor text NOT NULL DEFAULT '',
    end_to_end_id text NOT NULL DEFAULT '',
    creditor_reference text NOT NULL DEFAULT '',
    mandate_id bytea,
    mandate_payer text,
    mandate_terms text,
    request_terms text,
    metadata text NOT NULL DEFAULT '',
    key_text text NOT NULL DEFAULT '',
    api_key_id text NOT NULL DEFAULT '',
    CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16, 17, 18, 19, 20))
);
CREATE INDEX decision_by_payer ON decision (payer, sequence);
CREATE INDEX decision_by_payee ON decision (payee, sequence) WHERE outcome = 2;
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON decision EXECUTE FUNCTION refuse_change();
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, coalesce(nullif(initiator, ''), payer));
CREATE INDEX decision_by_initiator ON decision (initiator, sequence) WHERE initiator <> '';
-- The predicate avoids outcome = 2. A query that said so could be planned as a walk of decision_by_payee.
CREATE INDEX decision_by_reference ON decision (reference_id, reference_payer, sequence)
WHERE reference_id IS NOT NULL AND outcome <> 3;
CREATE INDEX decision_by_opened ON decision (payee) WHERE kind = 13;
-- The approvals that granted a mandate. A request (kind 17) only asks for one.
CREATE INDEX mandate_by_payer ON decision (payer, sequence)
WHERE mandate_terms IS NOT NULL AND outcome <> 3 AND kind <> 17;
CREATE INDEX mandate_by_payee ON decision (payee, sequence)
WHERE mandate_terms IS NOT NULL AND outcome <> 3 AND kind <> 17;

-- The number of decisions by outcome, which avoids counting rows.
CREATE TABLE counters (committed bigint NOT NULL, declined bigint NOT NULL) WITH (vacuum_truncate = false);
INSERT INTO counters VALUES (0, 0);

-- The address of each registered bank.
CREATE TABLE bank (name text COLLATE "C" PRIMARY KEY, address text NOT NULL);

-- Conflicts between the records of the gateway and a bank, each stored once.
CREATE TABLE contradiction (
    sequence bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    payment_id bytea NOT NULL,
    payer text NOT NULL,
    epoch bigint NOT NULL,
    received text NOT NULL,
    recorded text NOT NULL,
    UNIQUE (payment_id, payer, epoch, received)
);

-- Heuristic decisions, each with the number of its chain entry.
CREATE TABLE resolution (
    entry bigint NOT NULL,
    payment_id bytea NOT NULL CHECK (length(payment_id) = 16),
    payer text COLLATE "C" NOT NULL,
    epoch bigint NOT NULL,
    is_commit boolean NOT NULL,
    actor text NOT NULL CHECK (actor <> ''),
    reason text NOT NULL CHECK (reason <> ''),
    at_us bigint NOT NULL,
    PRIMARY KEY (payment_id, payer, epoch)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON resolution EXECUTE FUNCTION refuse_change();

-- Recoveries of this database or of a bank's ledger, each with the number of its chain entry.
CREATE TABLE recovery (
    entry bigint PRIMARY KEY,
    follows bigint NOT NULL,
    actor text NOT NULL CHECK (actor <> ''),
    reason text NOT NULL CHECK (reason <> ''),
    at_us bigint NOT NULL,
    heads text NOT NULL,
    node text NOT NULL
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON recovery EXECUTE FUNCTION refuse_change();

CREATE TABLE session (
    token_id text PRIMARY KEY,
    "user" text NOT NULL,
    credential_digest text NOT NULL,
    certificate text NOT NULL,
    thumbprint text NOT NULL,
    created_at double precision NOT NULL,
    expires_at double precision NOT NULL,
    is_for_approval boolean NOT NULL DEFAULT false
);

CREATE TABLE password (
    "user" text CONSTRAINT password_override_pkey PRIMARY KEY,
    password_hash text NOT NULL,
    replaced_hash text NOT NULL
);

-- The committed authorizations that no committed decision has ended, each with the sequence of its decision.
CREATE TABLE open_authorization (
    payment_id bytea NOT NULL,
    payer text COLLATE "C" NOT NULL,
    sequence bigint NOT NULL,
    expires_at_us bigint NOT NULL,
    payer_bank text NOT NULL,
    payee_bank text NOT NULL,
    PRIMARY KEY (payment_id, payer)
) WITH (vacuum_truncate = false);
CREATE INDEX open_authorization_by_deadline ON open_authorization (expires_at_us, sequence);
CREATE INDEX open_request_by_merchant ON open_authorization (payer, sequence) WHERE payer_bank = '';

-- Each settlement window as JSON, when it closes and again when it is settled, with the number of its chain entry.
CREATE TABLE settlement_window (
    entry bigint NOT NULL,
    number bigint NOT NULL,
    record text NOT NULL,
    PRIMARY KEY (entry, number)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON settlement_window
EXECUTE FUNCTION refuse_change();

-- The running totals as JSON, with its CRC-32. They derive from the decisions, so losing them costs only time.
CREATE TABLE totals (sums text NOT NULL, checksum bigint NOT NULL)
WITH (vacuum_truncate = false, toast.vacuum_truncate = false);
INSERT INTO totals VALUES ('', 0);

-- The hash of each payment file, under the name that its user gave it. The indexes find a file that is submitted
-- again under another name.
CREATE TABLE registered_file (
    "user" text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    sha256 bytea NOT NULL CHECK (length(sha256) = 32),
    payments_sha256 bytea NOT NULL DEFAULT '',
    dates_sha256 bytea NOT NULL DEFAULT '',
    registered_at_us bigint NOT NULL DEFAULT 0,
    PRIMARY KEY ("user", name)
);
CREATE INDEX registered_file_payments ON registered_file ("user", payments_sha256, registered_at_us);
CREATE INDEX registered_file_bytes ON registered_file ("user", sha256, registered_at_us);

-- Unused, but every database of release 2.0 has this table.
CREATE TABLE credential_version ("user" text PRIMARY KEY, digest text NOT NULL, version bigint NOT NULL);

-- Each change of the registry as JSON, with the number of its chain entry.
CREATE TABLE registry_change (entry bigint PRIMARY KEY, has_banks boolean NOT NULL, record text NOT NULL);
CREATE INDEX registry_change_of_banks ON registry_change (entry) WHERE has_banks;
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON registry_change EXECUTE FUNCTION refuse_change();

-- Each user as JSON, as of each change. The record with the highest entry is in force.
CREATE TABLE user_record (
    name text COLLATE "C" NOT NULL,
    entry bigint NOT NULL,
    record text NOT NULL,
    PRIMARY KEY (name, entry)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON user_record EXECUTE FUNCTION refuse_change();
-- A commit log that catches up reads the users' records in the order of the hash chain.
CREATE INDEX user_record_by_entry ON user_record (entry);
-- A new display name is compared with the names of all merchants.
CREATE INDEX user_record_of_merchants ON user_record (name) WHERE record LIKE '%"merchant":{%';

-- The users' accounts, to find one by its IBAN, and those that their banks have yet to open.
CREATE TABLE user_account (
    "user" text COLLATE "C" NOT NULL,
    bank text COLLATE "C" NOT NULL,
    iban text NOT NULL,
    is_pending boolean NOT NULL,
    PRIMARY KEY ("user", bank)
);
CREATE INDEX user_account_by_iban ON user_account (iban) WHERE iban <> '';
CREATE INDEX user_account_pending ON user_account (bank, "user") WHERE is_pending;

-- What `cluster apply` has completed.
CREATE TABLE registry_note (name text PRIMARY KEY, value text NOT NULL);

-- The users who log in at an OpenID provider, to find one by its subject, and to list a bank's customers.
CREATE TABLE user_identity (
    "user" text COLLATE "C" PRIMARY KEY,
    provider text COLLATE "C" NOT NULL,
    subject text COLLATE "C" NOT NULL
);
CREATE INDEX user_identity_by_provider ON user_identity (provider, "user");
CREATE INDEX user_identity_by_subject ON user_identity (subject, provider);

-- The newest changes that no hash chain covers, from which a commit log catches up. The rows form a ring buffer.
CREATE TABLE recent_commit (
    slot bigint PRIMARY KEY,
    timeline bigint NOT NULL,
    serial bigint NOT NULL,
    changes bytea NOT NULL
) WITH (vacuum_truncate = false);
CREATE INDEX recent_commit_by_serial ON recent_commit (timeline, serial);

-- The credits and the debits of each account on each UTC day. The gateway fills it from the decisions when it starts.
CREATE TABLE turnover (
    day bigint NOT NULL,
    "user" text COLLATE "C" NOT NULL,
    bank text NOT NULL,
    is_credit bigint NOT NULL,
    count bigint NOT NULL,
    billions bigint NOT NULL,
    rest bigint NOT NULL,
    first_sequence bigint NOT NULL,
    last_sequence bigint NOT NULL,
    PRIMARY KEY (day, "user", bank, is_credit)
) WITH (vacuum_truncate = false);

-- The sequence of the last decision that the table turnover includes.
CREATE TABLE turnover_progress (sequence bigint NOT NULL) WITH (vacuum_truncate = false);
INSERT INTO turnover_progress VALUES (0);

-- The search index (nodes/storage/search). The gateway fills these tables from the decisions when it starts.
-- A bucket consists of hashes, so compressing it would only cost time.
CREATE TABLE search_index (id bigint PRIMARY KEY, bucket bytea NOT NULL) WITH (toast_tuple_target = 8160);
ALTER TABLE search_index ALTER COLUMN bucket SET STORAGE EXTERNAL;

CREATE TABLE search_secret (secret bytea NOT NULL);
INSERT INTO search_secret VALUES (uuid_send(gen_random_uuid()));

-- The payment requests of each merchant that have ended.
CREATE TABLE ended_request (
    merchant text COLLATE "C" NOT NULL,
    ended_by integer NOT NULL,
    sequence bigint NOT NULL,
    PRIMARY KEY (merchant, ended_by, sequence)
);

-- No hash chain covers the display names, so that they can be erased. An erased name has an empty text.
CREATE TABLE display_name ("user" text COLLATE "C" PRIMARY KEY, text text NOT NULL, set_at_us bigint NOT NULL);
-- ANALYZE would otherwise copy a sample of the names into pg_statistic.
ALTER TABLE display_name ALTER COLUMN text SET STATISTICS 0;
