"""Limits wrong passwords, so that guessing is slow and nobody else waits because of it.

Each attempt is charged before the password is checked, one attempt after the other, and refunded
if the password was right. Debts decrease with time. Three limits apply to an attempt:

- this user from this certificate, the tightest: it stops a guesser, but not the user
  on another certificate;
- this certificate, for any user: nobody can try one password on all users;
- this user from all certificates together, the loosest: many certificates that guess
  at one user at once can make that user wait, by seconds.

Unknown users are counted like others, so the limits reveal nothing.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import grpc

from nodes.common.limits import LeakyBuckets
from nodes.rpc.errors import RpcError


@dataclass(frozen=True, slots=True)
class Bound:
    """Allows ``failures_max`` failures at once, and one more every ``melts_s`` seconds."""

    failures_max: int
    melts_s: float


PAIR = Bound(10, 15.0)
CERTIFICATE = Bound(24, 2.0)
USER = Bound(50, 2.0)

_DEBTS_MAX = 10_000
"""How many debts are remembered. A certificate adds at most one each 2 s, so it would take 80 certificates to
push out a debt before it has expired."""


class LoginLimiter:
    """The debts, in seconds that have to pass. ``clock`` returns seconds and never goes back."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._owed_s = LeakyBuckets(clock, leak_rate=1.0, max_keys=_DEBTS_MAX)

    def __len__(self) -> int:
        return len(self._owed_s)

    def require_room(self, user: str, holder: str) -> None:
        """Raise `RpcError` (RESOURCE_EXHAUSTED) if a limit is reached."""
        wait_s = max(
            self._owed_s.add(debtor, 0) - (bound.failures_max - 1) * bound.melts_s
            for debtor, bound in _bounds(user, holder)
        )
        if wait_s > 0:
            said = f"too many wrong passwords: try again in {math.ceil(wait_s)} s"
            raise RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said, retry_after_s=wait_s)

    def charge(self, user: str, holder: str) -> None:
        """Count one attempt; raises `RpcError` if a limit is reached."""
        self.require_room(user, holder)
        self._owe(user, holder, 1)

    def give_back(self, user: str, holder: str) -> None:
        """Refund an attempt whose password was right."""
        self._owe(user, holder, -1)

    def _owe(self, user: str, holder: str, failures: int) -> None:
        for debtor, bound in _bounds(user, holder):
            self._owed_s.add(debtor, failures * bound.melts_s)


def _bounds(user: str, holder: str) -> list[tuple[tuple[str, str], Bound]]:
    return [((user, holder), PAIR), (("", holder), CERTIFICATE), ((user, ""), USER)]
