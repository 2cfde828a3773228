-- The users who log in at an OpenID provider, to find one by its subject, and to list a bank's customers.
CREATE TABLE user_identity (
    "user" text COLLATE "C" PRIMARY KEY,
    provider text COLLATE "C" NOT NULL,
    subject text COLLATE "C" NOT NULL
);
CREATE INDEX user_identity_by_provider ON user_identity (provider, "user");
CREATE INDEX user_identity_by_subject ON user_identity (subject, provider);
