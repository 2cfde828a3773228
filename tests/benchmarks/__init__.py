"""Benchmarks that `make` runs: against PostgreSQL, on an empty gateway, and for fairness. See README.md here."""
