-- Each change of the registry as JSON, with the number of its chain entry.
CREATE TABLE registry_change (entry bigint PRIMARY KEY, has_banks boolean NOT NULL, record text NOT NULL);
CREATE INDEX registry_change_of_banks ON registry_change (entry) WHERE has_banks;
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON registry_change EXECUTE FUNCTION refuse_change();

-- Each user as JSON, as of each change. The record with the highest entry is in force.
CREATE TABLE user_record (
    name text COLLATE "C" NOT NULL,
    entry bigint NOT NULL,
    record text NOT NULL,
    PRIMARY KEY (name, entry)
);
CREATE TRIGGER written_once BEFORE UPDATE OR DELETE OR TRUNCATE ON user_record EXECUTE FUNCTION refuse_change();

-- The users' accounts, to find one by its IBAN, and those that their banks have yet to open.
CREATE TABLE user_account (
    "user" text COLLATE "C" NOT NULL,
    bank text COLLATE "C" NOT NULL,
    iban text NOT NULL,
    is_pending boolean NOT NULL,
    PRIMARY KEY ("user", bank)
);
CREATE INDEX user_account_by_iban ON user_account (iban) WHERE iban <> '';
CREATE INDEX user_account_pending ON user_account (bank, "user") WHERE is_pending;

-- It now has every user's password, and not only those that users have chosen.
ALTER TABLE password_override RENAME TO password;

-- What `cluster apply` has completed.
CREATE TABLE registry_note (name text PRIMARY KEY, value text NOT NULL);
