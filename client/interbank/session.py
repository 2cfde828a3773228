"""Tracks which user is logged in on a client, and how each login, renewal and logout changes that.

Both clients make their own calls and report the results to a `SessionState`, which performs no I/O. Another thread
or task may log in or out while a call is in progress. Each response is therefore reported together with the
session in which its call began, and is ignored if that session has been replaced.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from interbank.api_key_format import api_key_id, user_of_api_key
from interbank.errors import Unauthenticated, invalid_field
from interbank.models import SessionInfo
from interbank.names import fold_user
from interbank.v1 import payment_pb2 as pb


@dataclass(frozen=True, slots=True)
class Session:
    """The logged-in user, the session token as gRPC metadata, and the password if it is kept for renewals.

    The object is immutable, so a thread always replaces the whole session at once.
    """

    user: str = ""
    metadata: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    password: str = field(default="", repr=False)
    is_logging_out: bool = False
    api_key_id: str = ""
    """The ID of the API key that is used instead of a session token, or an empty string."""

    def password_change(self, password: str, new_password: str) -> pb.LoginRequest:
        """Return the request that changes the user's password."""
        if not self.user:
            raise Unauthenticated("nobody is logged in on this client")
        if not new_password:  # the gateway would treat the request as an ordinary login
            raise invalid_field("new_password", "must not be empty")
        return pb.LoginRequest(user=self.user, password=password, new_password=new_password)


class SessionState:
    """Holds the ``current`` session of one client. An ``api_key`` is used instead of a session until a login.

    Raises `InvalidArgument` if the API key is malformed.
    """

    def __init__(self, api_key: str | None = None) -> None:
        self.current = Session()
        self.use_api_key(api_key)

    def use_api_key(self, api_key: str | None) -> None:
        """Replace the current session with an API key, or clear it.

        Raises `InvalidArgument` for a malformed key.
        """
        if api_key is None:
            self.current = Session()
            return
        try:
            user = user_of_api_key(api_key)
        except ValueError as error:
            raise invalid_field("api_key", str(error)) from None
        self.current = Session(user, (("authorization", f"Bearer {api_key}"),), api_key_id=api_key_id(api_key))

    def require(self, user: str) -> Session:
        """Return the current session. Raises `Unauthenticated` if ``user`` is given and is not logged in."""
        session = self.current
        if user not in ("", session.user):
            raise Unauthenticated(f"{user} is not logged in on this client")
        return session

    def begin_login(self, user: str, password: str) -> Session:
        """Discard the current session unless it has these credentials, so that a failed login also logs out."""
        session = self.current
        if not password or (session.user, session.password) != (fold_user(user), password):
            self.current = session = Session()
        return session

    def switch_user(self, user: str, password: str) -> Session:
        """Begin a login with a session that has no token yet.

        A concurrent call renews that session and succeeds.
        """
        self.current = session = Session(fold_user(user), password=password)
        return session

    def accept_login(
        self, previous: Session, request: pb.LoginRequest, response: pb.LoginResponse, *, renew: bool
    ) -> SessionInfo:
        """Use the token of a login that began in ``previous``. With ``renew``, keep its password."""
        if not self._is_superseded(previous):
            password = (request.new_password or request.password) if renew else ""
            self.current = Session(response.user, (("authorization", f"Bearer {response.token}"),), password)
        return SessionInfo.from_proto(response)

    def reject_login(self, previous: Session) -> None:
        """Forget a session whose password was rejected, because more attempts would lock the user out."""
        if not self._is_superseded(previous):
            self.current = Session()

    def renewal(self, expired: Session) -> pb.LoginRequest | None:
        """Return the login that renews a session, or None if it was already replaced or has no password."""
        if self.current is expired and expired.password:
            return pb.LoginRequest(user=expired.user, password=expired.password)
        return None

    @contextmanager
    def logging_out(self, *, everywhere: bool) -> Iterator[Session]:
        """Yield the session that the block must revoke. If the block fails, the token is kept for a retry."""
        # Forget the password first, or a call rejected for the ended session would log in again.
        self.current = session = replace(self.current, password="", is_logging_out=True)
        try:
            yield session
        except Unauthenticated:
            if everywhere:  # this session had already ended, but the others have not
                raise
        if self.current is session:
            self.current = Session()

    def _is_superseded(self, previous: Session) -> bool:
        # Tokens are not compared: of concurrent logins with the same credentials, any one will do.
        return replace(self.current, metadata=previous.metadata) != previous
