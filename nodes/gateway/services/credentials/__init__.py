"""What users log in with (`activation` links, `passkeys`, `oidc` and `api_keys`), and `revocations`."""
