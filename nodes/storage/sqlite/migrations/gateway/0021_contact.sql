-- See DisplayName.contact in nodes/core/display_names.py.
ALTER TABLE display_name ADD COLUMN contact TEXT NOT NULL DEFAULT '';
ALTER TABLE display_name ADD COLUMN contact_set_at_us INTEGER NOT NULL DEFAULT 0;
