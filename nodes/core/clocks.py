"""Which time a process may act on, given its own wall clock and the clocks of its peers.

A clock's *origin* is its time minus this process's monotonic clock. The origin of a correct clock stays constant,
so one `Sample` of a peer's clock remains valid until the next, and a jump of the process's own clock is visible at
the very next reading. Two clocks *agree* if their origins differ by at most the maximum offset.

The gateway's leader compares its clock with those of the banks. Every other process compares its clock with that
of the gateway's leader. A clock is *confirmed* once such a comparison has supported it.

    ===========  ==========================================  ====================================================
    own clock    what the leader's banks report              result
    ===========  ==========================================  ====================================================
    unconfirmed  at least half of them agree                 confirmed
    jumped       more agree with the new time than with the  confirmed at the new time, as after a laptop's sleep
                 old time
    jumped       anything else                               wrong; the time continues on the monotonic clock
    any other    most disagree, and these are at least two   wrong and unconfirmed; the banks' time is used
    confirmed    a single bank disagrees                     that bank's clock is wrong
    ===========  ==========================================  ====================================================

A bank whose own jump explains the difference does not count against the gateway. A bank of release 1.0 or 1.1
sends no time, and counts as agreeing. If a cluster has only one bank, that bank can outvote an unconfirmed clock.

Source: CockroachDB's maximum offset; TigerBeetle's cluster clock, for the intervals and the monotonic clock.
"""

from collections.abc import Mapping
from types import MappingProxyType

from nodes.core.models import Record

MAX_OFFSET_DEFAULT_S = 30
_TIME_MAX_US = 2**53
"""In the year 2255. A peer may report any number, but no calendar function accepts every number."""
_UNITS_S = ("days", 86_400), ("hours", 3600), ("minutes", 60), ("seconds", 1)


class Reading(Record, frozen=True):
    """The two clocks of this process at one moment, in microseconds."""

    wall_us: int
    monotonic_us: int


class Sample(Record, frozen=True):
    """A peer's clock showed ``time_us`` at some moment between two readings of this process's monotonic clock."""

    time_us: int
    asked_at_us: int
    answered_at_us: int
    jump_us: int = 0
    """How far the peer has seen its own clock jump since that clock was last confirmed."""

    @property
    def origin_us(self) -> int:
        """The earliest origin that the peer's clock can have."""
        return max(0, min(self.time_us, _TIME_MAX_US)) - self.answered_at_us

    def lead_us(self, origin_us: int) -> int:
        """Return how far the peer is certainly ahead of a clock. A slow response is no evidence of an offset."""
        least_us = self.origin_us - origin_us
        return max(0, least_us) + min(0, least_us + self.answered_at_us - self.asked_at_us)


class Verdict(Record, frozen=True):
    """What a process knows about its own clock, and the gateway's leader about the clocks of the banks."""

    is_confirmed: bool
    offset_us: int = 0
    """How far the process's own clock is ahead, if that clock is wrong; otherwise 0."""
    witnesses: tuple[str, ...] = ()
    """The peers that show this offset. There are none if the process has seen the jump itself."""
    wrong_banks: Mapping[str, int] = MappingProxyType({})
    """How far ahead the clock of each bank is that disagrees with the gateway's."""

    @property
    def is_trusted(self) -> bool:
        """Whether the process may start, expire and delete things."""
        return self.is_confirmed and not self.offset_us


class ClockCheck:
    """The evidence that one process has about its clock. Call `judge` after each change of the evidence."""

    def __init__(self, max_offset_us: int) -> None:
        self.max_offset_us = max_offset_us
        self.banks: dict[str, Sample | None] = {}
        """At the gateway's leader, the newest sample of each connected bank; None if the bank sends no time."""
        self.bank_count = 0
        """The number of banks in the cluster."""
        self.awaited_count = 0
        """The number of banks to which the first attempt to connect has not ended."""
        self._origin_us: int | None = None
        """The confirmed origin of the process's own clock."""
        self._outvoted_by: tuple[Sample, tuple[str, ...]] | None = None
        """While the clock is unconfirmed, the time of the peers that have contradicted it, and their names."""
        self._jumped_at_us: int | None = None

    def jump_us(self, wall_us: int, monotonic_us: int) -> int:
        """Return how far a confirmed clock has jumped forwards, or 0 if that is within the maximum offset."""
        if self._origin_us is None:
            return 0
        jump_us = wall_us - monotonic_us - self._origin_us
        return jump_us if abs(jump_us) > self.max_offset_us else 0

    def time_us(self, wall_us: int, monotonic_us: int) -> int:
        """Return the Unix time to act on. It is ``wall_us``, unless the wall clock is known to be wrong."""
        if self._outvoted_by and not self._agrees(self._outvoted_by[0], wall_us - monotonic_us):
            return monotonic_us + self._outvoted_by[0].origin_us
        return wall_us - self.jump_us(wall_us, monotonic_us)

    def judge(self, now: Reading) -> Verdict:
        """Apply the table of this module, and return the verdict."""
        origin_us = now.wall_us - now.monotonic_us
        jump_us = self.jump_us(now.wall_us, now.monotonic_us)
        if jump_us and not self._have_banks_jumped_too(now):
            return Verdict(True, jump_us)
        if self._origin_us is not None:
            self._confirm(origin_us)  # which follows the small corrections of NTP
        differing = {
            bank: sample for bank, sample in self.banks.items() if sample and not self._agrees(sample, origin_us)
        }
        self._count_banks(differing, origin_us)
        if self._outvoted_by and not self._agrees(self._outvoted_by[0], origin_us):
            sample, witnesses = self._outvoted_by
            return Verdict(False, -sample.lead_us(origin_us), witnesses)
        wrong_banks = {bank: sample.lead_us(origin_us) for bank, sample in differing.items()}
        return Verdict(self._origin_us is not None, wrong_banks=wrong_banks)

    def compare_with_gateway(self, sample: Sample | None, now: Reading) -> None:
        """Record the time of a gateway that trusts its clock, or None for a gateway that sends no time."""
        origin_us = now.wall_us - now.monotonic_us
        if sample is None or self._agrees(sample, origin_us):
            self._confirm(origin_us)
        elif self._origin_us is None or not self._agrees(sample, self._origin_us):
            self._origin_us, self._outvoted_by = None, (sample, ("the gateway",))

    def admit_prepare(self, accepted_at_us: int, now: Reading, transit_max_us: int) -> bool:
        """Return whether a bank may vote on a transaction that the gateway accepted at this time.

        The time must agree with the bank's wall clock, or with that clock as it was before a jump. Agreement with
        the new time shows that the gateway has jumped too, and confirms the jump.
        """
        sample = Sample(accepted_at_us, now.monotonic_us - transit_max_us, now.monotonic_us)
        if self._origin_us is not None and self._agrees(sample, self._origin_us):
            return True
        origin_us = now.wall_us - now.monotonic_us
        if not self._agrees(sample, origin_us):
            return False
        self._confirm(origin_us)
        return True

    def _agrees(self, sample: Sample, origin_us: int) -> bool:
        return abs(sample.lead_us(origin_us)) <= self.max_offset_us

    def _confirm(self, origin_us: int) -> None:
        self._origin_us, self._outvoted_by, self._jumped_at_us = origin_us, None, None

    def _have_banks_jumped_too(self, now: Reading) -> bool:
        assert self._origin_us is not None
        if self._jumped_at_us is None:
            self._jumped_at_us = now.monotonic_us
        samples = [sample for sample in self.banks.values() if sample]
        if not samples:
            return bool(self.banks)  # Banks that send no time could never confirm the jump.
        # An older sample that matches the new time is from a clock that was wrong then.
        recent = [sample for sample in samples if sample.asked_at_us >= self._jumped_at_us]
        jumped = sum(self._agrees(sample, now.wall_us - now.monotonic_us) for sample in recent)
        return jumped > sum(self._agrees(sample, self._origin_us) for sample in samples)

    def _count_banks(self, differing: Mapping[str, Sample], origin_us: int) -> None:
        """Let the banks outvote or confirm a clock that has not jumped."""
        against = sorted(
            (bank for bank, sample in differing.items() if not self._agrees(sample, origin_us + sample.jump_us)),
            key=lambda bank: differing[bank].origin_us,
        )
        support = len(self.banks) - len(against)
        quorum = 1 if self.bank_count == 1 and self._origin_us is None else 2
        if len(against) > support and len(against) >= quorum:
            median = differing[against[len(against) // 2]]
            self._origin_us, self._outvoted_by = None, (median, tuple(sorted(against)))
        elif support and support >= len(against) + self.awaited_count:
            self._confirm(origin_us)


def describe_offset(offset_us: int) -> str:
    """Return an offset in words, such as ``40 days ahead`` or ``60 minutes behind``."""
    seconds = abs(offset_us) / 1_000_000
    unit, unit_s = next((entry for entry in _UNITS_S if seconds >= 2 * entry[1]), _UNITS_S[-1])
    return f"{seconds / unit_s:,.0f} {unit} {'ahead' if offset_us > 0 else 'behind'}"
