-- See DisplayName.spellings in nodes/core/users/display_names.py. The gateway fills in the existing rows.
ALTER TABLE display_name ADD COLUMN spellings text COLLATE "C" NOT NULL DEFAULT '';
-- The planner's statistics would keep samples of erased names.
ALTER TABLE display_name ALTER COLUMN spellings SET STATISTICS 0;
