-- See nodes/gateway/registry/idempotency.py. Every change of a user looks up its idempotency key.
CREATE INDEX user_record_by_key ON user_record ((record -> 'fingerprint' ->> 'key'))
WHERE record LIKE '%"fingerprint":{%';
