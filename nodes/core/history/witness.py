"""The off-site repository is a witness, like a bank: it shows that a cluster has gone back in time.

A server that is restored from a snapshot has a database, a commit log and ledgers that agree with each other.
Only the repository knows that more has happened. Each of its snapshots therefore carries a `Mark`, and the
gateway compares the newest one with its database. Hashes are compared, because a restored cluster can overtake the
repository's numbers.

A database that lacks a marked record gets a `Stop`, which only a recovery with a `Choice` removes.
"""

from enum import StrEnum, auto
from hashlib import sha256

from nodes.core.models import Record

STOP_NOTE = "gone back in time"
"""The registry note that contains the `Stop`, as JSON."""

GONE_BACK = (
    "the off-site repository has records that the gateway's database lacks, as after the restore of a snapshot"
)
REMEDY = (
    "stop the cluster (in a local cluster, with `cluster down`), and run either `cluster recover"
    " --from-repository`, which brings those records back, or `cluster recover --keep-local`, which gives them up"
)


class Mark(Record, frozen=True):
    """How far the history had reached when a snapshot was shipped."""

    timeline: int
    serial: int
    entry: int
    """The number of the newest entry of the hash chain."""
    entry_hash: bytes
    commit_digest: bytes = b""
    """The `digest_commit` of the commit numbered ``serial``, which no chain entry covers. It may be unknown."""


class Stop(Record, frozen=True):
    """What a recovery must know about a history that the cluster has lost."""

    timeline: int = 0
    """The timeline of that history."""
    agreed_at_us: int = 0
    """A Unix time up to which the two histories are the same, or 0 if none is known."""


class Choice(StrEnum):
    """The history with which a stopped cluster continues."""

    REPOSITORY = auto()
    LOCAL = auto()


def digest_commit(changes: bytes) -> bytes:
    """Return a short hash of a commit's encoded changes to the unchained tables."""
    return sha256(changes).digest()[:16]


def is_lacking(mark: Mark, own: Mark, *, was_recovered: bool) -> bool:
    """Return whether a database lacks a record that ``mark`` shows.

    ``own`` has the database's timeline and newest serial, and the hashes that the database has under the numbers
    of ``mark``. It forgets old commits, so a missing digest is no evidence, whereas a missing chain entry is.
    """
    lacks_entry = bool(mark.entry) and own.entry_hash != mark.entry_hash
    if mark.timeline < own.timeline:  # A recovery leaves a timeline on purpose, but a blank database does not.
        return lacks_entry and not was_recovered
    has_other_commit = bool(mark.commit_digest and own.commit_digest) and mark.commit_digest != own.commit_digest
    return mark.timeline > own.timeline or mark.serial > own.serial or lacks_entry or has_other_commit
