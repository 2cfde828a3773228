"""Security primitives: TLS certificates and their revocation, tokens, passwords, passkeys and OpenID Connect."""
