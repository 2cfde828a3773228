"""User authentication: passwords, sessions, tokens and API keys."""
