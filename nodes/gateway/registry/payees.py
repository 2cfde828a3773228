"""Tells a payer who owns an account, without letting anyone collect the members' names quickly.

See docs/how-to/http.md.
"""

from collections.abc import Callable
from typing import NamedTuple

from cachetools import LRUCache

from interbank.v1 import payment_pb2 as pb
from nodes.common.scheduling.rate_limits import LeakyBuckets
from nodes.core.users.display_names import shorten_name
from nodes.core.users.registry import User
from nodes.rpc.errors import ResourceExhausted
from nodes.storage.registry_tables import RegistryReader


class _Allowance(NamedTuple):
    burst: int
    interval_s: int


_PERSON = _Allowance(burst=30, interval_s=600)
_MERCHANT = _Allowance(burst=100, interval_s=10)
"""The operator has vouched for a merchant, and a cashier must keep up with a queue of members."""
_MISS_COST = 2
_REMEMBERED_MAX = 100_000


class PayeeDirectory:
    """Looks up payees, with a rate limit for each user. ``clock`` returns the time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._buckets = {
            allowance: LeakyBuckets(clock, leak_rate=1 / allowance.interval_s, max_keys=_REMEMBERED_MAX)
            for allowance in (_PERSON, _MERCHANT)
        }
        self._charged = LRUCache[tuple[str, str], bool](_REMEMBERED_MAX)

    async def look_up(self, reader: RegistryReader, payer: str, user: str, bank: str) -> pb.LookUpPayeeResponse:
        """Describe the account ``user@bank`` to ``payer``, or raise `ResourceExhausted`. Call it in a query."""
        users, account = await reader.load_users({payer, user}), f"{user}@{bank}"
        owner = users.get(user)
        # An account with the same user name at another bank can belong to someone else.
        if owner is None or owner.account_at(bank) is None:
            self._charge(users[payer], account, _MISS_COST)
            return pb.LookUpPayeeResponse(account=account, kind=pb.PAYEE_KIND_UNLISTED)
        if owner.merchant:
            return pb.LookUpPayeeResponse(account=account, kind=pb.PAYEE_KIND_MERCHANT, name=owner.merchant.name)
        if user != payer:  # Even without a name. Otherwise a refusal would reveal that the account does not exist.
            self._charge(users[payer], account, 1)
        name = (await reader.load_display_names([user])).get(user, "")
        return pb.LookUpPayeeResponse(account=account, kind=pb.PAYEE_KIND_PERSON, name=shorten_name(name))

    def _charge(self, payer: User, account: str, cost: int) -> None:
        if self._charged.get((payer.name, account)):
            return
        allowance = _MERCHANT if payer.merchant else _PERSON
        bucket = self._buckets[allowance]
        if (excess := bucket.add(payer.name, 0) + 1 - allowance.burst) > 0:
            raise ResourceExhausted(
                "you have looked up too many payees; try again later",
                retry_after_s=excess * allowance.interval_s,
                reason="TOO_MANY_LOOKUPS",
            )
        bucket.add(payer.name, cost)
        self._charged[payer.name, account] = True
