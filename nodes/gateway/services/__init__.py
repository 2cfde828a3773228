"""The gateway's gRPC services, such as `payments` for clients and `operator` for operators.

Before a handler runs, the interceptors in `nodes.rpc` enforce the access rule that its .proto file declares.

`checkout` serves payment requests and mandates, `admin` changes users and banks, `proposals` holds the changes
that await a second approver, and `webhooks` stores the webhook endpoints.
"""
