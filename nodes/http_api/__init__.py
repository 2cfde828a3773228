"""The HTTP API: a node that translates JSON requests into gRPC calls to the gateway, and sends webhooks.

The API stores nothing about payments. It forwards each caller's client certificate and token or API key to the
gateway, which authenticates the caller and decides the outcome.
"""
