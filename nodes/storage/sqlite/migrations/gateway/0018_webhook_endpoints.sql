-- See nodes/core/webhooks.py. A deleted endpoint has an empty URL.
CREATE TABLE webhook_endpoint (
    id TEXT PRIMARY KEY,
    "user" TEXT NOT NULL,
    url TEXT NOT NULL,
    secret TEXT NOT NULL,
    cursor TEXT NOT NULL,
    created_at REAL NOT NULL,
    description TEXT NOT NULL,
    event_types TEXT NOT NULL,
    previous_secret TEXT NOT NULL,
    previous_secret_expires_at REAL NOT NULL,
    disabled_reason TEXT NOT NULL,
    "grant" BLOB NOT NULL,
    cursor_at_us INTEGER NOT NULL,
    replay_id TEXT NOT NULL,
    provisional INTEGER NOT NULL
) STRICT;
CREATE INDEX webhook_endpoint_by_user ON webhook_endpoint ("user", id) WHERE url <> '';
