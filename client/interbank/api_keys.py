"""The classes that describe API keys, and their conversion from and to protobuf messages."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Self

from interbank.enums import EnumNames
from interbank.errors import InvalidArgument, invalid_field
from interbank.v1 import access_pb2
from interbank.v1 import api_key_pb2 as pb

_STATUSES = EnumNames(pb.ApiKeyStatus.items(), "API_KEY_STATUS_", unspecified="unspecified")
_SCOPE_NAMES = EnumNames(access_pb2.Scope.items(), "SCOPE_", unspecified="unspecified")
SCOPES = {
    name: access_pb2.Scope.ValueType(number)
    for number, name in _SCOPE_NAMES.items()
    if number not in (access_pb2.SCOPE_UNSPECIFIED, access_pb2.SCOPE_TILL, access_pb2.SCOPE_PAIRING)
}
"""Maps each scope that a program's key can have, such as ``read``, to its value in ``interbank.v1.Scope``."""
SCOPES_RULE = f"must be one or more of {', '.join(SCOPES)}"


def describe_scope(scope: int) -> str:
    """Return the name of an ``interbank.v1.Scope`` value, or ``scope_N`` if the value is unknown."""
    return _SCOPE_NAMES[scope]


@dataclass(frozen=True, slots=True)
class ApiKey:
    """The properties of an API key, without the secret key itself.

    `Client.api_keys` and `Client.revoke_api_key` return objects of this class.
    """

    id: str
    """The public ID of the key, which begins with ``key_``. Pass it to `Client.revoke_api_key`."""
    name: str
    """The name that the user gave the key, to describe what the key is for."""
    scopes: tuple[str, ...]
    """The key's scopes, such as ``read`` and ``pay``. `Client.create_api_key` describes what each allows."""
    status: str
    """The status of the key, which is ``active``, ``revoked``, ``expired`` or ``invalidated``.

    A key is invalidated when its user's password, role or status changes. A key that is no longer active can never
    be used again.
    """
    daily_limit_minor: int | None
    """The total that the key may pay and authorize per calendar day, in minor units.

    It is None if the key does not have the ``pay`` scope.
    """
    currency: str
    """The currency of the daily limit, as an ISO 4217 code."""
    created_at: datetime
    """The time at which the key was created, in UTC."""
    expires_at: datetime | None
    """The time at which the key expires, in UTC, or None if it never expires."""
    revoked_at: datetime | None
    """The time at which the key was revoked, in UTC, or None if it has not been revoked."""
    last_used_at: datetime | None
    """The time at which the key was last used, in UTC, or None if no use is recorded.

    After a restart of the gateway, this time can be up to 15 minutes earlier than the actual last use.
    """

    @classmethod
    def from_proto(cls, key: pb.ApiKey) -> Self:
        """Create an instance from the protobuf message ``ApiKey``."""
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
    """A newly created API key together with its secret, as returned by `Client.create_api_key`."""

    key: ApiKey
    """The properties of the new key, such as its ID and its scopes."""
    secret: str = field(repr=False)
    """The key itself, which you pass to `Client` as ``api_key``.

    Store it now, because it cannot be retrieved later.
    """

    @classmethod
    def from_proto(cls, response: pb.CreateApiKeyResponse) -> Self:
        """Create an instance from the response of the ``CreateApiKey`` RPC."""
        return cls(ApiKey.from_proto(response.api_key), response.secret)


def creation_request(
    password: str,
    name: str,
    scopes: str | Iterable[str],
    daily_limit_minor: int | None,
    expires_in: timedelta | None,
) -> pb.CreateApiKeyRequest:
    """Build the request that creates an API key. Raises `InvalidArgument` if an argument is invalid."""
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
    except TypeError, ValueError, AttributeError:  # the message might repeat the password
        raise InvalidArgument("an argument for the new API key has the wrong type or is out of range") from None
    return request
