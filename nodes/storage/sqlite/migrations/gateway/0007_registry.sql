-- Each change of the registry as JSON, with the number of its chain entry.
CREATE TABLE registry_change (
    entry INTEGER PRIMARY KEY,
    has_banks INTEGER NOT NULL,
    record TEXT NOT NULL
) STRICT;
CREATE INDEX registry_change_of_banks ON registry_change (entry) WHERE has_banks;
CREATE TRIGGER registry_change_is_written_once_1 BEFORE UPDATE ON registry_change
BEGIN SELECT RAISE(ABORT, 'a change of the registry is written once'); END;
CREATE TRIGGER registry_change_is_written_once_2 BEFORE DELETE ON registry_change
BEGIN SELECT RAISE(ABORT, 'a change of the registry is written once'); END;

-- Each user as JSON, as of each change. The record with the highest entry is in force.
CREATE TABLE user_record (
    name TEXT NOT NULL,
    entry INTEGER NOT NULL,
    record TEXT NOT NULL,
    PRIMARY KEY (name, entry)
) STRICT;
CREATE TRIGGER user_record_is_written_once_1 BEFORE UPDATE ON user_record
BEGIN SELECT RAISE(ABORT, 'a record of a user is written once'); END;
CREATE TRIGGER user_record_is_written_once_2 BEFORE DELETE ON user_record
BEGIN SELECT RAISE(ABORT, 'a record of a user is written once'); END;

-- The users' accounts, to find one by its IBAN, and those that their banks have yet to open.
CREATE TABLE user_account (
    user TEXT NOT NULL,
    bank TEXT NOT NULL,
    iban TEXT NOT NULL,
    is_pending INTEGER NOT NULL,
    PRIMARY KEY (user, bank)
) STRICT, WITHOUT ROWID;
CREATE INDEX user_account_by_iban ON user_account (iban) WHERE iban <> '';
CREATE INDEX user_account_pending ON user_account (bank, user) WHERE is_pending;

-- It now has every user's password, and not only those that users have chosen.
ALTER TABLE password_override RENAME TO password;

-- What `cluster apply` has completed.
CREATE TABLE registry_note (name TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT, WITHOUT ROWID;
