"""User authentication: passwords, sessions and tokens."""
