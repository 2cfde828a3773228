"""The server interceptors, outermost first.

    ================  ==================================================================================
    `logging`         writes one line for each call, with its request and response
    `errors`          turns exceptions into statuses, and reports denials to the audit log
    `authentication`  establishes who is calling: the certificate, and the user behind a bearer token
    `access_control`  enforces the access rules in the .proto files; denies by default
    `limits`          enforces each client's concurrency limit and rate limit
    `reads`           at the gateway, makes the calls that only read take turns with those of other users
    ================  ==================================================================================

`base` has what they share: the state of a call, and the caching of wrapped handlers. Ownership (a customer sees
only their own accounts) depends on the request, so each service checks it.
"""
