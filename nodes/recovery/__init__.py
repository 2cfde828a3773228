"""Rebuilding a lost database from the other nodes."""
