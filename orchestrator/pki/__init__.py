"""The cluster's public key infrastructure: its CA, and issuing, renewing, rotating and revoking certificates."""
