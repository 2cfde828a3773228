"""transactions.json is a view of the decisions: whatever happens to it, the next start completes it."""

import asyncio
import json
import resource
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from nodes.common.errors import ConfigError
from nodes.common.tasks import cancel_all
from nodes.core.follow_ons import capture_of
from nodes.core.models import Decision, Kind, Outcome, Reason, Transaction
from nodes.gateway.batch import begin_epoch
from nodes.gateway.logs import transaction_log
from nodes.gateway.logs.transaction_log import TransactionLog
from nodes.telemetry import archives
from nodes.telemetry.archives import list_archives, list_logs, read_log
from tests.support import every_kind
from tests.support.archives import archive_now
from tests.support.gateway.engine import make_engine, store_decisions
from tests.support.in_process_cluster import InProcessCluster
from tests.support.processes import file_size_limit
from tests.support.statuses import codes_from
from tests.support.timing import until


@pytest.fixture
def path(tmp_path):
    return tmp_path / "logs" / "transactions.json"


def decisions(*sequences):
    return [
        Decision(
            sequence,
            1,
            Transaction(bytes([sequence]) * 16, "alice", "HDFC", "bob", "ICICI", 100, "INR", "secret memo"),
            Outcome.DECLINED if sequence % 2 else Outcome.COMMITTED,
            Reason.INSUFFICIENT_FUNDS if sequence % 2 else Reason.NONE,
            1_700_000_000_000_005,
            1_700_000_000_000_006,
        )
        for sequence in sequences
    ]


async def catch_up(file, store):
    """Run the background job until it has nothing more to do, or has met an error."""

    async def query(function):
        await function(SimpleNamespace(store=store))

    stop_at_sleep = SimpleNamespace(sleep=Mock(side_effect=EOFError))
    with patch.object(transaction_log, "asyncio", stop_at_sleep), suppress(EOFError):
        await file.run(query)


def logged_sequences(path):
    return [json.loads(line)["sequence"] for line in read_log(path)]


async def sequences_after_start(path, store, *new):
    file = TransactionLog(path)
    await file.open(store)
    await catch_up(file, store)
    if new:
        await store_decisions(store, decisions(*new))
        file.append(decisions(*new))
    file.close()
    return logged_sequences(path)


async def test_the_line_of_a_payment_has_parties_amount_outcome_reason_and_times(path, store):
    await sequences_after_start(path, store, 1)
    assert json.loads(path.read_text()) == {
        "sequence": 1,
        "transaction_id": "txn_AQEBAQEBAQEBAQEBAQEBAWFsaWNlsRqN",
        "payment_id": "01010101-0101-0101-0101-010101010101",
        "kind": "payment",
        "payer": "alice@HDFC",
        "payee": "bob@ICICI",
        "amount_minor": 100,
        "currency": "INR",
        "outcome": "declined",
        "reason": "insufficient_funds",
        "epoch": 1,
        "created_at": "2023-11-14T22:13:20.000005Z",
        "decided_at": "2023-11-14T22:13:20.000006Z",
    }


async def test_a_line_names_the_transaction_that_it_refers_to(path, store):
    [decision] = decisions(1)
    await store_decisions(
        store,
        [
            replace(
                decision, transaction=replace(decision.transaction, kind=Kind.REFUND, reference=(b"9" * 16, "bob"))
            )
        ],
    )
    await sequences_after_start(path, store)
    reference = json.loads(path.read_text())["reference"]
    assert reference == {"payment_id": "39393939-3939-3939-3939-393939393939", "payer": "bob"}


async def test_a_lost_file_is_written_again(path, store):
    await sequences_after_start(path, store, 1, 2, 3)
    path.unlink()
    assert await sequences_after_start(path, store) == [1, 2, 3]


@pytest.mark.parametrize("is_created", [True, False])
@pytest.mark.parametrize("moment", ["before a payment", "while idle", "while stopped"])
async def test_a_renamed_file_is_replaced_and_no_line_appears_twice(path, store, tmp_path, moment, is_created):
    def rotate():
        path.rename(old)
        if is_created:
            path.touch()

    old = path.with_name("transactions.json.1") if moment == "while stopped" else tmp_path / "elsewhere"
    await sequences_after_start(path, store, 1, 2)
    with closing(TransactionLog(path)) as log:
        await log.open(store)
        if moment != "while stopped":
            rotate()
        await store_decisions(store, decisions(3))
        if moment == "before a payment":
            log.append(decisions(3))
            assert logged_sequences(path) == [3]
    if moment == "while stopped":
        rotate()
    assert (await sequences_after_start(path, store, 4), logged_sequences(old)) == ([3, 4], [1, 2])


async def test_missing_lines_are_added(path, store):
    await sequences_after_start(path, store, 1)
    await store_decisions(store, decisions(2, 3))
    assert await sequences_after_start(path, store) == [1, 2, 3]


@pytest.mark.parametrize("torn", [b'{"sequence": 3, "pay', b"\x00\x00\x00", b"{}\n", b"[]\n\n"])
async def test_a_torn_end_is_truncated_and_completed(path, store, torn):
    await sequences_after_start(path, store, 1, 2)
    with path.open("ab") as file:
        file.write(torn)
    await store_decisions(store, decisions(3))
    assert await sequences_after_start(path, store) == [1, 2, 3]


async def test_repairing_a_torn_end_keeps_the_rest_of_a_long_file(path, store, monkeypatch):
    monkeypatch.setattr(transaction_log, "_TAIL_BYTES", 500)
    await sequences_after_start(path, store, *range(1, 9))
    with path.open("ab") as file:
        file.write(b'{"sequence": 9, "pay')
    assert await sequences_after_start(path, store, 9) == list(range(1, 10))


async def test_missing_lines_are_written_once_however_many_there_are(path, store, monkeypatch):
    monkeypatch.setattr(transaction_log, "_CHUNK_LINES", 2)
    await store_decisions(store, decisions(1, 2, 3, 4, 5))
    assert await sequences_after_start(path, store) == [1, 2, 3, 4, 5]


async def test_a_start_leaves_most_lines_for_later_and_new_payments_wait_behind_them(path, store, monkeypatch):
    monkeypatch.setattr(transaction_log, "_CHUNK_LINES", 2)
    monkeypatch.setattr(transaction_log, "_LAG_WARNING_S", -1)
    await store_decisions(store, decisions(1, 2, 3, 4, 5))
    with closing(TransactionLog(path)) as log:
        await log.open(store)
        await store_decisions(store, decisions(6))
        log.append(decisions(6))
        assert logged_sequences(path) == [1, 2]
        assert codes_from(log.describe) == ["transaction_log_behind"]
    assert await sequences_after_start(path, store, 7) == list(range(1, 8))  # as after a crash


async def test_the_payments_of_the_step_in_which_a_catch_up_ends_are_written_once(path, store, monkeypatch):
    monkeypatch.setattr(transaction_log, "_CHUNK_LINES", 2)
    await store_decisions(store, decisions(1, 2))
    with closing(TransactionLog(path)) as log:
        await log.open(store)
        await store_decisions(store, decisions(3))
        await catch_up(log, store)  # The engine runs queries after the commit, and appends after the queries.
        log.append(decisions(3))
    assert logged_sequences(path) == [1, 2, 3]


async def test_an_idle_gateway_completes_the_file(path, store, monkeypatch):
    monkeypatch.setattr(transaction_log, "_CHUNK_LINES", 2)
    await store_decisions(store, decisions(*range(1, 10)))
    with closing(TransactionLog(path)) as log:
        await log.open(store)
        engine = await make_engine(await begin_epoch(store, timeout_ms=1000), log.append)
        tasks = [asyncio.create_task(job) for job in (engine.run(), log.run(engine.query_as("the log")))]
        await until(lambda: logged_sequences(path) == list(range(1, 10)))
        await cancel_all(*tasks)


async def test_a_file_of_another_database_is_set_aside(path, store, open_store):
    await sequences_after_start(path, store, 1, 2, 3)
    other = await open_store("other")
    await store_decisions(other, decisions(1))
    assert await sequences_after_start(path, other) == [1]
    [aside] = path.parent.glob("*.set-aside-*")
    assert len(aside.read_text().splitlines()) == 3


async def test_a_file_that_differs_from_a_restored_database_is_set_aside_even_if_it_is_shorter(
    path, store, open_store
):
    await sequences_after_start(path, store, 1, 2, 3)
    restored = await open_store("restored")
    others = [replace(each, transaction=replace(each.transaction, payment_id=b"9" * 16)) for each in decisions(3)]
    await store_decisions(restored, [*decisions(1, 2), *others, *decisions(4)])
    assert await sequences_after_start(path, restored) == [1, 2, 3, 4]
    assert "39393939-3939" in path.read_text().splitlines()[2]


async def test_a_start_before_the_first_payment_sets_nothing_aside(path, store):
    await sequences_after_start(path, store)
    assert await sequences_after_start(path, store, 1) == [1]
    assert list(path.parent.glob("transactions*")) == [path]


async def test_a_file_without_a_valid_line_is_set_aside(path, store):
    path.parent.mkdir()
    path.write_text("hello\n")
    assert await sequences_after_start(path, store, 1) == [1]
    assert len(list(path.parent.glob("transactions*"))) == 2


async def test_a_failing_disk_fails_no_payment_and_its_lines_are_added_later(path, store):
    file = TransactionLog(path)
    await file.open(store)
    for sequence in (1, 2, 3, 4):
        await store_decisions(store, decisions(sequence))
        limit = path.stat().st_size + 100 if sequence in (2, 3) else resource.RLIM_INFINITY
        with file_size_limit(limit):  # there is room for half a line
            file.append(decisions(sequence))
            await catch_up(file, store)
        assert codes_from(file.describe) == ["transaction_log_unwritable"] * (sequence in (2, 3))
    file.close()
    assert [json.loads(line)["sequence"] for line in path.read_text().splitlines()] == [1, 2, 3, 4]


async def test_a_file_that_cannot_be_written_at_startup_is_named(path, store):
    path.parent.write_text("in the way of its folder")
    with pytest.raises(ConfigError, match=r"cannot write .*transactions\.json"):
        await TransactionLog(path).open(store)


async def test_a_full_file_is_archived_and_the_log_continues_after_a_restart(path, store, monkeypatch):
    monkeypatch.setattr(archives, "MAX_BYTES", 500)
    with closing(TransactionLog(path)) as log:
        await log.open(store)
        for sequence in range(1, 6):
            await store_decisions(store, decisions(sequence))
            log.append(decisions(sequence))
    assert (len(list_archives(path)), json.loads(path.read_text())["sequence"]) == (2, 5)
    assert await sequences_after_start(path, store, 6) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("is_created", [True, False])
async def test_after_a_crash_during_a_rotation_no_line_is_missing_or_repeated(path, store, is_created):
    await sequences_after_start(path, store, 1, 2)
    archive_now(path)
    if is_created:
        path.touch()
    await store_decisions(store, decisions(3))
    assert await sequences_after_start(path, store) == [1, 2, 3]
    assert list_logs(path.parent, path.name) == [path]


async def test_archives_that_were_moved_away_are_not_written_again(path, store):
    await sequences_after_start(path, store, 1, 2)
    archive_now(path)
    await sequences_after_start(path, store, 3)
    next(path.parent.glob("*.zst")).unlink()
    assert await sequences_after_start(path, store, 4) == [3, 4]


async def test_a_restore_sets_aside_only_the_archives_that_end_after_its_backup(path, store, open_store):
    for sequences in ((1, 2), (3, 4)):
        await sequences_after_start(path, store, *sequences)
        archive_now(path)
    await sequences_after_start(path, store, 5)
    restored = await open_store("restored")
    await store_decisions(restored, decisions(1, 2, 3))
    assert await sequences_after_start(path, restored) == [1, 2, 3]
    aside = [
        json.loads(line)["sequence"] for log in list_logs(path.parent, path.name)[1:] for line in read_log(log)
    ]
    assert sorted(aside) == [3, 4, 5]


@pytest.mark.slow
async def test_lines_have_the_references_of_a_payment_and_the_terms_of_other_kinds(path, tmp_path):
    cluster, held = InProcessCluster(tmp_path), every_kind.authorization(9)
    references = {"end_to_end_id": "INV-1", "creditor_reference": "RF18539007547034"}
    for transaction in every_kind.payment(1, **references), held, capture_of(held, every_kind.new_id(), 5):
        cluster.submit(transaction)
    every_kind.settle(cluster, every_kind.close(cluster))
    await sequences_after_start(path, cluster.gateway.store)
    cluster.stop()
    expected = [
        references,
        {"expires_at": "1970-01-01T01:23:20.000000Z"},
        {"initiator": "bob", "released_minor": 4},
        {"window": 1, "payer": "@ICICI", "payee": "@HDFC", "debtor": "ICICI", "creditor": "HDFC", "actor": "eve"},
    ]
    for line, fields in zip(read_log(path), expected, strict=True):
        assert fields.items() <= json.loads(line).items()
