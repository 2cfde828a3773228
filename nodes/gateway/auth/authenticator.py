"""Determines on each call which user a session token or an API key belongs to."""

import math
from collections.abc import Callable

from interbank.api_key_format import API_KEY_PREFIX
from nodes.common.clock import clock
from nodes.gateway.auth.api_keys import ApiKeyVerifier, untrusted_clock
from nodes.gateway.auth.sessions import SessionStore
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import Unauthenticated
from nodes.security.tokens import TokenError, TokenIssuer, digest_token


class Authenticator:
    """Verifies the credentials of calls, without suspending.

    ``clock`` returns Unix time, and ``monotonic`` returns seconds on a monotonic clock.
    """

    def __init__(
        self,
        sessions: SessionStore,
        api_keys: ApiKeyVerifier,
        tokens: TokenIssuer,
        clock: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self._sessions = sessions
        self._api_keys = api_keys
        self._tokens = tokens
        self._clock = clock
        self._monotonic = monotonic

    def authenticate(self, token: str, binding: str) -> Principal:
        """Return the user that a session token or an admitted API key belongs to.

        ``binding`` is the `Caller.binding` of the caller who presents the token. Raises `Unauthenticated` if the
        token is not valid, and `Unavailable` until the registry is open.
        """
        if token.startswith(API_KEY_PREFIX):
            return self._api_keys.authenticate(token)
        sessions = self._sessions
        # The monotonic clock limits a session of this term. An older one can be judged only by a trusted clock.
        can_judge = clock.verdict().is_trusted or digest_token(token) in sessions.early_tokens
        sessions.activate_loaded()
        try:
            claims = self._tokens.verify(token, binding, self._clock())
        except TokenError as error:
            raise (Unauthenticated(str(error), about=error.user) if can_judge else untrusted_clock()) from None
        session = sessions.by_user.get(claims.user, {}).get(claims.token_id)
        if session is not None and not can_judge:
            raise untrusted_clock()
        # The claims must match the session, so that a stolen signing key can neither take it over nor extend it.
        if (
            session is None
            or binding != session.thumbprint
            or claims.expires_at > session.expires_at
            or claims.role != sessions.users[claims.user].role
            or claims.bank != sessions.users[claims.user].enrolled_by
            or sessions.deadlines.get(claims.token_id, -math.inf) <= self._monotonic()
        ):
            sessions.require_loaded()
            raise Unauthenticated("this session has ended: log in again", about=claims.user)
        is_for_approval = session.is_for_approval or claims.is_for_approval
        user = sessions.users[claims.user]
        return Principal(
            claims.user,
            claims.role,
            claims.token_id,
            "" if user.passkeys else self._tokens.bank_token(claims),
            is_for_approval=is_for_approval,
            needs_passkey=bool(user.passkeys),
            must_add_passkey=sessions.must_add_passkey(user),
        )

    def require_current(self, caller: Caller) -> None:
        """Raise `Unauthenticated` if the caller's session or API key has become invalid since the call began.

        Call this immediately before a change that outlasts the session, with no ``await`` in between. For an
        accepted proposal, the approver's session is checked, because the proposer may have logged out.
        """
        caller = caller.approver or caller
        if caller.principal:
            self.authenticate(caller.token, caller.binding)

    def remaining_s(self, token_id: str) -> float:
        """Return the seconds until a session or an API key may expire, or at most 0 if the ID is unknown."""
        if token_id in self._sessions.deadlines:
            return self._sessions.deadlines[token_id] - self._monotonic()
        return self._api_keys.remaining_s(token_id)

    def watch_endings(self, on_ended: Callable[[list[str]], None]) -> None:
        """Set the callback for the IDs of sessions and API keys that may have become invalid before expiring."""
        self._sessions.on_ended = self._api_keys.on_ended = on_ended
