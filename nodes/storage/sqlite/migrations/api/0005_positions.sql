-- The gateway now stores the endpoints. Those of release 2.0 wait here until it has imported them, and
-- a row of registration stays above 0 until then. PostgreSQL would refuse to update a new table that is published.
CREATE TABLE old_endpoint (
    id text PRIMARY KEY, "user" text NOT NULL, url text NOT NULL, secret text NOT NULL, cursor text NOT NULL,
    created_at double precision NOT NULL, description text NOT NULL, event_types text NOT NULL,
    previous_secret text NOT NULL, previous_secret_expires_at double precision NOT NULL,
    disabled_reason text NOT NULL, "grant" bytea
);
INSERT INTO old_endpoint SELECT * FROM endpoint;
INSERT INTO registration SELECT count(*) FROM endpoint;

-- What remains of an endpoint is the position up to which its events have been enqueued.
DROP INDEX endpoint_by_user;
ALTER TABLE endpoint DROP COLUMN "user";
ALTER TABLE endpoint DROP COLUMN url;
ALTER TABLE endpoint DROP COLUMN secret;
ALTER TABLE endpoint DROP COLUMN created_at;
ALTER TABLE endpoint DROP COLUMN description;
ALTER TABLE endpoint DROP COLUMN event_types;
ALTER TABLE endpoint DROP COLUMN previous_secret;
ALTER TABLE endpoint DROP COLUMN previous_secret_expires_at;
ALTER TABLE endpoint DROP COLUMN disabled_reason;
ALTER TABLE endpoint DROP COLUMN "grant";
ALTER TABLE endpoint ADD COLUMN replay_id text NOT NULL DEFAULT '';
ALTER TABLE endpoint ADD COLUMN pages bigint NOT NULL DEFAULT 1;

-- The number of the page of events that a delivery came from, and the cursor before that page. The number is
-- NULL if the delivery does not hold back the endpoint's checkpoint.
ALTER TABLE delivery ADD COLUMN page bigint DEFAULT 0;
ALTER TABLE delivery ADD COLUMN page_cursor text NOT NULL DEFAULT '';
CREATE INDEX delivery_by_page ON delivery (endpoint_id, page) WHERE next_attempt_at IS NOT NULL;
