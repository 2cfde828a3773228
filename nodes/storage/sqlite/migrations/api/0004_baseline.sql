-- The store of the HTTP API. PostgreSQL runs these files too, so they use only what both databases accept.
-- The columns are the fields of the records in nodes/storage/webhooks.py, in the same order.

CREATE TABLE endpoint (
    id text PRIMARY KEY, "user" text NOT NULL, url text NOT NULL, secret text NOT NULL, cursor text NOT NULL,
    created_at double precision NOT NULL, description text NOT NULL, event_types text NOT NULL,
    previous_secret text NOT NULL, previous_secret_expires_at double precision NOT NULL,
    disabled_reason text NOT NULL,
    "grant" bytea
);
CREATE INDEX endpoint_by_user ON endpoint ("user");

CREATE TABLE delivery (
    endpoint_id text NOT NULL REFERENCES endpoint ON DELETE CASCADE, event_id text NOT NULL,
    event_type text NOT NULL, payment_id text NOT NULL, payload bytea NOT NULL,
    next_attempt_at double precision, attempts integer NOT NULL, first_attempt_at double precision,
    PRIMARY KEY (endpoint_id, event_id)
);
CREATE INDEX delivery_pending ON delivery (endpoint_id, next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX delivery_finished ON delivery (first_attempt_at) WHERE next_attempt_at IS NULL;

CREATE TABLE attempt (
    endpoint_id text NOT NULL REFERENCES endpoint ON DELETE CASCADE, event_id text NOT NULL,
    event_type text NOT NULL, payment_id text NOT NULL, attempted_at double precision NOT NULL,
    status_code integer, error text NOT NULL, duration_ms integer NOT NULL, next_attempt_at double precision,
    id text PRIMARY KEY,
    transaction_id text NOT NULL DEFAULT ''
);
CREATE INDEX attempt_by_endpoint ON attempt (endpoint_id, id);
CREATE INDEX attempt_by_payment ON attempt (payment_id, endpoint_id, id);
CREATE INDEX attempt_by_time ON attempt (attempted_at);

-- Tells the sender, which may be another replica, that an endpoint has changed or has a new delivery.
-- There is no foreign key, because a deletion is a change too.
CREATE TABLE notice (id text PRIMARY KEY, endpoint_id text NOT NULL);

-- Each registration updates this one row first, so that two replicas cannot both give away a user's last place.
CREATE TABLE registration (total bigint NOT NULL);
INSERT INTO registration VALUES (0);
