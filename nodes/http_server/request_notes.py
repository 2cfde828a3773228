"""What the code that serves an HTTP request notes for the request's line in the log."""

from contextvars import ContextVar
from dataclasses import dataclass

from interbank.connection import REQUEST_ID_KEY


@dataclass(slots=True)
class RequestNotes:
    """The notes about one request. ``id`` is the value of its Request-Id header."""

    id: str = ""
    code: str = ""
    """The code of the latest problem, even if a page or an event reports it under a successful status."""
    user: str = ""
    """The user of a session that the gateway has confirmed."""
    is_bearer_accepted: bool = False
    """Whether the gateway is known to have accepted the request's Authorization header."""

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata that makes the gateway log a call under this request's ID."""
        return ((REQUEST_ID_KEY, self.id),) if self.id else ()


current_notes: ContextVar[RequestNotes] = ContextVar("current_notes")


def request_notes() -> RequestNotes:
    """Return the notes about the current request. Outside a request, they are empty and nobody reads them."""
    return current_notes.get(None) or RequestNotes()
