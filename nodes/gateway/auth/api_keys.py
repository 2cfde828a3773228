"""Verifies the API key on each call, and tracks when each key was last used.

A user's record is read from the database when one of the user's keys is first presented in a term. From then on,
the registry replaces the cached record at each change, before the change is confirmed. A cached key therefore
never outlives its revocation.

Calls with unknown keys are rate-limited by source address. A key cannot be guessed, so the limit exists only to
protect the database, and it never rejects a valid key. A cached key is not affected at all, and the first call
with any other valid key is delayed by `_LOOKUP_DELAY_S`. An attacker therefore cannot lock out customers who share
the attacker's address.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import json

from interbank.api_key_format import digest_api_key, user_of_api_key
from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import LeakyBuckets, source_of
from nodes.core.roles import Scope
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import RunQuery
from nodes.gateway.registry.live import LiveRegistry
from nodes.rpc.context import Principal
from nodes.rpc.errors import RETRY_AFTER_S, ResourceExhausted, Unauthenticated, Unavailable
from nodes.security.tokens import LIFETIME_S_MAX, TokenIssuer
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites, key_uses_note

FAILURES_PER_SOURCE = 24
_FAILURE_INTERVAL_S = 2.0
_SOURCES_MAX = 10_000
_LOOKUP_DELAY_S = 1.0
_STORE_USE_INTERVAL_S = 900
_UNKNOWN = "the API key is not known here: check that it belongs to this cluster, or create a new one"
_ENDINGS = {
    KeyStatus.REVOKED: "was revoked",
    KeyStatus.EXPIRED: "has expired",
    KeyStatus.INVALIDATED: (
        "was invalidated when its user added a first passkey, or when the user's password, role or status changed"
    ),
}


def untrusted_clock() -> Unavailable:
    """Return the error for a credential whose expiry cannot be checked."""
    message = (
        "the gateway cannot check whether your credentials have expired until the banks have confirmed that its"
        " clock is correct; retry later"
    )
    return Unavailable(message, retry_after_s=RETRY_AFTER_S)


class ApiKeyVerifier:
    """Verifies API keys. Await `admit` once for each call, and then call `authenticate` as often as needed.

    ``clock`` returns Unix time, and ``monotonic`` returns seconds on a monotonic clock.
    """

    def __init__(
        self,
        registry: LiveRegistry,
        tokens: TokenIssuer,
        query: RunQuery,
        clock: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self.on_ended: Callable[[list[str]], None] = lambda _: None
        """Called with the IDs of keys that may have become invalid before their expiry."""
        self.on_user: Callable[[User], None] = lambda _: None
        """Called with a user's record before the user's first key is accepted, and whenever the record changes."""
        self._registry = registry
        self._tokens = tokens
        self._query = query
        self._clock = clock
        self._failures = LeakyBuckets(monotonic, leak_rate=1 / _FAILURE_INTERVAL_S, max_keys=_SOURCES_MAX)
        self._users: dict[str, User] = {}
        self._keys: dict[str, tuple[User, ApiKey]] = {}
        """The keys of those users, by digest."""
        self._expiries_us: dict[str, int] = {}
        self._used_at_s: dict[str, int] = {}
        self._stored_at_s: dict[str, int] = {}
        """This dictionary and the two above it are indexed by key ID."""
        registry.on_changed.append(self._use_changes)

    async def admit(self, secret: str, host: str) -> None:
        """Look up the API key that a caller at the IP address ``host`` presents, and cache it.

        Raises `Unauthenticated` if the key is unknown, or `ResourceExhausted` if the address has presented too
        many unknown keys. Raises `Unavailable` until the registry is open.
        """
        digest = digest_api_key(secret)
        if digest in self._keys:
            return
        source = source_of(host)
        try:
            name = user_of_api_key(secret)
        except ValueError as error:
            raise self._count_failure(source, str(error)) from None
        self._registry.require_open()
        if self._wait_s(source) > 0:
            await asyncio.sleep(_LOOKUP_DELAY_S)
        await self._query(partial(self._load, name, digest))
        if digest not in self._keys:
            raise self._count_failure(source, _UNKNOWN)

    def authenticate(self, secret: str) -> Principal:
        """Return the user of a key that `admit` has cached, and record that the key was used.

        Raises `Unauthenticated` if the key is no longer valid.
        """
        if (found := self._keys.get(digest_api_key(secret))) is None:
            raise Unauthenticated(_UNKNOWN)
        (user, key), now = found, self._clock()
        if key.expires_at_us and not clock.verdict().is_trusted:
            raise untrusted_clock()
        key_id, status = key.id, user.status_of(key, int(now * 1e6))
        if status in _ENDINGS:
            raise Unauthenticated(f"the API key {key_id} {_ENDINGS[status]}: create a new one", about=user.name)
        if not user.is_enabled:
            raise Unauthenticated(f"the user {user.name} is disabled: contact the operator", about=user.name)
        if not self._registry.admits(user):
            raise Unauthenticated(
                f"the login provider of {user.name} was withdrawn from this cluster, so the API key is not"
                " accepted: contact the bank",
                about=user.name,
            )
        self._used_at_s[key_id] = now_s = int(now)
        if now_s - self._stored_at_s.get(key_id, 0) >= _STORE_USE_INTERVAL_S:
            self._stored_at_s[key_id] = now_s
            self._query(partial(self._store_uses, user.name))  # the call does not wait for it
        # A bank sees a till's undo as an ordinary refund. Only the gateway has the records to enforce its limits.
        scopes = (Scope.REFUNDS,) if Scope.TILL in key.scopes else key.scopes
        bank_token = self._tokens.api_key_bank_token(user.name, user.role, scopes, now, user.enrolled_by)
        return Principal(user.name, user.role, key_id, bank_token, key.scopes)

    def recheck(self) -> None:
        """Report to ``on_ended`` the keys that a change to the OIDC providers has invalidated."""
        if ended := [
            key.id for user, key in self._keys.values() if user.identity and not self._registry.admits(user)
        ]:
            self.on_ended(ended)

    def remaining_s(self, key_id: str) -> float:
        """Return the seconds until a key must be authenticated again, or 0 if the key ID is unknown."""
        if key_id not in self._expiries_us:
            return 0
        return min(LIFETIME_S_MAX, (self._expiries_us[key_id] or math.inf) / 1e6 - self._clock())

    async def read_uses(self, user: User, state: GatewayState) -> dict[str, int]:
        """Return the Unix time at which each of a user's keys was last used, by key ID.

        Keys that have never been used are omitted. Call this in an engine query.
        """
        stored = json.decode(
            await state.store.registry.note(key_uses_note(user.name)) or "{}", type=dict[str, int]
        )
        uses = {key.id: self._used_at_s.get(key.id) or stored.get(key.id, 0) for key in user.api_keys}
        return {key_id: at_s for key_id, at_s in uses.items() if at_s}

    async def _store_uses(self, name: str, state: GatewayState) -> None:
        """Store the times of last use in a note. The hash chain does not cover notes, so it does not grow."""
        note = json.encode(await self.read_uses(self._users[name], state)).decode()
        await state.store.commit(GatewayChanges(registry=RegistryWrites(notes={key_uses_note(name): note})))

    async def _load(self, name: str, digest: str, state: GatewayState) -> None:
        """Cache a user. This runs in an engine query, so that no change is missed between reading and caching."""
        user = (await state.store.registry.load_users([name])).get(name)
        if user and any(key.digest == digest for key in user.api_keys):
            self._remember(user)

    def _use_changes(self, users: Sequence[User]) -> None:
        for user in users:
            if old := self._users.get(user.name):
                self._remember(user)
                self.on_ended([key.id for key in old.api_keys])

    def _remember(self, user: User) -> None:
        digests = {key.digest for key in user.api_keys}
        for key in self._users.get(user.name, user).api_keys:
            if key.digest not in digests:
                del self._keys[key.digest], self._expiries_us[key.id]
                self._used_at_s.pop(key.id, None)
                self._stored_at_s.pop(key.id, None)
        self._users[user.name] = user
        for key in user.api_keys:
            self._keys[key.digest], self._expiries_us[key.id] = (user, key), key.expires_at_us
        self.on_user(user)

    def _wait_s(self, source: str) -> float:
        return (self._failures.add(source, 0) + 1 - FAILURES_PER_SOURCE) * _FAILURE_INTERVAL_S

    def _count_failure(self, source: str, message: str) -> Unauthenticated | ResourceExhausted:
        if (wait_s := self._wait_s(source)) > 0:
            return ResourceExhausted(
                f"too many invalid API keys from this address; {message}", retry_after_s=wait_s
            )
        self._failures.add(source)
        return Unauthenticated(message)
