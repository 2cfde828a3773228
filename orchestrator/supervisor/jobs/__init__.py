"""The jobs on the supervisor's `schedule`, and the records of backups, `shipments` and `checks`."""
