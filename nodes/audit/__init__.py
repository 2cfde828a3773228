"""Reconciliation of all records, and verification of the hash chains."""
