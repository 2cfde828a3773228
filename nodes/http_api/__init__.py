"""The HTTP API: a node that translates JSON requests into gRPC calls to the gateway, and sends webhooks.

The API stores nothing about payments. It forwards each caller's client certificate and token or API key to the
gateway, which authenticates the caller and decides the outcome.

The routes are in `accounts`, `payments`, `payment_files`, `checkout`, `api_keys` and `webhooks`, and their bodies
in `schemas`. `forwarding` sends payments in batches. `webhook_sender` delivers and retries webhooks on the replica
that has won the `election`, and `webhook_client` protects it against server-side request forgery.
"""
