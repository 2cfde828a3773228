"""A webhook endpoint, as the gateway stores it. No hash chain covers it, because it contains secrets."""

from enum import IntEnum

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

    def __repr__(self) -> str:
        return f"Endpoint({self.id!r})"  # without the secrets
