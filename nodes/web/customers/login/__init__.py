"""The ways in: a `password`, a login provider (`oidc`), and the `activation` of a new user."""
