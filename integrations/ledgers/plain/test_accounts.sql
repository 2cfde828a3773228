-- Creates the test accounts that conform.yaml refers to. The last account has money but is not linked to a user.
INSERT INTO accounts (user_name, balance, status)
VALUES ('alice', 0, 'active'), ('bob', 0, 'active'), ('carol', 0, 'closed'), (NULL, 500, 'active');
