-- See nodes/core/closed_loop/cash_marks.py.
CREATE TABLE cash_mark (
    sequence INTEGER PRIMARY KEY,
    is_cash INTEGER NOT NULL,
    actor TEXT NOT NULL,
    marked_at_us INTEGER NOT NULL
) STRICT;
