"""Login through an OpenID Connect provider, using the authorization code flow with PKCE.

Anyone can begin a login, so the gateway stores nothing for a login in progress. Instead, the browser keeps a
*ticket*, which consists of the time, a random value, and an HMAC that ties both to the provider and the redirect
URI. The state, the nonce and the PKCE verifier are derived from the ticket. The HMAC key exists only in memory,
for the current term, and the gateway remembers which tickets have been used in that term. An ID token is therefore
accepted only once, because after a failover no valid ticket produces its nonce.

Every login asks the provider to authenticate the user again (``prompt=login``, ``max_age=0``). The token's
``auth_time`` must confirm this, unless the provider's `nodes.core.users.providers.FreshLogin` setting relaxes the
check.

In a mix-up attack, a hostile provider redirects the browser to another provider in the hope of receiving that
provider's authorization code. To prevent this, each provider has its own redirect URI, and the ``iss`` parameter
is checked if the provider sends it.

Source: OpenID Connect Core 1.0, section 3.1; RFC 7636; RFC 9700, section 4.4.
"""

import hmac
import secrets
import time
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256

from cachetools import TTLCache
from msgspec import json

from interbank.v1 import oidc_pb2 as pb
from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import source_of
from nodes.core.users.providers import STAFF, TICKET_LIFETIME_S, Provider
from nodes.core.users.registry import ProviderIdentity, User, identity_at
from nodes.gateway.auth.session_scope import SessionScope
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import RunQuery
from nodes.gateway.registry.live import LiveRegistry, secret_note
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, ResourceExhausted, Unauthenticated, Unavailable
from nodes.rpc.fair_queue import FairQueue
from nodes.security.id_tokens import IdTokenError, UnknownKey, has_subject_claims, read_subject, verify_id_token
from nodes.security.outgoing_proxy import Proxy
from nodes.security.provider_client import CodeRefused, ProviderClient, ProviderError

_USED_TICKETS_MAX = 20_000
_IN_FLIGHT_MAX, _IN_FLIGHT_PER_SOURCE = 64, 8
"""These three limits apply to each provider separately."""


class _Party:
    """The gateway's state for one provider. It is separate, so one provider cannot exhaust another's limits."""

    def __init__(self, provider: Provider, monotonic: Callable[[], float], proxy: Proxy | None) -> None:
        self.client = ProviderClient(provider, monotonic, proxy)
        self.queue = FairQueue(_IN_FLIGHT_MAX, _IN_FLIGHT_PER_SOURCE)
        self.used = TTLCache[str, None](_USED_TICKETS_MAX, TICKET_LIFETIME_S, monotonic)
        self._key = secrets.token_bytes(32)

    def derive(self, *values: str) -> str:
        return _encode(hmac.digest(self._key, json.encode(values), "sha256"))


class OidcLogins:
    """Handles the OIDC logins of one term. Call `close` when the term ends.

    ``clock`` returns Unix time, and ``monotonic`` returns seconds on a monotonic clock.
    """

    def __init__(
        self,
        registry: LiveRegistry,
        query: RunQuery,
        proxy: Proxy | None,
        *,
        clock: Callable[[], float] = clock.real_s,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.proxy = proxy
        self._registry = registry
        self._query = query
        self._clock = clock
        self._monotonic = monotonic
        self._started_s = monotonic()
        self._parties: dict[str, _Party] = {}

    def close(self) -> None:
        """Stop the providers' threads."""
        for party in self._parties.values():
            party.client.close()

    async def begin(self, request: pb.BeginLoginRequest, host: str) -> pb.BeginLoginResponse:
        """Begin a login for the browser at the IP address ``host``. Raises `RpcError`."""
        async with self._calling(request.provider, host) as party:
            endpoint = (await party.client.discover()).authorization_endpoint
        payload = f"{int(self._monotonic() - self._started_s)}.{secrets.token_hex(16)}"
        ticket = f"{payload}.{party.derive('ticket', payload, request.redirect_uri)}"
        state, nonce, verifier = (party.derive(name, ticket) for name in ("state", "nonce", "verifier"))
        challenge = _encode(sha256(verifier.encode()).digest())
        url = party.client.authorization_url(endpoint, request.redirect_uri, state, nonce, challenge)
        return pb.BeginLoginResponse(authorization_url=url, ticket=ticket)

    async def complete(self, request: pb.CompleteLoginRequest, host: str, scope: SessionScope) -> User:
        """Complete a login, mark its ticket as used, and return the user.

        Raises `RpcError` if the login fails, or if the user is unknown or disabled.
        """
        async with self._calling(request.provider, host) as party:
            provider, since = party.client.provider, self._clock() - self._check_ticket(party, request)
            discovery = await party.client.discover()
            has_issuer = request.issuer or discovery.authorization_response_iss_parameter_supported
            if has_issuer and request.issuer != provider.issuer:
                raise Unauthenticated(f"the login response did not come from {_describe(provider.name)}")
            subject = await self._redeem(party, request, since)
        identity = identity_at(provider, subject)
        user = await self._query(partial(_find_user, identity))
        if user is None or not scope.admits(user):
            remedy = "an operator" if provider.name == STAFF else provider.name
            raise Unauthenticated(
                f"your login is valid, but you are not a user here: ask {remedy} to add you",
                audit_fields={"provider": provider.name, "claim": identity.claim, "subject": subject},
                reason="NOT_A_USER",
            )
        if not self._registry.admits(user):
            raise Unauthenticated(
                f"the user {user.name} was disabled or removed", about=user.name, reason="NOT_A_USER"
            )
        self._check_ticket(party, request)  # again, and nothing suspends until it is marked
        if len(party.used) >= _USED_TICKETS_MAX:  # to forget one would allow its replay
            raise ResourceExhausted(
                "too many logins have been made recently; retry later", retry_after_s=RETRY_AFTER_S
            )
        party.used[request.ticket] = None
        return user

    def _check_ticket(self, party: _Party, request: pb.CompleteLoginRequest) -> float:
        """Return the age in seconds of a ticket that can still be used."""
        payload, _, signature = request.ticket.rpartition(".")
        if not _is_equal(signature, party.derive("ticket", payload, request.redirect_uri)):
            raise Unauthenticated("this login was interrupted, or was not started here: log in again")
        if not _is_equal(request.state, party.derive("state", request.ticket)):
            raise Unauthenticated(
                "the provider's response does not belong to the login that this browser started: log in again"
            )
        if request.ticket in party.used:
            raise Unauthenticated("this login has been used already: log in again")
        age_s = self._monotonic() - self._started_s - int(payload.partition(".")[0])
        if age_s >= TICKET_LIFETIME_S:
            raise Unauthenticated(f"this login took more than {TICKET_LIFETIME_S // 60} minutes: log in again")
        return age_s

    async def _redeem(self, party: _Party, request: pb.CompleteLoginRequest, since: float) -> str:
        """Return the subject of the person for whom the provider has issued the code."""
        client, provider, secret = party.client, party.client.provider, ""
        if provider.has_secret:
            secret = await self._query(lambda state: state.store.registry.note(secret_note(provider)))
            if not secret:
                raise ProviderError(
                    "requires a client secret that the gateway does not have: ask the operator to run `cluster"
                    " apply`"
                )
        verifier, nonce = (party.derive(name, request.ticket) for name in ("verifier", "nonce"))
        tokens = await client.redeem(request.code, request.redirect_uri, verifier, secret)
        verify = partial(verify_id_token, tokens.id_token or "", provider, nonce=nonce, since=since)
        try:
            claims = verify(await client.keys(), now=self._clock())
        except UnknownKey:
            claims = verify(await client.keys(is_outdated=True), now=self._clock())
        if not has_subject_claims(claims, provider):
            # In this flow, a provider may keep the claims of further scopes out of the ID token. The two sets are
            # not merged, so that one address is never paired with the verification of another.
            claims = await client.fetch_userinfo(tokens, claims["sub"]) or claims
        return read_subject(claims, provider)

    @asynccontextmanager
    async def _calling(self, name: str, host: str) -> AsyncIterator[_Party]:
        """Provide a provider's party, within its limits, and turn its failures into `RpcError`."""
        self._registry.require_open()
        if (provider := self._registry.providers.get(name)) is None:
            raise NotFound("there is no such login provider: choose another way to log in")
        party = self._parties.get(name)
        if party is None or party.client.provider != provider:
            if party:
                party.client.close()
            party = self._parties[name] = _Party(provider, self._monotonic, self.proxy)
        try:
            async with party.queue.turn(source_of(host)):
                yield party
        except IdTokenError as error:
            raise Unauthenticated(f"the ID token from {_describe(name)} {error}", cause=_cause_of(error)) from None
        except CodeRefused as error:
            raise Unauthenticated(f"{_describe(name)} {error}", cause=_cause_of(error)) from None
        except ProviderError as error:
            raise Unavailable(
                f"{_describe(name)} {error}", retry_after_s=RETRY_AFTER_S, cause=_cause_of(error)
            ) from None


async def _find_user(identity: ProviderIdentity, state: GatewayState) -> User | None:
    users = await state.store.registry.find_subjects(identity.provider, [identity.subject])
    matches = [user for user in users if user.identity == identity]
    return matches[0] if len(matches) == 1 else None  # a recovery from incomplete logs could leave two


def _describe(name: str) -> str:
    return "the login provider for staff" if name == STAFF else f"the login provider of {name}"


def _encode(value: bytes) -> str:
    return urlsafe_b64encode(value).decode().rstrip("=")


def _is_equal(presented: str, expected: str) -> bool:
    return hmac.compare_digest(presented.encode(), expected.encode())


def _cause_of(error: IdTokenError | ProviderError) -> str:
    """Return the details that only an operator may see: the underlying error, and any advice."""
    advice = error.advice if isinstance(error, ProviderError) else ""
    return "; ".join(str(part) for part in (error.__cause__, advice) if part)
