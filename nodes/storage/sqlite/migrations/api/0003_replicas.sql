-- Tells the sender, which may be another replica, that an endpoint has changed or has a new delivery.
-- There is no foreign key, because a deletion is a change too.
CREATE TABLE notice (id text PRIMARY KEY, endpoint_id text NOT NULL);

-- Each registration updates this one row first, so that two replicas cannot both give away a user's last place.
CREATE TABLE registration (total bigint NOT NULL);
INSERT INTO registration VALUES (0);
