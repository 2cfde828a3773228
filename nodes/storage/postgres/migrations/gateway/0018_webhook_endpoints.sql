-- See nodes/core/webhooks.py. A deleted endpoint has an empty URL.
CREATE TABLE webhook_endpoint (
    id text COLLATE "C" PRIMARY KEY,
    "user" text NOT NULL,
    url text NOT NULL,
    secret text NOT NULL,
    cursor text NOT NULL,
    created_at double precision NOT NULL,
    description text NOT NULL,
    event_types text NOT NULL,
    previous_secret text NOT NULL,
    previous_secret_expires_at double precision NOT NULL,
    disabled_reason text NOT NULL,
    "grant" bytea NOT NULL,
    cursor_at_us bigint NOT NULL,
    replay_id text NOT NULL,
    provisional bigint NOT NULL
);
CREATE INDEX webhook_endpoint_by_user ON webhook_endpoint ("user", id) WHERE url <> '';
