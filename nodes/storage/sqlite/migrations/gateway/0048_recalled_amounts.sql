-- A recall for a wrong amount states how much should be returned.
ALTER TABLE payment_recall ADD COLUMN requested_minor INTEGER NOT NULL DEFAULT 0;
