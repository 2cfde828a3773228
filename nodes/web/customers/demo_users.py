"""Finds the users who can log in with a demo password.

The file users.json lists the users who were created with one, but only the gateway knows whether a password has
been changed since.
"""

from collections.abc import Collection, Iterable, Sequence

from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import ConfigError
from nodes.core.registry import DeclaredUser, digest_password
from nodes.http_server.gateway import Gateway
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import DEMO_HASHES, read_users, users_with_demo_password

_Match = pb.MatchUsersResponse.Match

_USERS_MAX = 100


def read_demo_users(config: ClusterConfig) -> list[DeclaredUser]:
    """Return the users who have a demo password in users.json.

    The list is empty unless cluster.yaml has ``demo: true`` and users.json can be read.
    """
    if not config.demo:
        return []
    try:
        names = users_with_demo_password(config)[:_USERS_MAX]
        return [user for user in read_users(config) if user.name in names]
    except ConfigError:
        return []


async def working_demo_users(gateway: Gateway, declared: Collection[DeclaredUser]) -> list[_Match]:
    """Return the users in ``declared`` who can still log in with their declared password. Raises `ClientError`."""
    matches = await _match(gateway, ((user.name, user.password_hash) for user in declared)) if declared else ()
    return [user for user in matches if not user.is_disabled]


async def has_supplied_password(gateway: Gateway, name: str) -> bool:
    """Return whether a user's password hash is one from the project's example users.json. Raises `ClientError`."""
    return bool(await _match(gateway, ((name, each) for each in DEMO_HASHES.values())))


async def _match(gateway: Gateway, hashes: Iterable[tuple[str, str]]) -> Sequence[_Match]:
    request = pb.MatchUsersRequest()
    for name, password_hash in hashes:
        request.candidates.add(name=name, password_digest=digest_password(password_hash))
    with gateway.connect() as stubs:
        return (await stubs.admin.MatchUsers(request, timeout=deadlines.peer_call_s)).users
