"""The commands that test, measure or demonstrate a cluster."""
