"""The gateway's gRPC services, such as `payments` for clients and `operator` for operators.

Before a handler runs, the interceptors in `nodes.rpc` enforce the access rule that its .proto file declares.
"""
