"""Verifies who signed a certificate, and finds private keys in PEM files.

Separate from `nodes.security.tls`, which loads gRPC, so that commands start fast.
"""

import re

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

KEY_BLOCK = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----\n?", re.DOTALL)


def has_signed(authority: x509.Certificate, leaf: x509.Certificate) -> bool:
    """Return whether this authority signed the certificate."""
    try:
        leaf.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True
