-- The credentials of each user who has had a webhook endpoint, and how often they have changed.
CREATE TABLE credential_version ("user" text PRIMARY KEY, digest text NOT NULL, version bigint NOT NULL);
