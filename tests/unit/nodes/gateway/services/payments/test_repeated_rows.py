"""A corrected file that is sent under a new name does not pay its unchanged rows again."""

import asyncio
from functools import cache
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from interbank import DuplicateFile, FailedPrecondition, OutcomeUnknown, file_payer
from interbank.file_payer import FilePayer
from interbank.models import PaymentResult
from nodes.common.clock import clock
from nodes.gateway.services.payments import repeated_rows
from nodes.rpc.errors import RpcError
from tests.support.gateway.calling import payment, refusal

SALARIES = ["bob@HDFC,10,S-1", "bob@HDFC,20,S-2", "bob@HDFC,30,S-3"]
CORRECTED = ["bob@HDFC,10,S-1", "bob@HDFC,25,S-2", "Bob@hdfc,30.00,S-3"]
HOUR_US = 3600 * 10**6


def fields_of(message):
    return {field.name: value for field, value in message.ListFields()}


async def submit(services, name, rows, *, stop_after=None, dry_run=False, **options):
    """Pay a file of alice. Return the amounts that this run has paid, or the lines for which it was refused."""
    session, paid = await services.log_in("alice"), []

    async def call(method, request):
        try:
            return await services.call(session, method, **fields_of(request))
        except RpcError as error:
            raise FailedPrecondition(error.message, error.violations) from None

    async def send(batch):
        answers = []
        for order in batch[:stop_after]:
            result = await services.call(session, "Pay", **fields_of(order.to_proto()))
            answers.append(PaymentResult(order.payment_id, "committed", "", result.replayed))
            if not (result.replayed or result.reason):
                paid.append(order.amount_minor // 100)
        return answers + [OutcomeUnknown("lost")] * (len(batch) - len(answers))

    text = "\n".join(["payer,payee,amount,end_to_end_id", *(f"alice@HDFC,{row}" for row in rows)])
    payer = FilePayer("alice", call, send, lambda _: asyncio.sleep(0), asyncio.to_thread, timeout=1e-9)
    try:
        await payer.pay(text.encode(), name, dry_run=dry_run, **options)
    except DuplicateFile as error:
        assert not paid
        return {"refused": [mistake.line for mistake in error.mistakes[1:]]}
    return paid


@pytest.fixture(autouse=True)
def shared_starts(monkeypatch):
    """Share what a gateway keeps for its whole term, because `services` creates a service for each call."""
    monkeypatch.setattr("nodes.gateway.services.payments.files.Starts", cache(repeated_rows.Starts))


@pytest.fixture(params=["by index", "by scan", "in parts"])
def any_size(request, monkeypatch):
    """Make a small file take the paths of a large one."""
    if request.param != "by index":
        monkeypatch.setattr(file_payer, "FILE_IDS_MAX", 0)
    if request.param == "in parts":
        monkeypatch.setattr(file_payer, "FILE_HASHES_MAX", 2)
        monkeypatch.setattr(repeated_rows, "SCAN_S", 0)
        monkeypatch.setattr(repeated_rows, "_STEP_ROWS", 1)
    return request.param


async def test_a_corrected_file_is_refused_with_the_rows_that_were_paid(services, any_size):
    assert await submit(services, "a", SALARIES) == [10, 20, 30]
    await services.fail_over()
    lines = [2] if any_size == "in parts" else [2, 4]
    assert await submit(services, "b", CORRECTED, dry_run=True) == {"refused": lines}
    assert await submit(services, "b", CORRECTED) == {"refused": lines}
    assert await submit(services, "b", ["bob@HDFC,1,X", "bob@HDFC,2,Y", SALARIES[0]]) == {"refused": [4]}
    assert await submit(services, "b", CORRECTED[1:2]) == [25], "a refusal does not use up the name"


@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize(
    ("first", "second"),
    [("007", "7"), ("7.0", "7"), ("7", "007"), ("07", "7.00"), ("7".zfill(35), "7"), ("00", "0")],
)
async def test_a_row_is_not_paid_again_after_a_spreadsheet_has_read_its_id_as_a_number(services, first, second):
    await submit(services, "a", [f"bob@HDFC,10.00,{first}"])
    assert await submit(services, "b", [f"bob@HDFC,10.00,{second}", "bob@HDFC,1,Z"]) == {"refused": [2]}


@pytest.mark.parametrize(("lookups_max", "read"), [(1000, 1), (1, 21)])
async def test_the_spellings_of_a_number_are_looked_up_while_they_are_few(
    services, monkeypatch, lookups_max, read
):
    await submit(services, "a", [f"bob@HDFC,1.00,{number:03}" for number in range(20)] + ["bob@HDFC,1,Z"])
    found = []

    async def search(*arguments, search=repeated_rows.search):
        step = await search(*arguments)
        found.extend(step.decisions)
        return step

    monkeypatch.setattr(repeated_rows, "search", search)
    monkeypatch.setattr(repeated_rows, "hash_payment", hashing := Mock(wraps=repeated_rows.hash_payment))
    monkeypatch.setattr(repeated_rows, "_LOOKUPS_MAX", lookups_max)
    assert await submit(services, "b", ["bob@HDFC,1.00,7"]) == {"refused": [2]}
    assert (len(found), hashing.call_count) == (read, 1)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("bob@HDFC,10,", "bob@HDFC,10,"),
        ("bob@HDFC,10,NOTPROVIDED", "bob@HDFC,10,NOTPROVIDED"),
        ("bob@HDFC,10,notprovided", "bob@HDFC,10,notprovided"),
        ("bob@HDFC,10,S-1", "bob@HDFC,10,S-2"),
        ("bob@HDFC,11,S-1", "bob@HDFC,10,S-1"),
    ],
)
async def test_a_row_that_differs_or_has_no_real_end_to_end_id_is_paid(services, first, second):
    await submit(services, "a", [first])
    assert await submit(services, "b", [second, "bob@HDFC,1,Z"]) == [10, 1]


@pytest.mark.usefixtures("any_size")
async def test_the_same_file_can_be_resumed_and_repeated_even_with_equal_rows_or_after_force(services):
    rows = [SALARIES[0], *SALARIES]
    assert await submit(services, "a", rows, stop_after=1) == [10]
    assert await submit(services, "a", rows) == [10, 20, 30]
    assert await submit(services, "b", CORRECTED, force=True, stop_after=1) == [10]
    assert await submit(services, "b", CORRECTED) == [25, 30]
    assert await submit(services, "a", rows) == await submit(services, "b", CORRECTED) == []


async def test_an_interrupted_file_is_not_resumed_once_its_corrected_version_has_paid_its_rows(
    services, monkeypatch
):
    assert await submit(services, "a", SALARIES, stop_after=0) == []
    later_s = clock.now_s() + 11
    monkeypatch.setattr(repeated_rows, "clock", SimpleNamespace(now_s=lambda: later_s))
    assert await submit(services, "b", CORRECTED) == [10, 25, 30]
    assert await submit(services, "a", SALARIES) == {"refused": [2, 4]}


async def test_two_versions_that_are_sent_at_once_pay_each_row_once(services, monkeypatch):
    monkeypatch.setattr(repeated_rows, "clock", SimpleNamespace(now_s=lambda: 0))
    versions = {"a": SALARIES, "b": CORRECTED}
    results = await asyncio.gather(*(submit(services, *it) for it in versions.items()), return_exceptions=True)
    assert [result for result in results if isinstance(result, list)] in ([[10, 20, 30]], [[10, 25, 30]])
    repeats = [await submit(services, *version) for version in versions.items()]
    assert repeats in ([[], {"refused": [2, 4]}], [{"refused": [2, 4]}, []])


async def test_a_single_payment_counts_unless_it_was_declined_or_received(services):
    await services.call("alice", "Pay", **payment(amount_minor=1000, end_to_end_id="S-1"))
    await services.call("bob", "Pay", **payment("bob", "alice", amount_minor=3000, end_to_end_id="S-3"))
    await services.gateway.change("alice", limits={"per_payment_minor": 1})
    assert (await services.call("alice", "Pay", **payment(amount_minor=2000, end_to_end_id="S-2"))).reason
    assert await submit(services, "a", SALARIES) == {"refused": [2]}


@pytest.mark.parametrize(("hours", "result"), [(71, {"refused": [2, 4]}), (73, [])])
async def test_a_payment_counts_for_72_hours(services, monkeypatch, hours, result):
    await submit(services, "a", SALARIES)
    later_us = clock.now_us() + hours * HOUR_US
    monkeypatch.setattr(
        "nodes.gateway.services.payments.files.clock", SimpleNamespace(now_us=lambda: later_us, now_s=clock.now_s)
    )
    assert await submit(services, "b", CORRECTED, dry_run=True) == result


@pytest.mark.parametrize(
    "fields", [{"payment_hashes": [1] * 100_001}, {"end_to_end_ids": ["a"] * 101}, {"first_position": 2**32 - 1}]
)
async def test_a_registration_is_bounded(services, fields):
    call = services.call("alice", "RegisterFile", name="a", sha256=bytes(32), **fields)
    assert await refusal(call) == f"INVALID_ARGUMENT {next(iter(fields))}"
