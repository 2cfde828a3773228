"""The information that a service has about the current call: who is calling, and from where."""

import re
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple
from urllib.parse import unquote

import grpc

from interbank.names import Identity
from nodes.telemetry.logs import peer_name

type Context = grpc.aio.ServicerContext[Any, Any]
"""The second argument of every handler. gRPC's class is generic in its type stubs, but not at run time."""

type Metadata = Sequence[tuple[str, str | bytes]]

FORWARDED_FOR_KEY = "x-forwarded-for"
DEVICE_TOKEN_KEY = "x-device-token"  # noqa: S105 - the name of a key
"""The gRPC metadata key for the `LoginResponse.device_token` of an earlier login."""
DEVICE_NAME_KEY = "x-device-name"
"""The gRPC metadata key with which the console sets `Session.device_name` in a login."""
PASSKEY_CREDENTIAL_KEY = "x-passkey-credential"
"""The gRPC metadata key, and the console's HTTP header, for the signed response to a passkey challenge. See
passkey.proto.
"""
TEST_FAULT_KEY = "test-fault"
"""The header that a sandbox's proxy consumes. Every node refuses it, so that no test passes without its fault."""
TEST_FAULT_REFUSAL = (
    "the header Test-Fault works only at the api_url of a sandbox, so nothing was done: remove the header, or"
    " start a sandbox with `cluster sandbox up`"
)
_TRACEPARENT = re.compile("[0-9a-f-]{55}")


class Principal(NamedTuple):
    """An authenticated user. ``role`` is an interbank.v1.Role."""

    user: str
    role: int
    token_id: str
    """The ID of the session or of the API key."""
    bank_token: str = ""
    """The token that banks receive with this user's payments (see `nodes.security.tokens`)."""
    scopes: tuple[int, ...] | None = None
    """The scopes of the API key, as interbank.v1.Scope values, or None for a session."""
    is_for_approval: bool = False
    """Whether the token is restricted to the methods that the approval page needs."""
    needs_passkey: bool = False
    """Whether this is the session of a user who has a passkey. Such a session has no ``bank_token``, so that banks
    reject any of its transactions that the passkey has not confirmed.
    """
    must_add_passkey: bool = False
    """Whether the user is a staff member who must add a passkey before doing anything else."""

    @property
    def api_key_id(self) -> str:
        """The ID of the API key, or an empty string for a session."""
        return "" if self.scopes is None else self.token_id


class Caller(NamedTuple):
    """An authenticated caller: its certificate, and its user if the method requires a session."""

    identity: Identity
    thumbprint: str
    principal: Principal | None
    token: str = ""
    """The bearer token or API key that authenticated the principal. It must never be sent to a bank."""
    revoked_before: int = 0
    """The time before which certificates of this identity are revoked, from the revocation list, or 0 if none are.
    """
    host: str = ""
    """The caller's IP address, as returned by `peer_host`."""
    approver: Caller | None = None
    """The second operator, if this call carries out a proposal that the caller made and that operator accepted."""
    passkey_credential: str = ""
    """The unverified value of `PASSKEY_CREDENTIAL_KEY`, if the principal needs a passkey."""
    device_token: str = ""
    """The unverified value of `DEVICE_TOKEN_KEY`, if the caller is the console."""
    device_name: str = ""
    """The value of `DEVICE_NAME_KEY`, if the caller is the console."""

    @property
    def binding(self) -> str:
        """The value to which the caller's tokens are bound. This is normally the certificate's thumbprint.

        The console is an exception, because each of its replicas may have its own certificate. The console's
        tokens are bound to its identity instead, and stay valid until any of its certificates is revoked.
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
"""The caller's IP address, as reported by the proxy that forwarded the current call."""


def current_caller() -> Caller:
    """Return the caller of the current call."""
    return _caller.get()


def current_principal() -> Principal:
    """Return the user who made the current call. The method's access rule must list at least one role."""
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
