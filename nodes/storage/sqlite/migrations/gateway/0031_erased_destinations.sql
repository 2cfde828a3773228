-- See nodes/core/closed_loop/payout_destinations.py.
ALTER TABLE payout_destination ADD COLUMN erased_iban_check TEXT NOT NULL DEFAULT '';
