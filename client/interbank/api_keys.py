"""API keys as callers see them, with their protobuf conversions."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Self

from interbank.errors import InvalidArgument, invalid_field
from interbank.models import EnumNames
from interbank.v1 import access_pb2
from interbank.v1 import api_key_pb2 as pb

_STATUSES = EnumNames(pb.ApiKeyStatus.items(), "API_KEY_STATUS_", unspecified="unspecified")
_SCOPE_NAMES = EnumNames(access_pb2.Scope.items(), "SCOPE_", unspecified="unspecified")
SCOPES = {name: access_pb2.Scope.ValueType(number) for number, name in _SCOPE_NAMES.items() if number}
"""The value of interbank.v1.Scope for each name, such as ``read``."""
SCOPES_RULE = f"must be one or more of {', '.join(SCOPES)}"


def describe_scope(scope: int) -> str:
    """Return the name of a value of interbank.v1.Scope, or ``scope_N`` for one that this release does not know."""
    return _SCOPE_NAMES[scope]


@dataclass(frozen=True, slots=True)
class ApiKey:
    """An API key without its secret."""

    id: str
    name: str
    scopes: tuple[str, ...]
    status: str
    """``active``, ``revoked``, ``expired``, or ``invalidated`` by a change of the password, role or status."""
    daily_limit_minor: int | None
    """The most that it may pay and authorize in a calendar day; None without the scope ``pay``."""
    currency: str
    created_at: datetime
    expires_at: datetime | None
    revoked_at: datetime | None
    last_used_at: datetime | None

    @classmethod
    def from_proto(cls, key: pb.ApiKey) -> Self:
        """Convert a key of `ApiKeyService`."""
        return cls(
            key.id,
            key.name,
            tuple(map(describe_scope, key.scopes)),
            _STATUSES[key.status],
            key.daily_limit_minor or None,
            key.currency,
            key.created_at.ToDatetime(UTC),
            key.expires_at.ToDatetime(UTC) if key.HasField("expires_at") else None,
            key.revoked_at.ToDatetime(UTC) if key.HasField("revoked_at") else None,
            key.last_used_at.ToDatetime(UTC) if key.HasField("last_used_at") else None,
        )


@dataclass(frozen=True, slots=True)
class NewApiKey:
    """A key that has just been created. ``secret`` is the key itself, which is never shown again."""

    key: ApiKey
    secret: str = field(repr=False)

    @classmethod
    def from_proto(cls, response: pb.CreateApiKeyResponse) -> Self:
        """Convert the response of `CreateApiKey`."""
        return cls(ApiKey.from_proto(response.api_key), response.secret)


def creation_request(
    password: str,
    name: str,
    scopes: str | Iterable[str],
    daily_limit_minor: int | None,
    expires_in: timedelta | None,
) -> pb.CreateApiKeyRequest:
    """Build the request for a new key. Raises `InvalidArgument`."""
    names = [scopes] if isinstance(scopes, str) else list(scopes)
    if not names or not SCOPES.keys() >= set(names):
        raise invalid_field("scopes", SCOPES_RULE)
    try:
        request = pb.CreateApiKeyRequest(
            password=password,
            name=name,
            scopes=[SCOPES[each] for each in names],
            daily_limit_minor=daily_limit_minor or 0,
        )
        if expires_in is not None:
            request.expires_in.FromTimedelta(expires_in)
    except (TypeError, ValueError, AttributeError):  # the message might repeat the password
        raise InvalidArgument("an argument of the new key has the wrong type, or is out of range") from None
    return request
