"""The limits of users and the net debit caps of banks, as configured, and their use in the gateway's status.

`nodes.core.limits` has the rules. The caps are a JSON file of amounts, such as ``{"HDFC": "50,000.00"}``. Every
replica reloads it and users.json whether or not it leads, so a new leader starts with the last valid limits.
"""

import heapq
import json
import time
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

from pydantic import TypeAdapter

from interbank.money import format_amount, parse_amount
from interbank.names import normalize_bank
from interbank.v1 import operator_pb2 as pb
from nodes.common.errors import ConfigError
from nodes.core.limits import CAP_WARNING, Limiter, UserLimits
from nodes.gateway.auth.users import Users

_CAPS = TypeAdapter(dict[str, str])
_USERS_SHOWN = 5
_USERS_RANKED_PER_S = 10_000
"""Ranking delays payments by about 1 µs for each user who has a limit, so it is repeated less often for many."""


class ConfiguredLimits:
    """Keeps the limits across terms. Raises `ConfigError` if ``caps_file`` is given and invalid."""

    def __init__(self, users: Users, caps_file: Path | None, currency: str) -> None:
        self._caps_file = caps_file
        self._currency = currency
        self._limiter: Limiter | None = None
        self._users: dict[str, UserLimits] = {}
        self._caps: dict[str, int] = {}
        self._nearest: list[str] = []
        self._near_count = 0
        self._rank_at_s = 0.0
        self.use_users(users)
        self.reload_caps()

    @property
    def caps_digest(self) -> str:
        """A hash of the caps in force."""
        return sha256(json.dumps(self._caps, sort_keys=True).encode()).hexdigest()

    def apply_to(self, limiter: Limiter | None) -> None:
        """Give a term's limiter the limits, now and whenever they change. None ends that."""
        self._limiter, self._rank_at_s = limiter, 0.0
        if limiter is not None:
            limiter.users, limiter.caps = self._users, self._caps

    def use_users(self, users: Users) -> None:
        """Replace the limits of all users."""
        self._users = {name: user.limits for name, user in users.items() if user.limits}
        self.apply_to(self._limiter)

    def reload_caps(self) -> None:
        """Replace all caps. Raises `ConfigError`, and then keeps the old ones."""
        try:
            caps = _CAPS.validate_json(self._caps_file.read_bytes()) if self._caps_file else {}
            self._caps = {normalize_bank(bank): parse_amount(cap, self._currency) for bank, cap in caps.items()}
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"the list of net debit caps {self._caps_file} is missing or invalid; `cluster up` writes it again"
            ) from error
        self.apply_to(self._limiter)

    def describe(self, status: pb.GetStatusResponse) -> None:
        """Add the use of the limits to a leader's status, with a warning for each cap that is nearly used up."""
        limiter, gateway, currency = self._limiter, status.gateway, self._currency
        if limiter is None:
            return
        gateway.currency = currency
        for bank, cap_minor in sorted(self._caps.items()):
            used_minor = limiter.net_debit_minor(bank)
            gateway.net_debit_caps.add(name=bank, limit_minor=cap_minor, used_minor=used_minor)
            if used_minor >= cap_minor * CAP_WARNING:
                status.warnings.append(
                    f"{bank} has {format_amount(max(0, cap_minor - used_minor), currency)} left of its net debit"
                    " cap, beyond which its payments to other banks are declined: settle, or raise net_debit_cap"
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
