"""What the gateway stores for webhooks. No hash chain covers these records, because endpoints contain secrets."""

from enum import IntEnum
from hashlib import sha256

from nodes.core.models import Record

ITEMS_PER_CALL = 100
"""The maximum number of endpoints or cursors in a message of the gateway's webhook service."""
UNKNOWN_CURSOR = "unknown"
"""No feed contains this cursor, so only `Endpoint.cursor_at_us` gives the position."""


class Provisional(IntEnum):
    """The source of an endpoint of release 2.0, until the import of such endpoints has ended."""

    NO = 0
    FROM_BACKUP = 1
    FROM_API = 2


class Endpoint(Record, frozen=True):
    """A URL to which a user's events are sent. Times without a unit are Unix times in seconds."""

    id: str
    user: str
    url: str = ""
    """Empty if the endpoint was deleted. Its row remains, so that no older copy can bring the endpoint back."""
    secret: str = ""
    cursor: str = ""
    """The checkpoint: no event up to this position in the user's feed remains to be sent."""
    created_at: float = 0.0
    description: str = ""
    event_types: str = ""
    """The event types to send, separated by spaces, or an empty string to send all types."""
    previous_secret: str = ""
    previous_secret_expires_at: float = 0.0
    disabled_reason: str = ""
    """The reason why the endpoint is disabled, or an empty string while it is enabled."""
    grant: bytes = b""
    """A serialized ``interbank.v1.Grant``."""
    cursor_at_us: int = 0
    """The time from which events are sent if a recovery has dropped the event at ``cursor``."""
    replay_id: str = ""
    """Changes with each replay, which invalidates the position that the HTTP API has reached."""
    provisional: Provisional = Provisional.NO
    known_truncations: int = 0
    """The number of the last `Truncation` that was reported to the endpoint, or that preceded its creation."""

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r})"  # without the secrets


class Truncation(Record, frozen=True):
    """A recovery that may have lost outcomes. Truncations are numbered consecutively, from 1."""

    number: int
    epoch: int
    """The last epoch of the recovered history. A decision of a later epoch was made after the recovery."""
    recovered_at_us: int
    """The time of the recovery. Unlike the number, it differs from that of a truncation which was itself lost."""
    ends_at_us: int
    """The time up to which the recovered history is complete."""
    has_lost_log: bool = False
    """True if nothing shows what staff did after that time. A step back in time has read it, and has undone it."""

    def event_id(self, user: str) -> str:
        """Return the ID of the event that reports this truncation to a user's endpoints."""
        return "evt_" + sha256(f"{user} truncation {self.recovered_at_us}".encode()).hexdigest()[:32]
