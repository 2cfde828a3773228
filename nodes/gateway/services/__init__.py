"""The gateway's gRPC services, such as `payments` for clients, `registry` for banks and `operator` for operators.

Before a handler runs, the interceptors in `nodes.rpc` enforce the access rule that its .proto file declares.
"""
