"""Only authentic records of a commit log are used, and head files reveal a log that ends early."""

import shutil
import struct
from contextlib import closing
from unittest.mock import patch
from zlib import crc32

import pytest
from msgspec import json, msgpack
from msgspec.structs import replace

from nodes.audit.checks import AuditReport
from nodes.common.errors import ConfigError
from nodes.core.history.hash_chain import ChainHead, ChainPage
from nodes.core.history.records import LogPosition
from nodes.recovery.replay import Heads, examine_logs, next_timeline
from nodes.storage import commit_log
from nodes.storage.commit_log import Commit, HeadFile, LogDamaged, LogFault, LogWriter, read_heads, read_log
from nodes.storage.gateway_changes import RowChange, Session
from nodes.telemetry.archives import Archiver, list_archives, list_files, open_file
from orchestrator.admin.money import audit
from orchestrator.admin.money.audit_commit_log import check_commit_log
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.hmac_keys import write_hmac_key
from tests.support.commit_logs import Logged, full_disk
from tests.support.credentials import COMMIT_LOG_KEY as KEY
from tests.support.recovery import log_location
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow

OTHER_KEY = bytes(32)
EMPTY = LogPosition()
FORGED = Commit(999, rows=[RowChange("session", [Session("forged", "alice", "", "", "", 1.0, 2e9)])])
HIGHEST_TIMELINE = 10**18 - 1


def at(number):
    return LogPosition(7, number, ChainHead(number, 0, bytes([number])))


def extend(location, count, key=KEY, timeline=7):
    """Append commits, two to a segment, and return the segments, which stay uncompressed."""
    location.folder.mkdir(parents=True, exist_ok=True)
    with patch.object(Archiver, "_run"), closing(LogWriter(location.folder, timeline, key)) as writer:
        writer.open()
        for _ in range(count):
            number = writer.end.head.number + 1
            with patch.object(commit_log, "SEGMENT_BYTES", 0 if number > 1 and number % 2 else 2**20):
                writer.append(Commit(number, chain=ChainPage([at(number).head])))
    for path in location.head_files:
        with closing(HeadFile(path, key)) as head:
            head.open()
            head.write(writer.end, sync=False)
    return list_files(location.folder / f"{timeline}.log")


def payloads(segment):
    data, found = segment.read_bytes(), []
    while data:
        end = 8 + int.from_bytes(data[:4], "little")
        found.append(data[8:end])
        data = data[end:]
    return found


def reframe(segment, contents):
    """Write frames with correct CRCs, as anybody can without the key."""
    crc = 0
    segment.write_bytes(
        b"".join(struct.pack("<II", len(data), crc := crc32(data, crc)) + data for data in contents)
    )


def examine(location, copy=EMPTY, key=KEY, **options):
    return examine_logs(Heads([location], key, **options), copy)[0]


def check(location):
    return check_commit_log(location, KEY, is_running=False)


def flips(path):
    """Flip one bit of each byte in turn, and finally repair the file."""
    data = path.read_bytes()
    with path.open("r+b", buffering=0) as file:
        for offset, byte in enumerate(data):
            file.seek(0)
            file.write(data[:offset] + bytes([byte ^ (1 << offset % 8)]) + data[offset + 1 :])
            yield offset
    path.write_bytes(data)


@pytest.fixture
def location(tmp_path):
    return log_location(tmp_path)


@pytest.fixture
def used(tmp_path):
    cluster = Logged(tmp_path / "cluster")
    with cluster.running():
        cluster.use_everything()
    return cluster


# -- damage and forgery ---------------------------------------------------------


def test_a_flipped_bit_anywhere_in_a_segment_ends_the_trusted_part_and_fails_the_audit(location):
    for index, segment in enumerate(extend(location, 4)):
        for offset in flips(segment):
            log = examine(location)
            assert log.fault is LogFault.DAMAGED or (index and log.fault is LogFault.TORN), offset
            assert log.length in (2 * index, 2 * index + 1)
            assert segment.name in check(location)[0][0]
    assert check(location) == ([], [])


def test_a_flipped_bit_in_a_compressed_segment_fails_the_audit_unless_the_format_ignores_it(location):
    closed, current = extend(location, 3)
    data = closed.read_bytes()
    with closing(Archiver(current)):
        wait_until(lambda: not closed.exists(), "the segment is compressed")
    for _ in flips(closed.with_name(f"{closed.name}.zst")):
        if not check(location)[0]:
            with open_file(closed) as stream:
                assert stream.read() == data


def test_a_head_file_with_a_flipped_bit_is_ignored_and_fails_the_audit(location):
    extend(location, 1)
    for offset in flips(location.head_files[0]):
        assert list(read_heads(location, KEY)) == [location.head_files[1]]
        assert offset % 50 or check(location)[0]


FORGERIES = {
    "appended": (lambda own, _: [*own, msgpack.encode(FORGED) + own[-1][-16:]], 4),
    "appended without a tag": (lambda own, _: [*own, msgpack.encode(FORGED)], 4),
    "replayed": (lambda own, _: [*own, own[-1]], 4),
    "reordered": (lambda own, _: [own[0], own[2], own[1]], 2),
    "removed": (lambda own, _: [own[0], own[2]], 2),
    "spliced from another timeline": (lambda own, other: [*own[:2], other[2]], 3),
    "replaced by another timeline": (lambda _, other: other, 2),
    "stripped of its tags": (lambda own, _: [data[:-16] for data in own], 2),
}


@pytest.mark.parametrize("unauthenticated", [False, True])
@pytest.mark.parametrize(("forge", "trusted"), FORGERIES.values(), ids=FORGERIES)
def test_an_authenticated_log_is_trusted_only_up_to_a_forgery(location, forge, trusted, unauthenticated):
    other, segment = extend(location, 4, timeline=6)[-1], extend(location, 4)[-1]
    reframe(segment, forge(payloads(segment), payloads(other)))
    log = examine(location, unauthenticated=unauthenticated)
    assert log.fault in (LogFault.DAMAGED, LogFault.TORN)
    assert (log.end, len(list(log.commits()))) == (at(trusted), trusted)
    assert check(location)[0]


def test_each_reason_to_stop_has_its_own_fault(location):
    _, middle, current = extend(location, 6)
    assert examine(location, key=OTHER_KEY).fault is LogFault.WRONG_KEY
    assert examine(location, at(7)).fault is LogFault.BEHIND
    assert examine(location, replace(at(3), head=ChainHead(3, 0, b"other"))).fault is LogFault.DIVERGED
    current.write_bytes(current.read_bytes()[:-1])
    assert (examine(location).fault, examine(location).end) == (LogFault.TORN, at(5))
    assert list(map(len, check(location))) == [0, 1]
    middle.unlink()
    assert (examine(location).fault, examine(location).end) == (LogFault.GAP, at(2))
    assert (examine(location, at(3)).fault, examine(location, at(3)).continues) == (LogFault.GAP, False)
    assert check(location)[0]


def test_a_lost_key_does_not_authenticate_a_log_that_was_signed_with_an_empty_key(location):
    extend(location, 1, key=b"")
    assert (examine(location, key=None).fault, Heads([location], None).timeline) == (LogFault.WRONG_KEY, 0)


def test_a_record_that_changes_after_its_verification_is_not_replayed(location):
    [segment] = extend(location, 2)
    log = examine(location)
    for rest in ([msgpack.encode(FORGED) + bytes(16)], []):
        reframe(segment, payloads(segment)[:2] + rest)
        with pytest.raises(LogDamaged):
            list(log.commits())


@pytest.mark.parametrize("is_incremental", [False, True])
def test_only_a_full_audit_verifies_the_log_and_it_warns_if_it_cannot(tmp_path, monkeypatch, is_incremental):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: 'localhost:1001'}}")
    (tmp_path / "users.json").write_text('{"users": []}')
    config = load_config(tmp_path / "cluster.yaml")
    folder, expected = config.folder, [] if is_incremental else ["commit log"]
    for name in ("_audit_snapshot", "audit_files"):
        monkeypatch.setattr(
            audit, name, lambda *_: AuditReport([], {}, 0, 0, 0, (), is_incremental=is_incremental)
        )
    assert [warning.check for warning in audit.audit_running(config).warnings] == expected
    for directory in (folder.state, *(path.parent for path in folder.hmac_keys)):
        directory.mkdir(parents=True)
    write_hmac_key(folder, folder.commit_log_key, KEY)
    extend(config.commit_logs()[0], 3)[0].write_bytes(b"damaged")
    for report in (audit.audit_running(config), audit.audit_stopped(config, {}, folder.outbox)):
        assert [finding.check for finding in report.findings] == expected


# -- reading after a copy -------------------------------------------------------


def test_damage_before_the_copy_does_not_matter_even_in_the_same_segment(location):
    first, second, third, _ = extend(location, 8)
    first.unlink()
    second.write_bytes(b"damaged")
    record = payloads(third)[1]
    third.write_bytes(third.read_bytes().replace(record, b"\0" + record[1:]))
    log = examine(location, at(6))
    assert (log.fault, [commit.serial for commit in log.commits()]) == (None, [6, 7, 8])
    assert not examine(location, at(4)).continues


def test_a_copy_is_not_continued_past_deleted_records_that_may_have_ended_its_sessions(location):
    extend(location, 4)[0].unlink()
    assert examine(location, at(2)).continues
    assert examine(location, replace(at(2), serial=1)).fault is LogFault.GAP


def test_a_log_can_be_rotated_while_it_is_read(location):
    extend(location, 3)
    log, reading = examine(location), read_log(location.folder, 7, KEY)
    next(reading)
    extend(location, 4)
    assert [commit.serial for commit in reading] == [1, 2, 3, 4]
    assert [commit.serial for commit in log.commits()] == [1, 2, 3]


def test_a_segment_that_was_shipped_before_and_after_its_rotation_is_read_once_and_continued(location):
    current = extend(location, 3)[-1]
    early = current.read_bytes()
    extend(location, 2)
    current.write_bytes(early)
    assert (examine(location).fault, examine(location).length) == (None, 4)
    extend(location, 3)
    assert (examine(location).fault, examine(location).length) == (None, 7)


# -- the end of the log ---------------------------------------------------------


@pytest.mark.parametrize("reached", [2, 3, 4])
def test_one_log_is_enough_if_a_head_file_shows_that_the_other_replica_got_no_further(location, tmp_path, reached):
    extend(location, 3)
    extend(other := log_location(tmp_path / "other"), reached)
    shutil.rmtree(other.folder)
    heads = Heads([location, other], KEY)
    [log] = examine_logs(heads)
    assert bool(heads.find_later(log.end, log.known)) is (reached > 3)


# -- the gateway ----------------------------------------------------------------


def forge_a_tail(cluster):
    reframe(cluster.segment, [*payloads(cluster.segment), msgpack.encode(FORGED) + bytes(16)])


def forge_both_heads(cluster):
    for path in cluster.location.head_files:
        path.write_bytes(json.encode({"position": LogPosition(HIGHEST_TIMELINE)}))


def forge_a_timeline(cluster):
    header = {"version": 2, "start": LogPosition(HIGHEST_TIMELINE, -1), "crc": 0, "tag": b""}
    frames = [msgpack.encode(value) + bytes(16) for value in (header, FORGED)]
    reframe(cluster.location.folder / f"{HIGHEST_TIMELINE}.log", frames)


def forge_a_downgrade(cluster):
    reframe(cluster.segment, [*(data[:-16] for data in payloads(cluster.segment)), msgpack.encode(FORGED)])


@pytest.mark.parametrize("forge", [forge_a_tail, forge_both_heads, forge_a_timeline, forge_a_downgrade])
def test_a_gateway_starts_despite_a_forgery_and_heals_its_log(used, forge):
    forge(used)
    assert check(used.location)[0]
    assert FORGED.serial not in [
        commit.serial for commit in examine(used.location, unauthenticated=True).commits()
    ]
    assert next_timeline(Heads([used.location], KEY, unauthenticated=True)) < HIGHEST_TIMELINE
    with used.running() as nodes:
        nodes.pay()
    assert check(used.location) == ([], [])
    used.assert_exact_recovery()


def test_a_writer_does_not_close_a_segment_that_somebody_else_has_extended(location):
    [segment] = extend(location, 1)
    with closing(LogWriter(location.folder, 7, KEY)) as writer, patch.object(commit_log, "SEGMENT_BYTES", 0):
        writer.open()
        reframe(segment, [*payloads(segment), msgpack.encode(FORGED)])
        with pytest.raises(OSError, match="another process"):
            writer.append(Commit(2))
    assert list_archives(segment) == []


def test_an_unauthenticated_log_is_read_only_on_request_until_the_gateway_has_replaced_it(used):
    end = examine(used.location).end
    with used.running(key=OTHER_KEY):
        pass
    assert (examine(used.location).fault, examine(used.location).length) == (LogFault.WRONG_KEY, 0)
    assert list(map(len, check(used.location))) == [0, 1]
    for _ in ("before the gateway starts", "before its new log is complete"):
        log = examine(used.location, unauthenticated=True)
        assert (log.end, log.fault) == (end, None)
        with full_disk(), used.running():
            pass
    with used.running():
        pass
    assert examine(used.location, unauthenticated=True).folder == used.location.folder
    used.assert_exact_recovery()


def test_an_unauthenticated_log_still_reveals_a_stale_database_at_every_start(used):
    old = shutil.copy(used.database, used.folder / "copy")
    with used.running():
        used.store_user(used.user)
    with used.running(key=OTHER_KEY):
        pass
    old.replace(used.database)
    for _ in range(2):
        with pytest.raises(ConfigError, match="cannot be authenticated"), used.running():
            pass
