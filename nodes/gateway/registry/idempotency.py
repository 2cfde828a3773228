"""Recognizes a repeated request to add, change, secure or offboard a user, and refuses any other reuse of its key.

All operators, users and methods share one space of keys. A key is stored in the user record that its request
wrote. Those records are never deleted, so a key survives everything that the change itself survives.
"""

import hmac
from hashlib import sha256
from typing import NamedTuple

from google.protobuf.json_format import MessageToDict
from msgspec import json
from msgspec.structs import replace

from interbank.names import fold_user
from interbank.v1.admin_pb2 import AddUserRequest, ChangeUserRequest, OffboardUserRequest, SecureUserRequest
from nodes.core.users.registry import Fingerprint, Task, User
from nodes.gateway.batch import GatewayState
from nodes.gateway.fields import KEY_RULE, check_field, is_key
from nodes.rpc.errors import idempotency_conflict

KeyedRequest = AddUserRequest | ChangeUserRequest | SecureUserRequest | OffboardUserRequest


class KeyUse(NamedTuple):
    """What the registry knows about a request's idempotency key."""

    fingerprint: Fingerprint | None
    """The value to store with the request's change, or None if the request has no key."""
    earlier: User | None
    """The record that the same request wrote earlier, or None if the request is not a repeat."""
    begun: User | None = None
    """The newest record that the same request wrote while some of its steps were left, if there is one."""

    @property
    def partial_fingerprint(self) -> Fingerprint | None:
        """The value to store with a step that is not the last, so that a repeat does not appear to be finished."""
        return self.fingerprint and replace(self.fingerprint, is_partial=True)

    def is_superseded(self, user: User) -> bool:
        """Return whether the request is a repeat, and the user's credentials have changed since it first ran.

        Such a repeat must not revoke the sessions and mandates that were created with the new credentials.
        """
        return self.earlier is not None and self.earlier.credential_digest != user.credential_digest


async def check_key(request: KeyedRequest, state: GatewayState) -> KeyUse:
    """Look up a request's idempotency key. Call this in the engine query that makes the change.

    Raises `InvalidArgument` if the key is malformed, and `FailedPrecondition` if a different request has used it.
    """
    check_field("idempotency_key", is_key(request.idempotency_key), KEY_RULE)
    if not request.idempotency_key:
        check_field("idempotency_key", not _task_of(request), "is required for a request that has several steps")
        return KeyUse(None, None)
    fingerprint = _fingerprint(request)
    records = await state.store.registry.find_key_uses(fingerprint.key)
    if any(user.fingerprint and user.fingerprint.request != fingerprint.request for user in records):
        raise idempotency_conflict(
            "idempotency_key",
            "this idempotency key was already used for a different request, so nothing was changed:"
            " use a new key, or reload the form",
        )
    use = KeyUse(fingerprint, next((user for user in records if user.fingerprint == fingerprint), None))
    begun = (user for user in reversed(records) if user.fingerprint == use.partial_fingerprint)
    return use._replace(begun=next(begun, None))


def _task_of(request: KeyedRequest) -> Task | None:
    if isinstance(request, SecureUserRequest) and request.invite:
        return Task.REPLACE_LOGIN
    if isinstance(request, AddUserRequest) and request.float_minor:
        return Task.ADD_CASHIER
    return Task.OFFBOARD if isinstance(request, OffboardUserRequest) else None


def _fingerprint(request: KeyedRequest) -> Fingerprint:
    # As with a transaction, a different person may repeat an operator's request.
    fields = MessageToDict(request, preserving_proto_field_name=True)
    fields |= {"name": fold_user(request.name), "actor": "", "operator_password": ""}
    content = json.encode([request.DESCRIPTOR.name, fields], order="sorted")
    return replace(fingerprint_of(request.idempotency_key, content), task=_task_of(request))


def fingerprint_of(key: str, content: bytes) -> Fingerprint:
    """Return the fingerprint of a request that has an idempotency key and the given content."""
    secret = key.encode()
    return Fingerprint(sha256(secret).hexdigest()[:32], hmac.new(secret, content, sha256).hexdigest()[:32])
