"""Authentication and authorization.

A user logs in through `passwords`, `passkeys` or `oidc`, and `sessions` stores the resulting session. On each
call, `authenticator` verifies the session's token or an API key (`api_keys`). A sensitive action also requires
`step_up` authentication. `nodes.gateway.access.Access` constructs most of these components.

`login_limiter` limits the rate of wrong passwords, and `devices` recognizes returning browsers for it.
"""
