"""The check of the API key on each call, and the time of each key's last use.

A user's record is read when one of the user's keys is first presented in a term. From then on the registry
replaces it at each change, before the change is confirmed, so no copy of a key outlives its revocation.

Unknown keys are limited for each source address. A key cannot be guessed, so the limit only protects the
database, and it never refuses a valid key: one that is in memory is not affected, and the first call of any other
is delayed by `_LOOKUP_DELAY_S`. Attackers and customers can therefore share an address.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import json

from interbank.api_key_format import digest_api_key, user_of_api_key
from nodes.common.clock import clock
from nodes.common.limits import LeakyBuckets, source_of
from nodes.core.api_keys import ApiKey, KeyStatus
from nodes.core.registry import User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import RunQuery
from nodes.gateway.registry import Registry
from nodes.rpc.context import Principal
from nodes.rpc.errors import RETRY_AFTER_S, ResourceExhausted, Unauthenticated, Unavailable
from nodes.security.tokens import LIFETIME_S_MAX, TokenIssuer
from nodes.storage.interface import GatewayChanges
from nodes.storage.registry import RegistryWrites, key_uses_note

FAILURES_PER_SOURCE = 24
_FAILURE_INTERVAL_S = 2.0
_SOURCES_MAX = 10_000
_LOOKUP_DELAY_S = 1.0
_STORE_USE_INTERVAL_S = 900
_UNKNOWN = "the API key is not known here: check that it belongs to this cluster, or create a new one"
_ENDINGS = {
    KeyStatus.REVOKED: "was revoked",
    KeyStatus.EXPIRED: "has expired",
    KeyStatus.INVALIDATED: "ended with its user's first passkey, or a change of the password, role or status",
}


def untrusted_clock() -> Unavailable:
    """Return the error for a credential whose expiry cannot be checked."""
    message = "the gateway cannot check an expiry until its banks confirm its clock; retry later"
    return Unavailable(message, retry_after_s=RETRY_AFTER_S)


class ApiKeyVerifier:
    """Await `admit` once for each call, and then call `authenticate` as often as needed.

    ``clock`` returns Unix time, and ``monotonic`` seconds that never go back.
    """

    def __init__(
        self,
        registry: Registry,
        tokens: TokenIssuer,
        query: RunQuery,
        clock: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self.on_ended: Callable[[list[str]], None] = lambda _: None
        """Called with the ids of keys that may have ended before their expiry."""
        self.on_user: Callable[[User], None] = lambda _: None
        """Called with a user before the first key is accepted, and again at each change."""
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
        """These three are by id."""
        registry.on_changed.append(self._use_changes)

    async def admit(self, secret: str, host: str) -> None:
        """Find the key that a caller at the IP address ``host`` presents.

        Raises `Unauthenticated` if there is none, `ResourceExhausted` instead after too many such calls, and
        `Unavailable` until the registry is open.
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
        """Return the user of an admitted key, and note its use. Raises `Unauthenticated` if it has ended."""
        if (found := self._keys.get(digest_api_key(secret))) is None:
            raise Unauthenticated(_UNKNOWN)
        (user, key), now = found, self._clock()
        if key.expires_at_us and not clock.verdict().is_trusted:
            raise untrusted_clock()
        key_id, status = key.id, user.status_of(key, int(now * 1e6))
        if status in _ENDINGS:
            raise Unauthenticated(f"the API key {key_id} {_ENDINGS[status]}: create a new one", about=user.name)
        if not self._registry.admits(user):
            raise Unauthenticated(
                f"the login provider of {user.name} was withdrawn: ask the bank", about=user.name
            )
        self._used_at_s[key_id] = now_s = int(now)
        if now_s - self._stored_at_s.get(key_id, 0) >= _STORE_USE_INTERVAL_S:
            self._stored_at_s[key_id] = now_s
            self._query(partial(self._store_uses, user.name))  # the call does not wait for it
        bank_token = self._tokens.api_key_bank_token(user.name, user.role, key.scopes, now, user.enrolled_by)
        return Principal(user.name, user.role, key_id, bank_token, key.scopes)

    def recheck(self) -> None:
        """Report the keys that a change of the providers has ended."""
        if ended := [
            key.id for user, key in self._keys.values() if user.identity and not self._registry.admits(user)
        ]:
            self.on_ended(ended)

    def remaining_s(self, key_id: str) -> float:
        """Return the seconds after which a key must be authenticated again, which are 0 for an unknown id."""
        if key_id not in self._expiries_us:
            return 0
        return min(LIFETIME_S_MAX, (self._expiries_us[key_id] or math.inf) / 1e6 - self._clock())

    async def read_uses(self, user: User, state: GatewayState) -> dict[str, int]:
        """Return the Unix time of the last use of each key that has had one, by id. Call it in a query."""
        stored = json.decode(
            await state.store.registry.note(key_uses_note(user.name)) or "{}", type=dict[str, int]
        )
        uses = {key.id: self._used_at_s.get(key.id) or stored.get(key.id, 0) for key in user.api_keys}
        return {key_id: at_s for key_id, at_s in uses.items() if at_s}

    async def _store_uses(self, name: str, state: GatewayState) -> None:
        """In a note, because the hash chain keeps everything that it covers."""
        note = json.encode(await self.read_uses(self._users[name], state)).decode()
        await state.store.commit(GatewayChanges(registry=RegistryWrites(notes={key_uses_note(name): note})))

    async def _load(self, name: str, digest: str, state: GatewayState) -> None:
        """In a query, so that no change falls between the read and the time from which changes are followed."""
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
