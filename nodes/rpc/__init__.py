"""A node's gRPC server and its channels to other nodes.

Start at `nodes.rpc.server.NodeServer.start`, which lists the interceptors that every call passes through.

The access rule of each RPC is the ``option (access)`` in its .proto file. Logins wait in a `fair_queue`, and
`call_batcher` forwards payments to a leader in batches. `bulk` sends staff's large requests in parts.
"""
