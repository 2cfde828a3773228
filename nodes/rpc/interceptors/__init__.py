"""The server interceptors, listed from outermost to innermost.

    ================  ==================================================================================
    `logging`         writes one line for each call, with its request and response
    `errors`          turns exceptions into statuses, and reports denials to the audit log
    `authentication`  identifies the caller from its certificate and its bearer token
    `access_control`  enforces the access rules in the .proto files, and denies by default
    `limits`          enforces each client's concurrency limit and rate limit
    `reads`           schedules read-only calls fairly between users (at the gateway only)
    ================  ==================================================================================

`base` contains the code that they share: the state of a call, and the cache of wrapped handlers. Ownership checks,
such as that a customer sees only their own accounts, depend on the request, so each service performs them itself.
"""
