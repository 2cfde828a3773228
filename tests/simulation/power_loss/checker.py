"""Checks disk images after power loss: each must open, be intact, and contain every acknowledged step."""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.simulation.power_loss.filesystem import FileSystem
from tests.simulation.power_loss.image import lose_power
from tests.simulation.power_loss.recording import Recording, fingerprint, record
from tests.simulation.power_loss.subjects import BankSubject, GatewaySubject, OutboxSubject, Subject

SUBJECTS: tuple[type[Subject], ...] = (BankSubject, GatewaySubject, OutboxSubject)
_STEPS = 40
_IMAGES_OF_A_RECORDING = 50


class Loss(NamedTuple):
    """What a power loss destroyed, and the recording and operation that reproduce it."""

    subject: str
    recording: int
    operation: int
    what: str


def check_images(folder: Path, images: int, *, seed: int = 0, synchronous: str = "FULL") -> Iterator[Loss | None]:
    """Check ``images`` images, shared among the subjects. Yield each one's loss, or None."""
    for number, kind in enumerate(SUBJECTS):
        yield from _check_subject(kind, folder, (images + number) // len(SUBJECTS), seed, synchronous)


def _check_subject(
    kind: type[Subject], folder: Path, images: int, seed: int, synchronous: str
) -> Iterator[Loss | None]:
    path = folder / f"{kind.__name__}.db"
    start: dict[str, bytes] = {}
    for number in range(-(-images // _IMAGES_OF_A_RECORDING)):
        random = Random(f"{seed} {kind.__name__} {number}")
        recording = record(kind, path, random, steps=_STEPS, start=start, synchronous=synchronous)
        for _ in range(min(_IMAGES_OF_A_RECORDING, images - number * _IMAGES_OF_A_RECORDING)):
            at = random.randrange(len(recording.operations) + 1)
            files = lose_power(recording, at, random)
            what = check_image(kind, path, files, recording, at)
            yield Loss(kind.__name__, number, at, what) if what else None
            if not what:
                start = files
        # Small files are quick to check, so start over from time to time.
        if number % 4 == 3:
            start = {}


def check_image(kind: type[Subject], path: Path, files: dict[str, bytes], recording: Recording, at: int) -> str:
    """Return what a power loss after operation ``at`` destroyed, or an empty string."""
    acknowledged = max(number for number, mark in enumerate(recording.marks) if mark.operation <= at)
    # The step in progress may have become durable before it could be acknowledged.
    states = [mark.state for mark in recording.marks]
    with FileSystem(files).mounted():
        try:
            subject = kind(path)
        except Exception as error:
            return f"does not open: {error}"
        try:
            return _check_contents(subject, states, acknowledged)
        except Exception as error:
            return f"cannot be read: {error}"
        finally:
            subject.close()


def _check_contents(subject: Subject, states: list[str], acknowledged: int) -> str:
    errors = [*subject.check_integrity(), *subject.check_ledger()]
    if errors:
        return f"is corrupt: {errors[0]}"
    found = fingerprint(subject.rows())
    if found in states[acknowledged : acknowledged + 2]:
        return ""
    if found in states:
        return f"holds step {states.index(found)}, but step {acknowledged} was acknowledged"
    return f"holds half a step after step {acknowledged}"
