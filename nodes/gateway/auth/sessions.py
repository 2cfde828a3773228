"""Logins: a password becomes a token, and a token a login, until it expires or is ended.

A stranger learns only whether user and password are right together. For an unknown user the same work is done and
the same error returned. Some users' hashes may be costlier than others, so the work for an unknown name imitates
that for one of the users, always the same one per name. The hash, argon2id, is computed on a thread of lower
priority than the payments', with a short queue. Beyond that queue logins are refused, so that a flood of logins
takes neither memory nor CPU time from payments.

A login is valid while it is on record (`nodes.storage.sqlite.sessions`), which is durable before anybody is
told. A
logout or a new password removes it, and so does the removal, disabling or change of role of its user. The users
file is reloaded when it changes, so all of that takes effect at the next call. It is final, even if the change to
the file is reverted.

Users who give their password may choose another one. It is stored separately, because the users file belongs to
the operator. A later change to that file takes precedence.
"""

import asyncio
import hashlib
import os
import secrets
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import grpc

from interbank.names import USER_NAME_RULE, is_user_name
from nodes.common.limits import FairSemaphore
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.gateway.auth.tokens import TokenIssuer, refuse_token
from nodes.gateway.auth.users import Users
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.rpc.interceptors.limits import ConcurrencyLimit
from nodes.security.passwords import (
    PASSWORD_RULE,
    find_weakness,
    hash_password,
    is_password,
    make_decoy,
    verify_password,
)
from nodes.security.tokens import LIFETIME_S_MAX
from nodes.security.users import User
from nodes.storage.sqlite.sessions import NewPassword, PasswordOverride, Session, SessionStore

Answer = TypeVar("Answer")

_LOGINS_MAX = 64
"""Logins in progress, including queued ones; one certificate may have half of them."""
_LOGINS_OF_USER_MAX = 1000
"""Valid logins of one user; one more ends the oldest."""
_NICER_BY = 5
"""Leaves logins at least a quarter of a CPU when everything else wants all of it: each takes 0.1 s then."""


@dataclass(frozen=True, slots=True)
class LoginResult:
    """The answer to a login; ``expires_at`` is in seconds since 1970."""

    token: str = field(repr=False)
    expires_at: float
    user: str
    role: int
    token_id: str


class SessionManager:
    """All logins of the gateway. For one event loop; `close` ends its threads.

    ``clock`` returns seconds since 1970; ``steady_clock`` returns seconds that never go back.
    """

    def __init__(
        self,
        users: Users,
        tokens: TokenIssuer,
        records: SessionStore,
        *,
        clock: Callable[[], float] = time.time,
        steady_clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tokens = tokens
        self._clock = clock
        self._steady_clock = steady_clock
        self._throttle = LoginLimiter(steady_clock)
        self._records = records
        self._own_passwords = records.own_passwords()
        self._held: dict[str, dict[str, Session]] = {}
        """The logins of each user by token id, oldest first; some may have expired."""
        self._ends_s: dict[str, float] = {}
        """When each of them ends, by the steady clock: setting the other one back must not revive any."""
        for login in records.logins():
            self._hold(login)
        self._threads = ThreadPoolExecutor(1, thread_name_prefix="password", initializer=_yield_to_others)
        self.use_users(users)
        self._places = ConcurrencyLimit("logins", per_identity=_LOGINS_MAX // 2, total=_LOGINS_MAX)
        # Two at once would triple the payments' latency at the 99th percentile. And an attempt in progress counts
        # as wrong until it is checked, so another could be refused because of one that is right.
        self._turn = FairSemaphore(1)

    def close(self) -> None:
        """End the threads; logins waiting for one are cancelled."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def use_users(self, users: Users) -> None:
        """Replace the users; a login ends if its user is gone or has changed."""
        self._users = {name: user for name, user in users.items() if not user.is_disabled}
        self._banks = {bank.lower() for user in users.values() for bank in user.banks}
        self._hashes = [user.password_hash for user in self._users.values()] or [
            hash_password(secrets.token_hex())
        ]
        # Derived from the users file alone: stable across restarts, and not predictable from outside.
        self._decoy_key = hashlib.sha256("".join(self._hashes).encode()).digest()
        void = self._take_own_passwords()
        changed = [
            login
            for name, held in self._held.items()
            for stamp in [_stamp(self._users.get(name))]
            for login in held.values()
            if login.user_stamp != stamp
        ]
        if void or changed:
            self._write(changed, passwords=[(name, None) for name in void])

    def _take_own_passwords(self) -> list[str]:
        """Apply the passwords that users chose; return the users whose choice the users file has overruled."""
        void = []
        for name, own in self._own_passwords.items():
            user = self._users.get(name)
            if user is not None and user.password_hash == own.instead_of:
                self._users[name] = replace(user, password_hash=own.password_hash)
            elif user is not None:
                void.append(name)
        return void

    async def log_in(self, user: str, password: str, caller: Caller, new_password: str = "") -> LoginResult:
        """Return a token for the certificate of ``caller``; raises `RpcError`.

        A ``new_password`` replaces the present one, and ends all other logins of the user.
        """
        _check_fields(user, password)
        self._throttle.require_room(user, caller.identity.uri)
        with self._places.hold(caller.identity.uri):
            async with self._turn.hold(caller.identity.uri):
                if new_password:
                    # Checked first: if it came after the present password, a refusal would confirm a guess without
                    # a trace.
                    await self._require_strong(user, new_password)
                known = await self._identify(user, password, caller.identity.uri)
                new_hash = await self._hash_new(known, new_password) if new_password else ""
        # Nothing is awaited from here on, so all that was checked still holds.
        if new_hash:
            return self._replace_password(known, new_hash, caller)
        return self._begin(known, caller, self._find_surplus(user))

    def _replace_password(self, user: User, new_hash: str, caller: Caller) -> LoginResult:
        """Record a new password with its first login, which ends all others."""
        before = self._own_passwords.get(user.name)
        own = PasswordOverride(new_hash, before.instead_of if before else user.password_hash)
        changed = replace(user, password_hash=new_hash)
        logged_in = self._begin(changed, caller, [*self._held.get(user.name, {}).values()], [(user.name, own)])
        self._users[user.name] = changed
        return logged_in

    async def _identify(self, user: str, password: str, holder: str) -> User:
        self._throttle.charge(user, holder)
        known, decoy = self._users.get(user), self._find_decoy(user)
        password_hash = known.password_hash if known else decoy
        is_right = await self._work(verify_password, password, password_hash)
        # If the user has changed in the meantime, the password that was checked is out of date.
        if known is None or not is_right or self._users.get(user) != known:
            raise _refuse_password(user if user in self._users else "")
        self._throttle.give_back(user, holder)
        return known

    async def _require_strong(self, user: str, password: str) -> None:
        weakness = await self._work(find_weakness, password, {user, *self._banks})
        if weakness:
            raise invalid_fields(("new_password", weakness))

    async def _hash_new(self, user: User, password: str) -> str:
        new_hash = await self._work(hash_password, password, user.password_hash)
        if self._users.get(user.name) != user:
            raise _refuse_password(user.name)
        return new_hash

    def _work(self, work: Callable[..., Answer], *given: Any) -> "asyncio.Future[Answer]":
        return asyncio.wrap_future(self._threads.submit(work, *given))

    def _find_surplus(self, user: str) -> list[Session]:
        """Return the expired logins of ``user``, or the oldest ones if there are too many."""
        held = [*self._held.get(user, {}).values()]
        now, too_many = self._clock(), max(0, len(held) + 1 - _LOGINS_OF_USER_MAX)
        return [each for each in held if each.expires_at <= now] or held[:too_many]

    def _begin(
        self, user: User, caller: Caller, ended: Collection[Session], passwords: Collection[NewPassword] = ()
    ) -> LoginResult:
        now, token_id = self._clock(), secrets.token_hex(16)
        token, expires_at = self._tokens.issue(
            user.name, user.role, token_id=token_id, thumbprint=caller.thumbprint, now=now
        )
        certificate = caller.identity.path, caller.thumbprint
        login = Session(token_id, user.name, _stamp(user), *certificate, now, expires_at)
        self._write(ended, [login], passwords)
        return LoginResult(token, expires_at, user.name, user.role, token_id)

    def held(self, user: str) -> list[Session]:
        """Return the valid logins of ``user``, newest first."""
        now = self._clock()
        return [login for login in self._held.get(user, {}).values() if login.expires_at > now][::-1]

    def log_out(self, login: Principal, *, everywhere: bool = False) -> None:
        """End a login, or all logins of its user, durably."""
        held = self._held.get(login.user, {})
        self._write([each for each in held.values() if everywhere or each.token_id == login.token_id])

    def _write(
        self,
        ended: Collection[Session],
        begun: Collection[Session] = (),
        passwords: Collection[NewPassword] = (),
    ) -> None:
        """Change the records, then the copy in memory."""
        self._records.write([login.token_id for login in ended], begun, passwords)
        for login in ended:
            del self._held[login.user][login.token_id], self._ends_s[login.token_id]
        for login in begun:
            self._hold(login)
        for name, own in passwords:
            self._own_passwords.pop(name, None)
            if own is not None:
                self._own_passwords[name] = own

    def _hold(self, login: Session) -> None:
        self._held.setdefault(login.user, {})[login.token_id] = login
        left_s = min(login.expires_at - self._clock(), LIFETIME_S_MAX)
        self._ends_s[login.token_id] = self._steady_clock() + left_s

    def authenticate(self, token: str, thumbprint: str) -> Principal:
        """Return the login of a token; raises `RpcError` (UNAUTHENTICATED) and nothing else."""
        login = self._tokens.verify(token, thumbprint, self._clock())
        held = self._held.get(login.user, {}).get(login.token_id)
        # A thief of the signing key has no login on record, and cannot extend one beyond what it was granted.
        if (
            held is None
            or thumbprint != held.thumbprint
            or login.expires_at > held.expires_at
            or login.role != self._users[login.user].role
            or self._ends_s[login.token_id] <= self._steady_clock()
        ):
            refuse_token("this login has ended: log in again", login.user)
        return login

    def _find_decoy(self, user: str) -> str:
        """Return the hash with which the password for an unknown user is compared."""
        picked = hashlib.blake2b(user.encode(), digest_size=8, key=self._decoy_key).digest()
        return make_decoy(self._hashes[int.from_bytes(picked) % len(self._hashes)])


def _yield_to_others() -> None:
    """Lower this thread's CPU priority; Linux keeps priorities per thread."""
    thread = threading.get_native_id()
    priority = os.getpriority(os.PRIO_PROCESS, thread)
    os.setpriority(os.PRIO_PROCESS, thread, min(19, priority + _NICER_BY))


def _check_fields(user: str, password: str) -> None:
    if not is_user_name(user):
        raise invalid_fields(("user", f"must be {USER_NAME_RULE}"))
    if not is_password(password):
        raise invalid_fields(("password", f"must be {PASSWORD_RULE}"))


def _refuse_password(about: str) -> RpcError:
    return RpcError(grpc.StatusCode.UNAUTHENTICATED, "user or password is wrong", about=about)


def _stamp(user: User | None) -> str:
    """Return a hash that changes with the user's role and password, and reveals neither; empty for no user."""
    return hashlib.sha256(f"{user.role:d} {user.password_hash}".encode()).hexdigest()[:16] if user else ""
