"""One run of a subject: every operation on its files, and the contents of its tables after each step."""

from contextlib import nullcontext, suppress
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import apsw

from interbank import OutboxError
from nodes.storage.errors import DatabaseError
from nodes.storage.sqlite import database
from tests.simulation.power_loss.filesystem import FileSystem, Operation
from tests.simulation.power_loss.subjects import Subject

_CHECKPOINT_PAGES = 20


class Mark(NamedTuple):
    """A step had returned by ``operation``, so its changes were acknowledged. ``state`` identifies the data."""

    operation: int
    state: str


class Recording(NamedTuple):
    """The initial files, the operations, and when steps were acknowledged.

    The first mark belongs to a start that has acknowledged nothing. Its state is what the database contains right
    after opening.
    """

    start: dict[str, bytes]
    operations: list[Operation]
    marks: list[Mark]


def record(
    kind: type[Subject], path: Path, random: Random, *, steps: int, start: dict[str, bytes], synchronous: str
) -> Recording:
    """Run a subject on the files of ``start``. Now and then it is closed, or a sync fails, and it is reopened."""
    filesystem = FileSystem(start)
    marks: list[Mark] = []
    with filesystem.mounted(), patch.object(database, "_CHECKPOINT_PAGES", _CHECKPOINT_PAGES):
        subject = kind(path)
        try:
            # Nothing is acknowledged yet. But an image must contain what the initial files contain.
            marks.append(Mark(0, fingerprint(subject.rows())))
            subject.weaken(synchronous)
            subject.begin()
            for _ in range(steps):
                marks.append(Mark(len(filesystem.operations), fingerprint(subject.rows())))
                has_failed = random.random() < 0.15 and _fails(subject, random, filesystem)
                if has_failed or random.random() < 0.03:
                    with filesystem.undone() if has_failed else nullcontext():
                        subject.close()
                    subject = kind(path)
                    subject.weaken(synchronous)
                    marks.append(Mark(len(filesystem.operations), fingerprint(subject.rows())))
                    subject.begin()
                else:
                    subject.step(random)
            marks.append(Mark(len(filesystem.operations), fingerprint(subject.rows())))
        finally:
            operations = list(filesystem.operations)
            subject.close()
    return Recording(start, operations, marks)


def _fails(subject: Subject, random: Random, filesystem: FileSystem) -> bool:
    """Take a step whose first sync, if any, fails; return whether that ended it, as it would end a process."""
    filesystem.fails_next_sync = True
    with suppress(apsw.IOError, DatabaseError, OutboxError):
        subject.step(random)
        filesystem.fails_next_sync = False
        return False
    return True


def fingerprint(rows: list[Any]) -> str:
    """Return a short value by which rows can be compared."""
    return blake2b(repr(rows).encode(), digest_size=16).hexdigest()
