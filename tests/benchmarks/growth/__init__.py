"""``make bench-growth``: what years of history cost. tests/benchmarks/README.md describes the figures."""
