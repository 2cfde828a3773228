-- See Transaction.till_id in nodes/core/models.py.
ALTER TABLE decision ADD COLUMN till_id text NOT NULL DEFAULT '';
