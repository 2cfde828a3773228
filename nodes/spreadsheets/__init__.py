"""Reads the CSV files that staff upload or pass to a command, such as a `funding_file`."""
