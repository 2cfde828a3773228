-- See nodes/core/closed_loop/cash_marks.py.
CREATE TABLE cash_mark (
    sequence bigint PRIMARY KEY,
    is_cash boolean NOT NULL,
    actor text NOT NULL,
    marked_at_us bigint NOT NULL
);
