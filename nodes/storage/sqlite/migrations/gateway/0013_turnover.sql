-- The credits and the debits of each account on each UTC day. The gateway fills it from the decisions when it starts.
CREATE TABLE turnover (
    day INTEGER NOT NULL,
    user TEXT NOT NULL,
    bank TEXT NOT NULL,
    is_credit INTEGER NOT NULL,
    count INTEGER NOT NULL,
    billions INTEGER NOT NULL,
    rest INTEGER NOT NULL,
    first_sequence INTEGER NOT NULL,
    last_sequence INTEGER NOT NULL,
    PRIMARY KEY (day, user, bank, is_credit)
) STRICT, WITHOUT ROWID;

-- The sequence of the last decision that the table turnover includes.
CREATE TABLE turnover_progress (sequence INTEGER NOT NULL) STRICT;
INSERT INTO turnover_progress VALUES (0);
