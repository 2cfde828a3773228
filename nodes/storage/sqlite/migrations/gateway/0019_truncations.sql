-- See nodes/core/webhooks.py.
CREATE TABLE truncation (
    number INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    recovered_at_us INTEGER NOT NULL,
    ends_at_us INTEGER NOT NULL
) STRICT;
ALTER TABLE webhook_endpoint ADD COLUMN known_truncations INTEGER NOT NULL DEFAULT 0;
