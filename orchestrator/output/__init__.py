"""What all commands share: errors and exit codes, values as text, local time, tables, HTML, and pipes."""
