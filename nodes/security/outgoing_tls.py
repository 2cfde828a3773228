"""How the certificates of other people's servers are verified, such as a mail server's or a webhook endpoint's."""

from ssl import VERIFY_X509_STRICT, SSLContext


def accept_plain_cas(context: SSLContext) -> SSLContext:
    """Let a context accept a trusted CA that lacks extensions which RFC 5280 demands, and return the context.

    A plain ``openssl req -x509`` makes such a CA, and Python rejects it by default. The signatures, the names, the
    dates and any constraints that a certificate does have are still verified.
    """
    context.verify_flags &= ~VERIFY_X509_STRICT
    return context
