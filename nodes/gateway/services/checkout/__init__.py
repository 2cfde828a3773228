"""Payment requests, `mandates`, and the `transfers` that a payer approves without a request."""
