"""The code that the HTTP API and the console share: the server, error responses and the gateway connection.

`problems` maps errors to HTTP status codes and problem documents, and `statements` streams every download.
`api_client` calls the HTTP API, as the console does for webhooks.
"""
