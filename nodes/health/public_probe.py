"""The request with which the supervisor finds out which process a public URL leads to."""

from hashlib import sha256

PUBLIC_PROBE = "/readyz?public"
RESPONDER_HEADER = "Interbank-Responder"
"""The header of the response that contains the `digest_instance` of the process."""


def digest_instance(instance: str) -> str:
    """Return a value that identifies one run of a process. Unlike the instance ID, it may be published."""
    return sha256(instance.encode()).hexdigest()[:16] if instance else ""
