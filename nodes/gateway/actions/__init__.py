"""Starts transactions and closes settlement windows, either for a caller or when they fall due."""
