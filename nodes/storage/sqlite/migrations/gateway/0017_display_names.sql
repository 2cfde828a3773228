-- No hash chain covers the display names, so that they can be erased. An erased name has an empty text.
CREATE TABLE display_name (
    user TEXT PRIMARY KEY,
    text TEXT NOT NULL,
    set_at_us INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- A new display name is compared with the names of all merchants.
CREATE INDEX user_record_of_merchants ON user_record (name) WHERE record LIKE '%"merchant":{%';
