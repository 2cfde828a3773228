-- The API key whose daily limit a payment or an authorization counts towards.
ALTER TABLE decision ADD COLUMN api_key_id TEXT NOT NULL DEFAULT '';
