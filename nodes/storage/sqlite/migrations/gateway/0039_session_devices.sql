-- See Session in nodes/storage/gateway_changes.py.
ALTER TABLE session ADD COLUMN device_name TEXT NOT NULL DEFAULT '';
