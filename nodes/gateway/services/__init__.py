"""The gateway's features, with one package for each subject.

A subject's `service` implements its RPCs, its `codec` converts their messages, its `actions` declare the RPCs that
need a second approver, and its other modules read the records. Before a handler runs, the interceptors in
`nodes.rpc` enforce the access rule that its .proto file declares.

A subject imports only the subjects below it, in the order that pyproject.toml lists. `payments` is the best start.
"""
