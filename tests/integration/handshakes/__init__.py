"""A stress test of TLS handshakes with a server whose certificate is replaced repeatedly.

The server runs in its own process, so that a crash in gRPC's core shows as an exit code. A handshake counts only
once the server's HTTP/2 preface arrives, which proves that it accepted the client certificate.
"""
