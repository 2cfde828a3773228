"""The detection of wrong clocks, by comparing a process's wall clock with the clocks of its peers.

The *origin* of a clock is its time minus the time on this process's monotonic clock. The origin of a correct clock
stays constant. One `Sample` of a peer's clock therefore remains valid until the next sample, and a jump of the
process's own clock is visible at the very next reading. Two clocks *agree* if their origins differ by no more than
the maximum offset.

The gateway's leader compares its clock with the banks' clocks. Every other process compares its clock with the
clock of the gateway's leader. A clock is *confirmed* once such a comparison has supported it. The gateway's leader
applies these rules:

    ===========  ======================================  ====================================================
    own clock    what the banks report                   result
    ===========  ======================================  ====================================================
    unconfirmed  some banks agree, and no other time     the clock is confirmed
                 has the support of more banks
    jumped       more banks agree with the new time      the clock is confirmed at the new time, for example
                 than with the old time                  after a laptop wakes from sleep
    jumped       anything else                           the clock is wrong; the process keeps time with its
                                                         monotonic clock
    any other    more banks, and at least two, agree     the clock is wrong and unconfirmed; the process uses
                 with each other on another time         the banks' time
    confirmed    any other disagreement                  the clocks of the disagreeing banks are wrong
    ===========  ======================================  ====================================================

A bank does not count against the gateway if a jump of the bank's own clock explains the difference. If a cluster
has only one bank, that bank alone can outvote an unconfirmed clock.

Sources: CockroachDB's maximum offset; TigerBeetle's cluster clock, for the intervals and the monotonic clock;
Marzullo's algorithm, for the largest group of clocks that agree.
"""

from bisect import bisect_left
from collections.abc import Mapping

from nodes.core.models import Record

IDLE_TIMEOUT_DEFAULT_S = 900.0
"""How long a user of the console may be inactive before being logged out."""
MAX_OFFSET_DEFAULT_S = 30
_TIME_MAX_US = 2**53
"""The upper limit for a peer's reported time, which is in the year 2255.

A peer may report any number, but calendar functions accept only a limited range.
"""
_UNITS_S = ("days", 86_400), ("hours", 3600), ("minutes", 60), ("seconds", 1)


class Reading(Record, frozen=True):
    """A simultaneous reading of this process's wall clock and monotonic clock, in microseconds."""

    wall_us: int
    monotonic_us: int


class Sample(Record, frozen=True):
    """A sample of a peer's clock.

    The peer's clock showed ``time_us`` at some moment between ``asked_at_us`` and ``answered_at_us``, which are
    readings of this process's monotonic clock.
    """

    time_us: int
    asked_at_us: int
    answered_at_us: int
    jump_us: int = 0
    """How far the peer has seen its own clock jump since that clock was last confirmed."""

    @property
    def origin_us(self) -> int:
        """The earliest origin of the peer's clock that is consistent with this sample."""
        return max(0, min(self.time_us, _TIME_MAX_US)) - self.answered_at_us

    def lead_us(self, origin_us: int) -> int:
        """Return the least amount by which the peer must be ahead of a clock with the origin ``origin_us``.

        The result is negative if the peer must be behind. The round-trip time is allowed for, so a slow response
        is not mistaken for an offset.
        """
        least_us = self.origin_us - origin_us
        return max(0, least_us) + min(0, least_us + self.answered_at_us - self.asked_at_us)


class Verdict(Record, frozen=True):
    """A process's conclusion about its own clock and, at the gateway's leader, about the banks' clocks."""

    is_confirmed: bool
    offset_us: int = 0
    """How far ahead the process's own clock is if that clock is wrong, and otherwise 0."""
    witnesses: tuple[str, ...] = ()
    """The peers whose clocks revealed the offset. Empty if the process detected the jump by itself."""
    wrong_banks: Mapping[str, int] = frozendict()
    """For each bank whose clock disagrees with the gateway's clock, how far ahead it is in microseconds."""

    @property
    def is_trusted(self) -> bool:
        """Whether the process may rely on its clock to start transactions, and to expire and delete data."""
        return self.is_confirmed and not self.offset_us


class ClockCheck:
    """Collects one process's evidence about its clock. Call `judge` whenever the evidence changes."""

    def __init__(self, max_offset_us: int) -> None:
        self.max_offset_us = max_offset_us
        self.banks: dict[str, Sample] = {}
        """At the gateway's leader, the newest sample from each connected bank."""
        self.bank_count = 0
        """The number of banks in the cluster."""
        self.awaited_count = 0
        """The number of banks for which the first connection attempt is still in progress."""
        self._origin_us: int | None = None
        """The origin of the process's own clock, or None if the clock is unconfirmed."""
        self._outvoted_by: tuple[Sample, tuple[str, ...]] | None = None
        """If peers have contradicted the unconfirmed clock, a sample of their time and their names."""
        self._jumped_at_us: int | None = None

    def jump_us(self, wall_us: int, monotonic_us: int) -> int:
        """Return how far a confirmed clock has jumped forwards, or 0 if the change is within the maximum offset.

        The result is negative for a jump backwards.
        """
        if self._origin_us is None:
            return 0
        jump_us = wall_us - monotonic_us - self._origin_us
        return jump_us if abs(jump_us) > self.max_offset_us else 0

    def time_us(self, wall_us: int, monotonic_us: int) -> int:
        """Return the Unix time that the process should use.

        This is ``wall_us``, unless the wall clock is known to be wrong.
        """
        if self._outvoted_by and not self._agrees(self._outvoted_by[0], wall_us - monotonic_us):
            return monotonic_us + self._outvoted_by[0].origin_us
        return wall_us - self.jump_us(wall_us, monotonic_us)

    def judge(self, now: Reading) -> Verdict:
        """Apply the rules in this module's docstring to the current evidence, and return the verdict."""
        origin_us = now.wall_us - now.monotonic_us
        jump_us = self.jump_us(now.wall_us, now.monotonic_us)
        if jump_us and not self._have_banks_jumped_too(now):
            return Verdict(True, jump_us)
        if self._origin_us is not None:
            self._confirm(origin_us)  # This keeps up with NTP's small corrections.
        differing = {bank: sample for bank, sample in self.banks.items() if not self._agrees(sample, origin_us)}
        self._count_banks(differing, origin_us)
        if self._outvoted_by and not self._agrees(self._outvoted_by[0], origin_us):
            sample, witnesses = self._outvoted_by
            return Verdict(False, -sample.lead_us(origin_us), witnesses)
        wrong_banks = {bank: sample.lead_us(origin_us) for bank, sample in differing.items()}
        return Verdict(self._origin_us is not None, wrong_banks=wrong_banks)

    def compare_with_gateway(self, sample: Sample, now: Reading) -> None:
        """Compare this process's clock with a sample from a gateway that trusts its own clock."""
        origin_us = now.wall_us - now.monotonic_us
        if self._agrees(sample, origin_us):
            self._confirm(origin_us)
        elif self._origin_us is None or not self._agrees(sample, self._origin_us):
            self._origin_us, self._outvoted_by = None, (sample, ("the gateway",))

    def admit_prepare(self, accepted_at_us: int, now: Reading, transit_max_us: int) -> bool:
        """Return whether a bank may vote on a transaction that the gateway accepted at ``accepted_at_us``.

        That time must agree with the bank's wall clock, either as it is now or as it was before a jump. If it
        agrees with the new time, the gateway's clock has jumped too, which confirms the jump.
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
        samples = self.banks.values()
        # Ignore samples from before the jump. If one of them matches the new time, that bank's clock was wrong
        # when it was sampled.
        recent = [sample for sample in samples if sample.asked_at_us >= self._jumped_at_us]
        jumped = sum(self._agrees(sample, now.wall_us - now.monotonic_us) for sample in recent)
        return jumped > sum(self._agrees(sample, self._origin_us) for sample in samples)

    def _count_banks(self, differing: Mapping[str, Sample], origin_us: int) -> None:
        """Let the banks outvote or confirm a clock that has not jumped."""
        dissenting = [
            bank for bank, sample in differing.items() if not self._agrees(sample, origin_us + sample.jump_us)
        ]
        support = len(self.banks) - len(dissenting)
        against = self._largest_agreeing_group(dissenting)
        quorum = 1 if self.bank_count == 1 and self._origin_us is None else 2
        if len(against) > support and len(against) >= quorum:
            median = differing[against[len(against) // 2]]
            self._origin_us, self._outvoted_by = None, (median, tuple(sorted(against)))
        elif support and support >= len(against) + self.awaited_count:
            self._confirm(origin_us)

    def _largest_agreeing_group(self, banks: list[str]) -> list[str]:
        """Return the largest group of ``banks`` whose clocks all agree with each other, earliest clock first."""
        if not banks:
            return []
        samples = sorted(((bank, self.banks[bank]) for bank in banks), key=lambda entry: entry[1].origin_us)
        # Each sample allows an interval of origins, and the most intervals overlap where one of them starts.
        ends_us = sorted(
            sample.origin_us + sample.answered_at_us - sample.asked_at_us + self.max_offset_us
            for _, sample in samples
        )
        starts_us = [sample.origin_us for _, sample in samples]
        last = max(range(len(samples)), key=lambda index: index - bisect_left(ends_us, starts_us[index]))
        return [bank for bank, sample in samples[: last + 1] if self._agrees(sample, starts_us[last])]


def describe_offset(offset_us: int) -> str:
    """Return an offset in words, such as ``40 days ahead`` or ``60 minutes behind``."""
    seconds = abs(offset_us) / 1_000_000
    unit, unit_s = next((entry for entry in _UNITS_S if seconds >= 2 * entry[1]), _UNITS_S[-1])
    return f"{seconds / unit_s:,.0f} {unit} {'ahead' if offset_us > 0 else 'behind'}"
