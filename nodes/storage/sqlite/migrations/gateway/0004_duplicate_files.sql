ALTER TABLE decision ADD COLUMN creditor_reference TEXT NOT NULL DEFAULT '';

-- What identifies a file that is submitted again under another name.
ALTER TABLE registered_file ADD COLUMN payments_sha256 BLOB NOT NULL DEFAULT x'';
ALTER TABLE registered_file ADD COLUMN dates_sha256 BLOB NOT NULL DEFAULT x'';
ALTER TABLE registered_file ADD COLUMN registered_at_us INTEGER NOT NULL DEFAULT 0;
CREATE INDEX registered_file_payments ON registered_file (user, payments_sha256, registered_at_us);
