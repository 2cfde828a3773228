-- The credentials of each user who has had a webhook endpoint, and how often they have changed.
CREATE TABLE credential_version (
    user TEXT PRIMARY KEY,
    digest TEXT NOT NULL,
    version INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
