"""What the HTTP API and the console share: the server, problem documents, and the connection to the gateway."""
