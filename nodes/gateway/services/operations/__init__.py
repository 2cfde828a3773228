"""An operator's view of the running cluster: traces, snapshots, `in_doubt` attempts and `figures`."""
