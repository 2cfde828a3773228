"""The HTTP API: a node that translates JSON over mutual TLS into calls of the gateway, and sends webhooks.

It keeps no state of payments. It passes on each caller's certificate and token, and the gateway decides.
"""
