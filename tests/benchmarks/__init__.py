"""Benchmarks that `make` runs: against PostgreSQL, on an empty gateway, and for fairness. See the Makefile."""
