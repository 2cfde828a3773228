"""The gateway's gRPC services: `payments` for clients, `registry` for banks, `operator` for operators.

The interceptors of `nodes.rpc` enforce the access rules of the .proto files before a handler runs.
"""
