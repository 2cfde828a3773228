"""The cluster's public key infrastructure: its CA, and issuing, renewing, rotating and revoking certificates.

`authority` keeps the CA, which issues the `certificates`. `rotation` replaces them in a running cluster, and
`revocation` withdraws them. `hmac_keys` authenticate backups and the commit log, and `key_file` saves all secrets.
"""
