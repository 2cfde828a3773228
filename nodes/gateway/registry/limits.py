"""Passes the registry's payment limits to the limiter (`nodes.core.limits`), and reports their usage.

A user can pay only if they have a session, have presented an API key, or are being charged under a mandate. The
limiter therefore needs the limits of those users only. It knows all merchants, because a stall is paid without a
session.
"""

import heapq
import time
from collections.abc import Iterable, Iterator, Mapping

from interbank.money import format_amount
from interbank.v1 import operator_pb2 as pb
from nodes.core.limits import CAP_WARNING, Limiter, UserLimits
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.registry import NO_LIMITS, User
from nodes.telemetry.warning_codes import WarningCode, add_warning

_USERS_SHOWN = 5
_USERS_RANKED_PER_S = 10_000
"""Ranking delays payments by about 1 µs for each user who has a limit, so it is repeated less often for many."""


class ConfiguredLimits:
    """The payment limits that apply during one term. Amounts are in ``currency``.

    Each of the ``defaults`` applies to every user who has no such limit of their own.
    """

    def __init__(self, limiter: Limiter, currency: str, defaults: UserLimits = NO_LIMITS) -> None:
        self._defaults = defaults
        self._currency = currency
        self._limiter = limiter
        self._users: dict[str, UserLimits] = {}
        self._nearest: list[str] = []
        self._near_count = 0
        self._rank_at_s = 0.0
        self._api_keys: dict[str, dict[str, int]] = {}
        limiter.users, limiter.api_keys = self._users, self._api_keys

    def use_user(self, user: User) -> None:
        """Set the limits of a user who has or is about to get a session or an API key, or who is being charged."""
        may_revoke = user.is_enabled and user.role is Role.CUSTOMER
        (self._limiter.disabled.discard if may_revoke else self._limiter.disabled.add)(user.name)
        if user.api_keys:
            self._api_keys[user.name] = {key.id: key.daily_limit_minor for key in user.api_keys}
        if (limits := self._defaults.overridden_by(user.limits)) != NO_LIMITS:
            self._users[user.name] = limits
        elif self._users.pop(user.name, None) and user.name in self._nearest:
            self._nearest.remove(user.name)

    def use_merchants(self, users: Iterable[User]) -> None:
        """Record which of these users are now cashiers, and which are stalls."""
        for user in users:
            self._limiter.cashiers.discard(user.name)
            self._limiter.stalls.discard(user.name)
            if user.merchant and user.merchant.is_cashier:
                self._limiter.cashiers.add(user.name)
            elif user.merchant:
                self._limiter.stalls.add(user.name)

    def use_banks(self, banks: Mapping[str, Bank]) -> None:
        """Replace the net debit caps of all banks."""
        self._limiter.caps = {
            name: bank.net_debit_cap_minor for name, bank in banks.items() if bank.net_debit_cap_minor is not None
        }

    def describe(self, status: pb.GetStatusResponse) -> None:
        """Add the usage of the limits to a leader's status, with a warning for each cap that is nearly reached."""
        limiter, gateway, currency = self._limiter, status.gateway, self._currency
        gateway.currency = currency
        for bank, cap_minor in sorted(limiter.caps.items()):
            used_minor = limiter.net_debit_minor(bank)
            gateway.net_debit_caps.add(name=bank, limit_minor=cap_minor, used_minor=used_minor)
            if used_minor >= cap_minor * CAP_WARNING:
                add_warning(
                    status,
                    WarningCode.CAP_NEARLY_REACHED,
                    f"{bank} has {format_amount(max(0, cap_minor - used_minor), currency)} left of its net debit"
                    " cap, and its payments to other banks will be declined once the cap is reached: settle its"
                    " debts, or raise net_debit_cap",
                    bank,
                )
        if time.monotonic() >= self._rank_at_s:
            shares = dict(self._daily_shares(limiter))
            self._nearest = heapq.nlargest(_USERS_SHOWN, shares, key=shares.__getitem__)
            self._near_count = sum(share >= CAP_WARNING for share in shares.values())
            self._rank_at_s = time.monotonic() + len(self._users) / _USERS_RANKED_PER_S
        gateway.users_near_daily_limit = self._near_count
        for user in self._nearest:
            limit_minor, used_minor = self._users[user].per_day_minor, limiter.used_today_minor(user)
            gateway.daily_limits.add(name=user, limit_minor=limit_minor or 0, used_minor=used_minor)

    def _daily_shares(self, limiter: Limiter) -> Iterator[tuple[str, float]]:
        """Yield each user who has used some of a daily limit, and which share of it."""
        for user, limits in self._users.items():
            if limits.per_day_minor is not None and (used_minor := limiter.used_today_minor(user)):
                yield user, used_minor / max(1, limits.per_day_minor)
