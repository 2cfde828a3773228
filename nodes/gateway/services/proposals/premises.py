"""Premises, which are the facts that a proposal's page shows and that its request does not contain.

An action names its premises (`Action.premises`). A proposal stores a digest of each, and is cancelled if one of
them differs when somebody opens or accepts the proposal. A premise that is missing on either side is not compared.
"""

from collections.abc import Mapping
from contextvars import ContextVar
from hashlib import sha256

from msgspec import msgpack

Premises = Mapping[str, object]
"""Values that msgspec can encode, by a name such as "the IBAN of bob". A name contains no personal data."""
Digests = dict[str, bytes]

shown_premises: ContextVar[Digests | None] = ContextVar("shown_premises", default=None)
"""The premises of the proposal that the current call carries out, or whose steps it lists.

Read it before an engine query, which runs in another context.
"""


def digest_premises(premises: Premises) -> Digests:
    """Return what a proposal stores about its premises."""
    return {name: sha256(msgpack.encode(value, order="sorted")).digest()[:16] for name, value in premises.items()}


def explain_change(shown: Digests | None, present: Premises) -> str:
    """Return a sentence about the first premise that is no longer as it was shown, or an empty string."""
    for name, digest in digest_premises(present).items():
        if shown and shown.get(name, digest) != digest:
            return f"{name} has changed since this proposal was made"
    return ""
