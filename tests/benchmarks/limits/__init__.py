"""Measures the limits on the files that users bring: ``make bench-limits``."""
