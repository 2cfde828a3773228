-- The ledger of one bank, as an expert would write it for speed: every lock is short, every index is
-- needed, and what must hold is checked by the database.

-- An account's balance is the sum of one row for each lane, so that concurrent payments share no row.
-- Free space on each page for the next version of a row, so that an update touches no index.
CREATE TABLE account (
    lane integer,
    id integer,
    posted bigint NOT NULL CHECK (posted >= 0),
    PRIMARY KEY (lane, id)
) WITH (fillfactor = 50);

-- One row for each payment that this bank took part in: the journal, and by its key the proof that
-- no payment is posted twice.
CREATE TABLE entry (
    payment_id uuid PRIMARY KEY,
    customer integer NOT NULL,
    counterparty integer NOT NULL,
    amount bigint NOT NULL,
    currency text NOT NULL DEFAULT 'INR',
    memo text NOT NULL DEFAULT '',
    at timestamptz NOT NULL DEFAULT statement_timestamp()
);

-- A customer's history, newest first, without a scan: payment ids are ordered by time.
CREATE INDEX entry_by_customer ON entry (customer, payment_id);

-- The declined payments of batches, so that a repeat receives the same outcome.
CREATE TABLE declined (
    payment_id uuid PRIMARY KEY,
    customer integer NOT NULL,
    counterparty integer NOT NULL,
    amount bigint NOT NULL
);

-- Posts one side of a payment: amount below zero for the payer, above for the payee.
CREATE FUNCTION post(payment uuid, own_lane integer, customer_id integer, counterparty_id integer, moved bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO entry (payment_id, customer, counterparty, amount) VALUES (payment, customer_id, counterparty_id, moved);
    UPDATE account SET posted = posted + moved WHERE lane = own_lane AND id = customer_id AND posted + moved >= 0;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'insufficient_funds';
    END IF;
END $$;

-- Decides each payment of a batch at the payer's bank, in order, and debits those that are new and covered.
-- Returns only the others, as 'declined', as 'committed' earlier, or as a 'conflict' with an earlier payment.
-- The plans are cached while the tables are still empty, when a sequential scan would look cheapest.
CREATE FUNCTION debit_many(
    payments uuid[], own_lane integer, customers integer[], counterparties integer[], amounts bigint[]
) RETURNS TABLE (payment text, outcome text) LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    item record;
    payer integer;
    funds bigint;
    skipped bigint[] := '{}';
BEGIN
    FOR item IN
        SELECT sent.*, earlier.*
        FROM unnest(payments, customers, counterparties, amounts)
            WITH ORDINALITY AS sent (id, customer, counterparty, amount, place)
        LEFT JOIN LATERAL (
            SELECT 'committed', (customer, counterparty, -amount) = (sent.customer, sent.counterparty, sent.amount)
            FROM entry WHERE payment_id = sent.id
            UNION ALL
            SELECT 'declined', (customer, counterparty, amount) = (sent.customer, sent.counterparty, sent.amount)
            FROM declined WHERE payment_id = sent.id
            LIMIT 1
        ) AS earlier (recorded, is_same) ON true
        ORDER BY sent.customer, sent.place
    LOOP
        IF item.customer IS DISTINCT FROM payer THEN
            payer := item.customer;
            SELECT posted INTO funds FROM account WHERE lane = own_lane AND id = payer FOR UPDATE;
        END IF;
        IF item.recorded IS NOT NULL THEN
            outcome := CASE WHEN item.is_same THEN item.recorded ELSE 'conflict' END;
        ELSIF item.amount <= funds THEN
            funds := funds - item.amount;
            CONTINUE;
        ELSE
            INSERT INTO declined VALUES (item.id, payer, item.counterparty, item.amount);
            outcome := 'declined';
        END IF;
        payment := item.id;
        skipped := skipped || item.place;
        RETURN NEXT;
    END LOOP;
    WITH added AS (
        INSERT INTO entry (payment_id, customer, counterparty, amount)
        SELECT id, customer, counterparty, -amount
        FROM unnest(payments, customers, counterparties, amounts)
            WITH ORDINALITY AS sent (id, customer, counterparty, amount, place)
        WHERE place <> ALL (skipped)
        RETURNING customer, amount
    )
    UPDATE account SET posted = posted + total
    FROM (SELECT customer, sum(amount)::bigint AS total FROM added GROUP BY customer) AS sums
    WHERE lane = own_lane AND id = customer;
END $$;

-- Credits the payees, and updates each account once. The caller knows that the accounts exist.
CREATE FUNCTION credit_many(
    payments uuid[], own_lane integer, customers integer[], counterparties integer[], amounts bigint[]
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO entry (payment_id, customer, counterparty, amount)
    SELECT * FROM unnest(payments, customers, counterparties, amounts);
    UPDATE account SET posted = posted + total
    FROM (SELECT customer, sum(amount)::bigint AS total FROM unnest(customers, amounts) AS side (customer, amount)
          GROUP BY customer) AS sums
    WHERE lane = own_lane AND id = customer;
END $$;

-- The idempotent form, which a workflow's step needs. Two-phase commit is spared its additional index lookups.
CREATE FUNCTION credit_missing(
    payments uuid[], own_lane integer, customers integer[], counterparties integer[], amounts bigint[]
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    WITH added AS (
        INSERT INTO entry (payment_id, customer, counterparty, amount)
        SELECT * FROM unnest(payments, customers, counterparties, amounts)
        ON CONFLICT DO NOTHING
        RETURNING customer, amount
    )
    UPDATE account SET posted = posted + total
    FROM (SELECT customer, sum(amount)::bigint AS total FROM added GROUP BY customer) AS sums
    WHERE lane = own_lane AND id = customer;
END $$;
