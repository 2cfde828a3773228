-- See nodes/core/webhooks.py.
CREATE TABLE truncation (
    number bigint PRIMARY KEY,
    epoch bigint NOT NULL,
    recovered_at_us bigint NOT NULL,
    ends_at_us bigint NOT NULL
);
ALTER TABLE webhook_endpoint ADD COLUMN known_truncations bigint NOT NULL DEFAULT 0;
