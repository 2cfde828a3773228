-- See DisplayName.contact in nodes/core/display_names.py.
ALTER TABLE display_name ADD COLUMN contact text NOT NULL DEFAULT '';
ALTER TABLE display_name ADD COLUMN contact_set_at_us bigint NOT NULL DEFAULT 0;
-- The planner's statistics would keep samples of erased contacts.
ALTER TABLE display_name ALTER COLUMN contact SET STATISTICS 0;
