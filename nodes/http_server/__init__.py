"""The code that the HTTP API and the console share: the server, error responses and the gateway connection."""
