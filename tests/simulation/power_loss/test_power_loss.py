"""A power loss destroys nothing that was acknowledged. With fewer syncs, these tests find a loss."""

from collections import Counter
from random import Random

import pytest

from nodes.storage.sqlite import database
from tests.simulation.power_loss.checker import SUBJECTS, check_images
from tests.simulation.power_loss.filesystem import FileSystem, Operation
from tests.simulation.power_loss.image import lose_power
from tests.simulation.power_loss.recording import Recording, record
from tests.simulation.power_loss.subjects import BankSubject, GatewaySubject, OutboxSubject

pytestmark = [pytest.mark.slow, pytest.mark.ci]

_IMAGES = 450


def test_a_power_loss_destroys_nothing_that_was_acknowledged(tmp_path):
    results = list(check_images(tmp_path, _IMAGES))
    assert len(results) == _IMAGES
    assert [loss for loss in results if loss is not None] == []


@pytest.mark.parametrize(
    ("synchronous", "losers"),
    [
        ("OFF", {"BankSubject", "GatewaySubject", "OutboxSubject"}),
        # An outbox is closed after each operation, which syncs anyway.
        ("NORMAL", {"BankSubject", "GatewaySubject"}),
    ],
)
def test_with_fewer_syncs_acknowledged_data_is_lost(tmp_path, synchronous, losers):
    lost = Counter(
        loss.subject for loss in check_images(tmp_path, 60, synchronous=synchronous) if loss is not None
    )
    assert set(lost) == losers


def test_without_rewriting_the_log_after_a_failed_sync_data_is_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_rewrite_wal", lambda _: None)
    # About one image in a hundred shows it, depending on the size of the schema. The search ends at the first.
    assert any(check_images(tmp_path, 3 * _IMAGES))


@pytest.mark.parametrize("kind", SUBJECTS)
def test_a_recording_covers_the_life_of_a_database(tmp_path, kind):
    """Checkpoints, logs that start over, and closed files that are opened again."""
    recording = record(kind, tmp_path / "a.db", Random(5), steps=80, start={}, synchronous="FULL")
    done = Counter((operation.kind, operation.file.rpartition("a.db")[2]) for operation in recording.operations)
    logs = [operation for operation in recording.operations if operation.file.endswith("-wal")]
    assert done["sync", "-wal"] >= 40
    assert done["sync", ""] >= 5, "checkpoints"
    assert sum(operation.kind == "write" and operation.offset == 0 for operation in logs) >= 5, "the WAL restarts"
    assert done["delete", "-wal"] >= 1, "closed and opened again"
    assert len({mark.state for mark in recording.marks}) > 20


# -- what a power loss leaves ---------------------------------------------------


def leftovers(*operations: Operation, start: dict[str, bytes] | None = None) -> set[tuple[tuple[str, bytes], ...]]:
    """Return each state in which a power loss at the end can leave the files."""
    recording = Recording(start or {}, list(operations), [])
    images = (lose_power(recording, len(operations), Random(seed)) for seed in range(300))
    return {tuple(sorted(image.items())) for image in images}


def test_synced_writes_survive_and_others_may_or_may_not():
    start = {"a": b"old"}
    assert leftovers(Operation("write", "a", 0, b"new"), start=start) == {(("a", b"old"),), (("a", b"new"),)}
    synced = Operation("write", "a", 0, b"new"), Operation("sync", "a")
    assert leftovers(*synced, start=start) == {(("a", b"new"),)}


def test_a_write_is_torn_only_at_sector_boundaries():
    old, new = b"a" * 1024, b"b" * 1024
    left = {dict(files)["f"] for files in leftovers(Operation("write", "f", 0, new), start={"f": old})}
    assert left == {first * 512 + second * 512 for first in (b"a", b"b") for second in (b"a", b"b")}


def test_later_writes_may_survive_without_earlier_ones():
    writes = Operation("write", "f", 0, b"1" * 512), Operation("write", "f", 512, b"2" * 512)
    left = {dict(files)["f"] for files in leftovers(*writes, start={"f": b""})}
    assert bytes(512) + b"2" * 512 in left


def test_a_new_file_survives_once_it_was_synced():
    new = Operation("create", "a-wal"), Operation("write", "a-wal", 0, b"x")
    assert leftovers(*new) == {(), (("a-wal", b""),), (("a-wal", b"x"),)}
    assert leftovers(*new, Operation("sync", "a-wal")) == {(("a-wal", b"x"),)}


def test_a_deleted_file_may_come_back_until_its_folder_is_synced():
    start = {"a-journal": b"x"}
    assert leftovers(Operation("delete", "a-journal"), start=start) == {(), (("a-journal", b"x"),)}
    new_log = Operation("create", "a-wal"), Operation("sync", "a-wal")
    assert leftovers(Operation("delete", "a-journal"), *new_log, start=start) == {(("a-wal", b""),)}


def test_recorded_writes_do_not_reach_the_real_disk(tmp_path):
    for kind in (BankSubject, GatewaySubject):
        with FileSystem().mounted():
            kind(tmp_path / "a.db").close()
    with FileSystem().mounted():
        OutboxSubject(tmp_path / "b.db").step(Random(1))
    # The names exist, since files are made private before they are opened, but nothing is in them.
    assert {file.name: file.stat().st_size for file in tmp_path.iterdir()} == {"a.db": 0, "b.db": 0}
