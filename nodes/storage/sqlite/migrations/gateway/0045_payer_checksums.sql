-- A debit to the IBAN from which a top-up came may take that top-up back.
ALTER TABLE bank_transfer ADD COLUMN payer_checksum TEXT NOT NULL DEFAULT '';
CREATE INDEX bank_transfer_by_payer ON bank_transfer (payer_checksum);
