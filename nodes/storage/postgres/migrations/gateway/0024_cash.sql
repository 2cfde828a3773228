-- See Transaction.is_cash in nodes/core/models.py.
ALTER TABLE decision ADD COLUMN is_cash boolean NOT NULL DEFAULT false;
