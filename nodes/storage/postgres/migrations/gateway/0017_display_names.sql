-- No hash chain covers the display names, so that they can be erased. An erased name has an empty text.
CREATE TABLE display_name ("user" text COLLATE "C" PRIMARY KEY, text text NOT NULL, set_at_us bigint NOT NULL);
-- ANALYZE would otherwise copy a sample of the names into pg_statistic.
ALTER TABLE display_name ALTER COLUMN text SET STATISTICS 0;

-- A new display name is compared with the names of all merchants.
CREATE INDEX user_record_of_merchants ON user_record (name) WHERE record LIKE '%"merchant":{%';
