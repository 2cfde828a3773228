"""A node's gRPC server and its channels to other nodes.

Start at `nodes.rpc.server.NodeServer.start`, which lists the interceptors that every call passes through.
"""
