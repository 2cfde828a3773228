"""Judges an image: it must open, be intact, and contain each acknowledged step."""

from pathlib import Path

from tests.simulation.power_loss.filesystem import FileSystem
from tests.simulation.power_loss.recording import Recording, fingerprint
from tests.simulation.power_loss.subjects import Subject


def judge(kind: type[Subject], path: Path, files: dict[str, bytes], recording: Recording, at: int) -> str:
    """Return what a power cut after operation ``at`` has lost or damaged; empty if nothing."""
    acknowledged = max(number for number, mark in enumerate(recording.marks) if mark.operation <= at)
    # The step in progress may have become durable before it could be acknowledged.
    states = [mark.state for mark in recording.marks]
    with FileSystem(files).mounted():
        try:
            subject = kind(path)
        except Exception as error:
            return f"does not open: {error}"
        try:
            return _look(subject, states, acknowledged)
        except Exception as error:
            return f"cannot be read: {error}"
        finally:
            subject.close()


def _look(subject: Subject, states: list[str], acknowledged: int) -> str:
    faults = [*subject.check_integrity(), *subject.check_ledger()]
    if faults:
        return f"is damaged: {faults[0]}"
    found = fingerprint(subject.rows())
    if found in states[acknowledged : acknowledged + 2]:
        return ""
    if found in states:
        return f"holds step {states.index(found)}, but step {acknowledged} was acknowledged"
    return f"holds half a step after step {acknowledged}"
