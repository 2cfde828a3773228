"""The server interceptors."""
