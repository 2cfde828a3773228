"""Sessions: login, logout, password changes, and the check of the token on each call.

A token is accepted only while its session is in the database, and a session is durable before its token is
returned. A session ends with a logout or a password change, and when its user is removed, disabled or changed in
users.json. Reverting the file does not restore it.

Each change is applied in memory at once, and its commit is queued in the same order. An ended session is therefore
rejected before that is durable, and a logout or a password change also ends a session whose commit is pending.

A failed login does not reveal whether the user exists: an unknown user gets the same error after the same work.

A password that a user chooses is stored as an override, because users.json belongs to the operator. A later change
of that user's hash in the file deletes the override.
"""

import asyncio
import hashlib
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import TypeVar

from interbank.names import USER_NAME_RULE, fold_user, is_user_name
from nodes.common.limits import source_of
from nodes.common.platform import lower_thread_priority
from nodes.core.records import PasswordOverride
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.gateway.auth.users import Users
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import RETRY_AFTER_S, Unauthenticated, Unavailable, invalid_fields
from nodes.rpc.interceptors.limits import ConcurrencyLimit
from nodes.security.passwords import (
    PASSWORD_RULE,
    dummy_hash,
    hash_password,
    is_password,
    validate_new_password,
    verify_password,
)
from nodes.security.roles import Role
from nodes.security.tokens import LIFETIME_S_MAX, TokenError, TokenIssuer
from nodes.security.users import User
from nodes.storage.interface import Session, SessionChanges

_Result = TypeVar("_Result")

LOGINS_IN_FLIGHT_MAX = 64
"""Running and queued logins. One certificate may have half of them, and one address at the console an eighth."""
SESSIONS_PER_USER_MAX = 1000
"""One more login ends the user's oldest session."""
_NICE_INCREMENT = 5
"""Leaves the hashing thread a quarter of a saturated core, on which a login takes 0.1 s."""


@dataclass(frozen=True, slots=True)
class LoginResult:
    """A new session and its token. ``expires_at`` is a Unix time."""

    token: str = field(repr=False)
    expires_at: float
    user: str
    role: int
    token_id: str


class SessionManager:
    """The gateway's sessions, cached in memory. Use it from one event loop, and `close` it.

    ``stored`` are the sessions and the password overrides in the database. ``commit`` queues a write when it is
    called, and its result completes once that is durable. ``clock`` returns Unix time, and ``monotonic`` returns
    seconds that never go back.
    """

    def __init__(
        self,
        users: Users,
        tokens: TokenIssuer,
        commit: Callable[[SessionChanges], Awaitable[None]],
        stored: tuple[Iterable[Session], Mapping[str, PasswordOverride]],
        *,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.on_ended: Callable[[list[str]], None] = lambda _: None
        """Called with the token ids of sessions that are ended before they expire."""
        self._tokens = tokens
        self._queue_commit = commit
        self._clock = clock
        self._monotonic = monotonic
        self._limiter = LoginLimiter(monotonic)
        self._in_flight = ConcurrencyLimit(
            "logins", per_identity=LOGINS_IN_FLIGHT_MAX // 2, total=LOGINS_IN_FLIGHT_MAX
        )
        self._console_in_flight = ConcurrencyLimit("logins", per_identity=LOGINS_IN_FLIGHT_MAX // 8)
        # One login runs at a time. Two would triple the 99th percentile of payment latency. Also, the rate limit
        # counts a running login as failed, and could reject another because of it.
        self._running = asyncio.Lock()
        self._hashing = ThreadPoolExecutor(1, "password", lower_thread_priority, (_NICE_INCREMENT,))
        self._last_ending: asyncio.Future[None] | None = None
        sessions, overrides = stored
        self._overrides = dict(overrides)
        self._sessions: dict[str, dict[str, Session]] = {}
        """By user and token id, oldest first."""
        self._deadlines: dict[str, float] = {}
        """The monotonic expiry of each durable session, so that setting the clock back extends no session."""
        for session in sessions:
            self._sessions.setdefault(session.user, {})[session.token_id] = session
            self._activate(session)
        self.use_users(users)

    def close(self) -> None:
        """Stop the hashing thread."""
        self._hashing.shutdown(wait=False, cancel_futures=True)

    def authenticate(self, token: str, thumbprint: str) -> Principal:
        """Return the user of a token that the certificate with ``thumbprint`` presents.

        Raises `Unauthenticated` and nothing else.
        """
        try:
            claims = self._tokens.verify(token, thumbprint, self._clock())
        except TokenError as error:
            raise Unauthenticated(str(error), about=error.user) from None
        session = self._sessions.get(claims.user, {}).get(claims.token_id)
        # The claims must match the session, so that a stolen signing key can neither take it over nor extend it.
        if (
            session is None
            or thumbprint != session.thumbprint
            or claims.expires_at > session.expires_at
            or claims.role != self._users[claims.user].role
            or self._deadlines.get(claims.token_id, -math.inf) <= self._monotonic()
        ):
            raise Unauthenticated("this session has ended: log in again", about=claims.user)
        return Principal(claims.user, claims.role, claims.token_id, self._tokens.bank_token(claims))

    def require_durable_endings(self) -> None:
        """Raise `Unavailable` while a session that has ended here would still be valid at the next leader."""
        if (commit := self._last_ending) and (not commit.done() or commit.cancelled() or commit.exception()):
            raise Unavailable(
                "the end of a session is not recorded yet; log out again", retry_after_s=RETRY_AFTER_S
            )

    def is_enabled(self, user: str) -> bool:
        """Return whether ``user`` exists and is not disabled."""
        return user in self._users

    def remaining_s(self, token_id: str) -> float:
        """Return the seconds until a session expires, which are not positive if it has ended."""
        return self._deadlines.get(token_id, 0) - self._monotonic()

    async def log_in(
        self, name: str, password: str, caller: Caller, new_password: str = "", *, host: str = ""
    ) -> LoginResult:
        """Create a session that is bound to the certificate of ``caller``, whose IP address is ``host``.

        A ``new_password`` replaces the current one, and ends the user's other sessions. Raises `InvalidArgument`,
        `Unauthenticated`, or `ResourceExhausted` for the rate limit and for too many logins in flight.
        """
        name = fold_user(name)
        if not is_user_name(name):
            raise invalid_fields(("user", f"must be {USER_NAME_RULE}"))
        if not is_password(password):
            raise invalid_fields(("password", f"must be {PASSWORD_RULE}"))
        client = caller.identity.uri
        source = f"{client} {source_of(host)}"
        self._limiter.check(name, source)
        with (
            self._in_flight.hold(client),
            self._console_in_flight.hold(source) if caller.identity.is_console else nullcontext(),
        ):
            async with self._running:
                if new_password:
                    # Validate it first. Otherwise this error would confirm a guess without an audit log entry.
                    await self._validate_new_password(name, new_password)
                user = await self._verify_password(name, password, source)
                new_hash = await self._hash_new_password(user, new_password) if new_password else ""
        # Nothing suspends from here until the commit is queued, so the user cannot change in between.
        if new_hash:
            return await self._change_password(user, new_hash, caller)
        return await self._create_session(user, caller, ended=self._sessions_to_evict(name))

    async def log_out(self, principal: Principal, *, everywhere: bool = False) -> None:
        """End a session, or all sessions of its user, durably."""
        sessions = self._sessions_of(principal.user)
        await self._commit(ended=[each for each in sessions if everywhere or each.token_id == principal.token_id])

    def list_sessions(self, user: str) -> list[Session]:
        """Return the unexpired sessions of ``user``, newest first."""
        now = self._clock()
        return [
            session
            for session in reversed(self._sessions_of(user))
            if session.expires_at > now and session.token_id in self._deadlines
        ]

    def customer_digest(self, name: str) -> str:
        """Return a value that changes with a user's password; empty unless the user is an enabled customer."""
        user = self._users.get(name)
        return _credential_digest(user) if user and user.role is Role.CUSTOMER else ""

    def use_users(self, users: Users) -> None:
        """Replace the users, and end the sessions of those who were removed, disabled or changed."""
        self._users = {name: user for name, user in users.items() if not user.is_disabled}
        self._bank_names = {bank.lower() for user in users.values() for bank in user.banks}
        self._hashes = [user.password_hash for user in self._users.values()] or [hash_password("no users")]
        # Derived from the file alone, so it is stable across restarts and unpredictable from outside.
        self._dummy_key = hashlib.sha256("".join(self._hashes).encode()).digest()
        outdated = self._apply_overrides()
        ended = [
            session
            for name, sessions in self._sessions.items()
            for session in sessions.values()
            if name not in self._users or session.credential_digest != _credential_digest(self._users[name])
        ]
        if outdated or ended:
            self._commit(ended=ended, overrides=dict.fromkeys(outdated))

    # Passwords

    def _offload(self, function: Callable[..., _Result], *arguments: object) -> "asyncio.Future[_Result]":
        """Call ``function`` on the hashing thread, which has a lower priority than payments."""
        return asyncio.wrap_future(self._hashing.submit(function, *arguments))

    def _apply_overrides(self) -> list[str]:
        """Apply the password overrides; return the users whose hash the operator has changed since."""
        outdated = []
        for name, override in self._overrides.items():
            user = self._users.get(name)
            if user is not None and user.password_hash == override.replaced_hash:
                self._users[name] = replace(user, password_hash=override.password_hash)
            elif user is not None:
                outdated.append(name)
        return outdated

    async def _verify_password(self, name: str, password: str, source: str) -> User:
        self._limiter.charge(name, source)
        # The dummy hash is computed for existing users too, so that both cases take equally long.
        user, dummy = self._users.get(name), self._dummy_hash(name)
        is_correct = await self._offload(verify_password, password, user.password_hash if user else dummy)
        if user is None or not is_correct or self._users.get(name) != user:
            raise _wrong_password(name if name in self._users else "")
        self._limiter.refund(name, source)
        return user

    def _dummy_hash(self, name: str) -> str:
        """Return a hash for an unknown user. Costs differ between users, so each name imitates a fixed one."""
        digest = hashlib.blake2b(name.encode(), digest_size=8, key=self._dummy_key).digest()
        return dummy_hash(self._hashes[int.from_bytes(digest) % len(self._hashes)])

    async def _validate_new_password(self, name: str, password: str) -> None:
        try:
            await self._offload(validate_new_password, password, {name, *self._bank_names})
        except ValueError as error:
            raise invalid_fields(("new_password", str(error))) from None

    async def _hash_new_password(self, user: User, password: str) -> str:
        new_hash = await self._offload(hash_password, password, user.password_hash)
        if self._users.get(user.name) != user:
            raise _wrong_password(user.name)
        return new_hash

    async def _change_password(self, user: User, new_hash: str, caller: Caller) -> LoginResult:
        previous = self._overrides.get(user.name)
        override = PasswordOverride(new_hash, previous.replaced_hash if previous else user.password_hash)
        changed = self._users[user.name] = replace(user, password_hash=new_hash)
        return await self._create_session(changed, caller, ended=self._sessions_of(user.name), override=override)

    # Sessions

    def _sessions_of(self, user: str) -> list[Session]:
        return list(self._sessions.get(user, {}).values())

    def _sessions_to_evict(self, user: str) -> list[Session]:
        """Return the expired sessions of ``user``, or else the oldest if a new one would exceed the limit."""
        sessions, now = self._sessions_of(user), self._clock()
        excess = max(0, len(sessions) + 1 - SESSIONS_PER_USER_MAX)
        return [session for session in sessions if session.expires_at <= now] or sessions[:excess]

    async def _create_session(
        self, user: User, caller: Caller, *, ended: Collection[Session], override: PasswordOverride | None = None
    ) -> LoginResult:
        now, token_id = self._clock(), secrets.token_hex(16)
        token, expires_at = self._tokens.issue(
            user.name, user.role, token_id=token_id, thumbprint=caller.thumbprint, now=now
        )
        session = Session(
            token_id, user.name, _credential_digest(user), caller.identity.path, caller.thumbprint, now, expires_at
        )
        await self._commit(ended=ended, created=[session], overrides={user.name: override} if override else None)
        if token_id in self._sessions[user.name]:
            self._activate(session)
        return LoginResult(token, expires_at, user.name, user.role, token_id)

    def _commit(
        self,
        *,
        ended: Collection[Session],
        created: Collection[Session] = (),
        overrides: Mapping[str, PasswordOverride | None] | None = None,
    ) -> Awaitable[None]:
        """Change the cache, and queue the same change of the database. The result need not be awaited."""
        for session in ended:
            del self._sessions[session.user][session.token_id]
            self._deadlines.pop(session.token_id, None)
        for session in created:
            self._sessions.setdefault(session.user, {})[session.token_id] = session
        for name, override in (overrides or {}).items():
            if override is None:
                del self._overrides[name]
            else:
                self._overrides[name] = override
        token_ids = [session.token_id for session in ended]
        self.on_ended(token_ids)
        commit = asyncio.ensure_future(self._queue_commit(SessionChanges(token_ids, created, overrides or {})))
        if ended:
            self._last_ending = commit
        return asyncio.shield(commit)

    def _activate(self, session: Session) -> None:
        remaining_s = min(session.expires_at - self._clock(), LIFETIME_S_MAX)
        self._deadlines[session.token_id] = self._monotonic() + remaining_s


def _wrong_password(user: str) -> Unauthenticated:
    return Unauthenticated("user or password is wrong", about=user)


def _credential_digest(user: User) -> str:
    """Return a value that changes with the user's role, password hash and ``disabled_at``, and reveals none."""
    return hashlib.sha256(f"{user.role:d} {user.password_hash}{user.disabled_at}".encode()).hexdigest()[:16]
