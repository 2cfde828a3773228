-- Creates the test accounts that conform.yaml refers to, and the routines that its commands call to open an account
-- and to withdraw cash without going through the connector.
CREATE FUNCTION open_account(account_name text) RETURNS bigint LANGUAGE sql AS $$
    INSERT INTO hordak_account (uuid, name, type, is_bank_account, currencies, lft, rght, tree_id, level)
    SELECT gen_random_uuid(), account_name, 'LI', false, '["INR"]', 1, 2, max(tree_id) + 1, 0 FROM hordak_account
    RETURNING id
$$;

INSERT INTO connector_link VALUES
    ('alice', open_account('alice'), 'active'),
    ('bob', open_account('bob'), 'active'),
    ('carol', open_account('carol'), 'closed');
SELECT open_account('treasury'), open_account('till');

CREATE PROCEDURE withdraw(customer text, amount numeric) LANGUAGE plpgsql AS $$
DECLARE payer bigint; entry bigint;
BEGIN
    SELECT id INTO payer FROM hordak_account WHERE name = customer FOR NO KEY UPDATE;
    ASSERT amount <= (SELECT sum(coalesce(credit, -debit)) FROM hordak_leg WHERE account_id = payer);
    INSERT INTO hordak_transaction (uuid, timestamp, date, description)
    VALUES (gen_random_uuid(), now(), now(), 'cash') RETURNING id INTO entry;
    INSERT INTO hordak_leg (uuid, transaction_id, account_id, debit, credit, currency, description) VALUES
        (gen_random_uuid(), entry, payer, amount, NULL, 'INR', ''),
        (gen_random_uuid(), entry, (SELECT id FROM hordak_account WHERE name = 'till'), NULL, amount, 'INR', '');
END $$;
