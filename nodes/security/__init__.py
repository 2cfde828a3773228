"""Security primitives: TLS certificates and their revocation, tokens, passwords, passkeys and OpenID Connect.

tls                mutual TLS, and the identity of a caller
certificate_store  a process's certificate and revocation lists, including those received over the network
tokens             the JWTs that the gateway signs with its `signing_keys`
passwords          password hashes, and the policy for new passwords
webauthn           the messages of passkeys
provider_client    calls to an OpenID Connect provider, whose `id_tokens` the gateway verifies
hmac_keys          the keys that authenticate the commit log and backups
"""
