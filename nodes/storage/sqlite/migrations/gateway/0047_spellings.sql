-- See DisplayName.spellings in nodes/core/users/display_names.py. The gateway fills in the existing rows.
ALTER TABLE display_name ADD COLUMN spellings TEXT NOT NULL DEFAULT '';
