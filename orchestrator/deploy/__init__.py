"""Exports for other hosts."""
