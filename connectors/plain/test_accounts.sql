-- The accounts that conform.yaml names. The last account has money, and is not linked.
INSERT INTO accounts (user_name, balance, status)
VALUES ('alice', 0, 'active'), ('bob', 0, 'active'), ('carol', 0, 'closed'), (NULL, 500, 'active');
