"""What a service can know about the current call: who is calling, and from where."""

import re
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import unquote

import grpc

from interbank.names import Identity
from nodes.telemetry.logs import peer_name

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
"""The second argument of every handler. gRPC's class is generic in its type stubs, but not at run time."""

Metadata: TypeAlias = "Sequence[tuple[str, str | bytes]]"

FORWARDED_FOR_KEY = "x-forwarded-for"
PASSKEY_CREDENTIAL_KEY = "x-passkey-credential"
"""The metadata, and the console's HTTP header, with the answer to a passkey's challenge (passkey.proto)."""
_TRACEPARENT = re.compile("[0-9a-f-]{55}")


class Principal(NamedTuple):
    """An authenticated user. ``role`` is an interbank.v1.Role."""

    user: str
    role: int
    token_id: str
    """The id of the session or of the API key."""
    bank_token: str = ""
    """What banks receive with this user's payments (`nodes.security.tokens`)."""
    scopes: tuple[int, ...] | None = None
    """Those of an API key, as in interbank.v1.Scope. None for a session."""
    is_for_approval: bool = False
    """Whether the token is limited to what the approval page needs."""
    needs_passkey: bool = False
    """Whether this is a session of a user who has a passkey. It has no ``bank_token``, so that no bank accepts a
    transaction from it that the passkey has not confirmed."""
    must_add_passkey: bool = False
    """Whether the user can do nothing but add the passkey that the cluster requires of staff."""

    @property
    def api_key_id(self) -> str:
        """The id of the API key; empty for a session."""
        return "" if self.scopes is None else self.token_id


class Caller(NamedTuple):
    """An authenticated caller: its certificate, and its user if the method requires a session."""

    identity: Identity
    thumbprint: str
    principal: Principal | None
    token: str = ""
    """The bearer token or API key that authenticated the principal. It must never be sent to a bank."""
    revoked_before: int = 0
    """The entry of its identity in the revocation list, or 0."""
    host: str = ""
    """Its IP address, as `peer_host` returns it."""
    approver: "Caller | None" = None
    """The second operator, if the call is a proposal of this caller that has been accepted."""
    passkey_credential: str = ""
    """The unverified value of `PASSKEY_CREDENTIAL_KEY`, if the principal needs a passkey."""

    @property
    def binding(self) -> str:
        """What its tokens are bound to: the thumbprint of its certificate, except for the console.

        Each replica of the console may have a certificate of its own, so its tokens are bound to its identity,
        until the next revocation of any of its certificates.
        """
        return f"{self.identity.path} since {self.revoked_before}" if self.identity.is_console else self.thumbprint

    @property
    def audit_fields(self) -> dict[str, str]:
        """The fields that identify this caller in the audit log."""
        fields = {"certificate": peer_name(self.identity), "thumbprint": self.thumbprint}
        if self.principal is not None:
            credential = "api_key" if self.principal.api_key_id else "session"
            fields |= {"user": self.principal.user, credential: self.principal.token_id}
        if self.approver and self.approver.principal:
            fields["approver"] = self.approver.principal.user
        if self.host:
            fields["host"] = self.host
        return fields


_caller: ContextVar[Caller] = ContextVar("caller")
forwarded_host: ContextVar[str] = ContextVar("forwarded_host", default="")
"""The caller's IP address according to the proxy that the current call came through."""


def current_caller() -> Caller:
    """Return the caller of the current call."""
    return _caller.get()


def current_principal() -> Principal:
    """Return the user of the current call, whose access rule must name roles."""
    principal = current_caller().principal
    assert principal is not None, "the access rule of this method requires no session"
    return principal


def set_caller(caller: Caller) -> None:
    """Make `current_caller` return ``caller`` for the rest of the current call."""
    _caller.set(caller)


def select_traceparent(headers: Iterable[tuple[str, str | bytes]]) -> list[tuple[str, str]]:
    """Return the W3C traceparent among metadata or HTTP headers, if it is safe to forward over gRPC."""
    found = [str(value) for key, value in headers if key == "traceparent"]
    return [("traceparent", found[0])] if len(found) == 1 and _TRACEPARENT.fullmatch(found[0]) else []


def peer_host(context: Context) -> str:
    """Return the IP address of the caller, or an empty string if the transport has none."""
    if host := forwarded_host.get():
        return host
    # gRPC gives "ipv4:127.0.0.1:50051" or "ipv6:%5B::1%5D:50051".
    scheme, _, address = unquote(context.peer()).partition(":")
    return address.rpartition(":")[0].strip("[]") if scheme in ("ipv4", "ipv6") else ""
