"""Shared output of commands: exit codes, errors, tables, amounts, progress, report pages."""
