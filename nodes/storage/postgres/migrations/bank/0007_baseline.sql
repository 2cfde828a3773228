-- The sums of each account, derived from the journal and the holds. Reserved is the sum of a customer's open
-- authorizations. Status 1 is active, 2 is frozen, and 3 is closed. Only the bank's own accounts may be overdrawn,
-- and external ones, which have the net flow of an account whose balance is in the institution's own ledger.
-- The free space lets an update stay on its page, and leave the index alone.
CREATE TABLE account (
    name text COLLATE "C" PRIMARY KEY,
    currency text NOT NULL,
    posted bigint NOT NULL,
    held bigint NOT NULL CHECK (held >= 0),
    reserved bigint NOT NULL DEFAULT 0 CHECK (reserved >= 0),
    status integer NOT NULL DEFAULT 1 CHECK (status IN (1, 2, 3)),
    is_external boolean NOT NULL DEFAULT false,
    CONSTRAINT no_overdraft CHECK (posted >= held + reserved OR name LIKE '@%' OR is_external)
) WITH (fillfactor = 50, vacuum_truncate = false);

-- The money reserved for in-doubt transactions, as JSON arrays of holds. The hash chain does not cover holds, so
-- each row has the CRC-32 of its array. A row that fits into a page is not worth compressing.
CREATE TABLE hold_batch (
    number bigint PRIMARY KEY,
    holds text NOT NULL,
    checksum bigint NOT NULL
) WITH (toast_tuple_target = 8160, vacuum_truncate = false);

-- The same with a row for each hold, for people.
CREATE VIEW hold AS
SELECT decode(payment_id, 'base64') AS payment_id, payer, epoch, debit_account, credit_account, amount_minor,
    currency, at_us
FROM hold_batch, json_to_recordset(holds::json) AS hold (payment_id text, payer text, epoch bigint,
    debit_account text, credit_account text, amount_minor bigint, currency text, at_us bigint);

-- The outcome of each transaction, in order, and the source of all balances. Outcome 2 is committed, and 3 is
-- declined. An opening balance without a decision has an empty payment id. The mandate's terms are JSON.
-- The kinds that may commit the amount 0 are MAY_BE_ZERO in nodes/core/kinds.py.
CREATE TABLE journal (
    sequence bigint PRIMARY KEY,
    payment_id bytea NOT NULL CHECK (length(payment_id) = 16 OR payment_id = '' AND epoch = 0),
    payer text COLLATE "C" NOT NULL,
    epoch bigint NOT NULL,
    outcome integer NOT NULL,
    reason integer NOT NULL,
    debit_account text NOT NULL,
    credit_account text NOT NULL,
    amount_minor bigint NOT NULL,
    currency text NOT NULL,
    at_us bigint NOT NULL,
    held_at_us bigint NOT NULL DEFAULT 0,
    kind integer NOT NULL DEFAULT 1,
    reference_id bytea,
    reference_payer text,
    expires_at_us bigint NOT NULL DEFAULT 0,
    released_minor bigint NOT NULL DEFAULT 0,
    mandate_id bytea,
    mandate_payer text,
    mandate_terms text,
    UNIQUE (payment_id, payer, epoch),
    CONSTRAINT valid_outcome CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0
        OR outcome = 2 AND amount_minor = 0 AND kind IN (10, 11, 12, 13, 14, 16))
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON journal EXECUTE FUNCTION refuse_change();
CREATE INDEX journal_by_reference ON journal (reference_id) WHERE reference_id IS NOT NULL AND outcome <> 3;
COMMENT ON COLUMN journal.mandate_terms IS 'The terms of the mandate that the entry grants, as JSON.';

-- The transfers that were ordered in the institution's own ledger, as JSON by their ids, and
-- how far it has been followed.
CREATE TABLE outbox (key text PRIMARY KEY, record text NOT NULL) WITH (vacuum_truncate = false);

-- The newest proof of the gateway's chain head that the bank had received when it last extended its own chain.
CREATE TABLE gateway_proof (id integer PRIMARY KEY CHECK (id = 1), proof bytea NOT NULL) WITH (vacuum_truncate = false);
