-- The credits and the debits of each account on each UTC day. The gateway fills it from the decisions when it starts.
CREATE TABLE turnover (
    day bigint NOT NULL,
    "user" text COLLATE "C" NOT NULL,
    bank text NOT NULL,
    is_credit bigint NOT NULL,
    count bigint NOT NULL,
    billions bigint NOT NULL,
    rest bigint NOT NULL,
    first_sequence bigint NOT NULL,
    last_sequence bigint NOT NULL,
    PRIMARY KEY (day, "user", bank, is_credit)
) WITH (vacuum_truncate = false);

-- The sequence of the last decision that the table turnover includes.
CREATE TABLE turnover_progress (sequence bigint NOT NULL) WITH (vacuum_truncate = false);
INSERT INTO turnover_progress VALUES (0);
