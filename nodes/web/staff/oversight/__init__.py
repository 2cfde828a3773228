"""The screens on which staff check each other: `proposals` and the `audit_log`."""
