-- The number of terms of a leader, incremented before it serves.
CREATE TABLE epoch (number bigint NOT NULL);
INSERT INTO epoch VALUES (0);

-- The outcome of each payment, in order. Outcome 2 is committed, and 3 is declined.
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
    outcome integer NOT NULL CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3),
    reason integer NOT NULL,
    created_at_us bigint NOT NULL,
    decided_at_us bigint NOT NULL,
    payer_voted_at_us bigint NOT NULL DEFAULT 0,
    payee_voted_at_us bigint NOT NULL DEFAULT 0,
    kind integer NOT NULL DEFAULT 1,
    reference_id bytea,
    reference_payer text,
    UNIQUE (payment_id, payer)
);
CREATE INDEX decision_by_payer ON decision (payer, sequence);
CREATE INDEX decision_by_payee ON decision (payee, sequence) WHERE outcome = 2;
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON decision EXECUTE FUNCTION refuse_change();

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
    expires_at double precision NOT NULL
);

CREATE TABLE password_override ("user" text PRIMARY KEY, password_hash text NOT NULL, replaced_hash text NOT NULL);
