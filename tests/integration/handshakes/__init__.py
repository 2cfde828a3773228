"""A storm of TLS handshakes at a server whose certificate is replaced again and again.

The server is its own process, as a node is, so a crash of gRPC's core is visible as such. Each
handshake is made by the standard library's TLS with a client certificate, and counts only once the
server's HTTP/2 preface arrives: then the server has accepted the client.
"""
