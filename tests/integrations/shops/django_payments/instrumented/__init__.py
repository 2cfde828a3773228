"""Settings and URLs that run the example shop on PostgreSQL behind TLS, and let a test call its models."""
