"""Reads a real bank's statements (`camt`) for the console and the command, and describes their `transfers`."""
