"""Finds the users who can log in with a demo password.

The options list the users who were created with one, but only the gateway knows whether a password has
been changed since.
"""

from collections.abc import Collection, Iterable, Sequence

from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from nodes.core.users.registry import digest_password
from nodes.http_server.gateway import Gateway
from nodes.security.demo_passwords import DEMO_HASHES
from nodes.web.options import DemoUser

_Match = pb.MatchUsersResponse.Match


async def working_demo_users(gateway: Gateway, declared: Collection[DemoUser]) -> list[_Match]:
    """Return the users in ``declared`` who can still log in with their declared password. Raises `ClientError`."""
    matches = await _match(gateway, ((user.name, user.password_digest) for user in declared)) if declared else ()
    return [user for user in matches if not user.is_disabled]


async def has_supplied_password(gateway: Gateway, name: str) -> bool:
    """Return whether a user's password hash is one from the project's example users.json. Raises `ClientError`."""
    return bool(await _match(gateway, ((name, digest_password(each)) for each in DEMO_HASHES.values())))


async def _match(gateway: Gateway, digests: Iterable[tuple[str, str]]) -> Sequence[_Match]:
    request = pb.MatchUsersRequest()
    for name, digest in digests:
        request.candidates.add(name=name, password_digest=digest)
    return (await gateway.call(request, deadlines.peer_call_s)).users
