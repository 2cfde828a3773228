"""TLS, tokens, passwords, revocation and users."""
