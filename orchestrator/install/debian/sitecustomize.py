"""The package's Python runs this module at every start."""

import os

# psycopg has an OpenSSL of its own, which would otherwise find no authorities for `sslrootcert=system`.
os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
