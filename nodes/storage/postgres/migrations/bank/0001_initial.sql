-- The sums of each account, derived from the journal and the holds. Only the bank's own accounts may be overdrawn.
-- The free space lets an update stay on its page, and leave the index alone.
CREATE TABLE account (
    name text COLLATE "C" PRIMARY KEY,
    currency text NOT NULL,
    posted bigint NOT NULL,
    held bigint NOT NULL CHECK (held >= 0),
    CONSTRAINT no_overdraft CHECK (posted >= held OR name LIKE '@%')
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
-- declined. An opening balance has an empty payment id.
CREATE TABLE journal (
    sequence bigint PRIMARY KEY,
    payment_id bytea NOT NULL CHECK (length(payment_id) = 16 OR payment_id = '' AND epoch = 0),
    payer text COLLATE "C" NOT NULL,
    epoch bigint NOT NULL,
    outcome integer NOT NULL CHECK (outcome = 2 AND amount_minor > 0 OR outcome = 3 AND amount_minor >= 0),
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
    UNIQUE (payment_id, payer, epoch)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON journal EXECUTE FUNCTION refuse_change();
