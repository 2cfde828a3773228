-- NULL until the sender has asked the gateway for the grant of an existing endpoint.
ALTER TABLE endpoint ADD COLUMN "grant" bytea;
