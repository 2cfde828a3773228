-- An external account has the net flow of one whose balance is in the institution's own ledger, which may be negative.
ALTER TABLE account
    ADD COLUMN is_external boolean NOT NULL DEFAULT false,
    DROP CONSTRAINT no_overdraft,
    ADD CONSTRAINT no_overdraft CHECK (posted >= held + reserved OR name LIKE '@%' OR is_external);

-- The transfers that were ordered in that ledger, as JSON by their ids, and how far it has been followed.
CREATE TABLE outbox (key text PRIMARY KEY, record text NOT NULL) WITH (vacuum_truncate = false);
