"""Output helpers that all commands share: errors, exit codes, value formats, local time and tables."""
