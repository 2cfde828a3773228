"""``make bench-growth``: what years of history cost. docs/reference/benchmarks.md describes the figures."""
