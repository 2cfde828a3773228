"""A corrected file that is sent under a new name does not pay its unchanged rows again."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import cache
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from interbank import DuplicateFile, FailedPrecondition, OutcomeUnknown, Unavailable, file_payer
from interbank.file_payer import FileOptions, FilePayer
from interbank.file_registration import FILE_LEASE_S, hash_payment
from interbank.models import PaymentResult
from nodes.common.clock import clock
from nodes.core.models import LOST_MEMO, Consent
from nodes.core.validation import parse_payment
from nodes.gateway.services.payments import file_leases, files, repeated_rows
from nodes.rpc.errors import RpcError
from tests.support.gateway.calling import payment, refusal
from tests.support.payment_files import pain001_file

SALARIES = ["bob@HDFC,10,S-1", "bob@HDFC,20,S-2", "bob@HDFC,30,S-3"]
CORRECTED = ["bob@HDFC,10,S-1", "bob@HDFC,25,S-2", "Bob@hdfc,30.00,S-3"]
EXPORTED_AGAIN = ["Bob@hdfc,30.00,T-1", "bob@HDFC,20,T-2", "bob@HDFC,10,T-3"]
HOUR_S = 3600
PAID, REFUSED = [10], {"refused": [2]}


def fields_of(message):
    return {field.name: value for field, value in message.ListFields()}


def to_csv(rows):
    """Return a file whose rows have a payee, an amount, an end-to-end ID and perhaps a memo."""
    lines = (f"alice@HDFC,{row}{',' * (3 - row.count(','))}" for row in rows)
    return "\n".join(["payer,payee,amount,end_to_end_id,memo", *lines]).encode()


async def submit(services, name, rows, *, stop_after=None, outage=None, meanwhile=None, waiting=None, **options):
    """Pay a file of alice. Return the amounts that this run has paid, or why it has paid nothing.

    The bank is down for the first attempt if ``outage`` is given, which is then awaited. ``meanwhile`` is awaited
    after the first batch. ``waiting`` is awaited when the file has to wait, and the call is then retried.
    """
    session, paid = await services.log_in("alice"), []

    async def call(method, request):
        try:
            return await services.call(session, method, **fields_of(request))
        except RpcError as error:
            if error.code.name == "UNAVAILABLE" and waiting:
                await waiting()
                raise Unavailable(error.message) from None
            if error.code.name == "UNAVAILABLE":
                raise TimeoutError from None  # A client would retry until then.
            raise FailedPrecondition(error.message, error.violations) from None

    async def send(batch):
        nonlocal outage, meanwhile
        if outage:
            outage = await outage()
            return [Unavailable("HDFC is unavailable")] * len(batch)
        answers = []
        for order in batch[:stop_after]:
            result = await services.call(session, "Pay", **fields_of(order.to_proto()))
            answers.append(PaymentResult(order.payment_id, "committed", "", result.replayed))
            if not (result.replayed or result.reason):
                paid.append(order.amount_minor // 100)
        meanwhile = meanwhile and await meanwhile()
        return answers + [OutcomeUnknown("lost")] * (len(batch) - len(answers))

    timeout = 1e-9 if stop_after is not None else 60
    payer = FilePayer("alice", call, send, None, lambda _: asyncio.sleep(0), asyncio.to_thread, timeout=timeout)
    try:
        await payer.pay(
            rows if isinstance(rows, bytes) else to_csv(rows), name, FileOptions(allow_partial=True, **options)
        )
    except DuplicateFile as error:
        assert not paid
        services.refusal = error.mistakes[0].message
        return {"refused": [mistake.line for mistake in error.mistakes[1:]]}
    except TimeoutError:
        return "waits"
    return paid


@pytest.fixture(autouse=True)
def wait(monkeypatch):
    """Return a function that lets seconds pass for the files, but not for the session."""
    # A gateway keeps the leases for its whole term, but `services` creates a service for each call.
    monkeypatch.setattr(files, "FileLeases", cache(file_leases.FileLeases))
    passed = []
    monkeypatch.setattr(file_leases, "clock", SimpleNamespace(now_s=lambda: sum(passed)))
    monkeypatch.setattr(file_payer, "time", SimpleNamespace(monotonic=lambda: sum(passed) + next(ticks) / 1e6))
    later = SimpleNamespace(
        now_us=lambda: clock.now_us() + sum(passed) * 10**6, now_s=lambda: later.now_us() / 1e6
    )
    monkeypatch.setattr(files, "clock", later)
    ticks = iter(range(10**6))
    return passed.append


@pytest.fixture(params=["with its IDs", "only with hashes", "in parts"])
def any_size(request, monkeypatch):
    """Make a small file take the paths of a large one."""
    if request.param == "only with hashes":
        monkeypatch.setattr(file_payer, "FILE_IDS_MAX", 0)
    if request.param == "in parts":
        monkeypatch.setattr(file_payer, "FILE_ROWS_MAX", 2)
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


@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize("second", ["PAY-BOB", "pay-bob"])
async def test_a_row_is_not_paid_again_after_the_case_of_its_id_has_changed(services, second):
    await submit(services, "a", ["bob@HDFC,10,Pay-Bob"])
    assert await submit(services, "b", [f"bob@HDFC,10,{second}"]) == REFUSED


@pytest.mark.parametrize(
    ("first", "second", "hours", "result"),
    [
        (",December", ",December", 0, REFUSED),
        (",December", ",Salary", 119, REFUSED),
        (",Wages", ",Wages", 121, PAID),
        ("NOTPROVIDED,Wages", "not provided,Wages", 119, REFUSED),
        ("NOTPROVIDED,Wages", "NOTPROVIDED,Wages", 121, PAID),
        ("S-1,", ",", 0, REFUSED),
        (",", "S-1,", 0, REFUSED),
        ("S-1,Salary", "S-2,Salary", 119, REFUSED),
        ("S-1,Wages", "S-2,Wages", 121, PAID),
        ("S-1,Invoice 1", "S-2,Invoice 2", 0, PAID),
        ("S-1,December", "S-1,Salary", 73, REFUSED),
        ("S-1,December", "S-1,January", 121, PAID),
        ("S-1,Salary 12", "S-1,SALARY  12", 24 * 800, REFUSED),
        ("Pay-Bob,Salary", "pay-Bob,Pay", 73, REFUSED),
        ("Pay-McBob,Salary", "pay-mcBob,Salary", 24 * 800, REFUSED),
        ("007,", "7,", 24 * 800, REFUSED),
        ("2027-01,Salary", "Jan 27,Pay", 73, REFUSED),
        ("2027-01-29,Salary", "29.01.2027,Pay", 0, REFUSED),
        ("Jan-27,Salary", "01/2027,Pay", 0, REFUSED),
        ("2027-01,Salary", "Feb 27,Salary", 121, PAID),
        ("2027-01-28,Wages", "2027-01-29,Bonus", 24, PAID),
        ("28.01.2027,Wages", "29.01.2027,Bonus", 24, PAID),
    ],
)
async def test_an_equal_payment_counts_by_its_age_id_and_memo(services, wait, first, second, hours, result):
    await submit(services, "a", [f"bob@HDFC,10.00,{first}"])
    wait(hours * HOUR_S)
    assert await submit(services, "b", [f"bob@HDFC,10,{second}"]) == result


async def test_a_second_export_with_new_ids_is_refused_until_it_is_forced(services, wait, any_size):
    await submit(services, "a", SALARIES)
    wait(73 * HOUR_S)
    await services.fail_over()
    lines = [2] if any_size == "in parts" else [2, 3, 4]
    assert await submit(services, "b", EXPORTED_AGAIN, dry_run=True) == {"refused": lines}
    assert await submit(services, "b", EXPORTED_AGAIN) == {"refused": lines}
    assert "'a'" in services.refusal
    assert await submit(services, "b", EXPORTED_AGAIN, force=True) == [30, 20, 10]


async def test_of_two_exports_with_other_ids_only_one_is_paid_even_if_it_is_the_second(services, wait):
    assert await submit(services, "a", SALARIES, stop_after=0) == []
    assert await submit(services, "b", EXPORTED_AGAIN) == "waits"
    wait(FILE_LEASE_S)
    assert await submit(services, "b", EXPORTED_AGAIN) == [30, 20, 10]
    assert await submit(services, "a", SALARIES) == {"refused": [2, 3, 4]}


async def test_a_file_that_was_declined_can_be_exported_again(services):
    await services.gateway.change("alice", limits={"per_payment_minor": 1})
    assert await submit(services, "a", SALARIES) == []
    await services.gateway.change("alice", limits={"per_payment_minor": 10**6})
    assert await submit(services, "b", EXPORTED_AGAIN) == [30, 20, 10]


async def test_a_new_id_makes_a_new_payment_in_a_file_that_is_no_copy_even_if_it_is_resumed(services):
    await submit(services, "a", SALARIES)
    assert await submit(services, "b", EXPORTED_AGAIN[:2], stop_after=1) == [30]
    assert await submit(services, "b", EXPORTED_AGAIN[:2]) == [20]


@pytest.mark.usefixtures("any_size")
async def test_a_payment_that_has_lost_its_id_and_memo_counts_until_an_equal_one_is_made(services, wait):
    order = parse_payment(payment()["payment_id"], ("alice@HDFC", "bob@HDFC"), 1000, "INR", "", "")
    paying = asyncio.create_task(services.gateway.engine.pay(replace(order, memo=LOST_MEMO), Consent("", b"", 0)))
    await submit(services, "other", ["bob@HDFC,11,X"])
    await paying
    wait(121 * HOUR_S)
    assert await submit(services, "a", ["bob@HDFC,10,S-1,January"]) == REFUSED
    assert await submit(services, "a", ["bob@HDFC,10,S-2,February"], force=True) == PAID
    wait(121 * HOUR_S)
    assert await submit(services, "b", ["bob@HDFC,10,S-3,March"]) == PAID


async def test_an_old_payment_is_found_behind_newer_ones(services, wait, any_size):
    await submit(services, "a", SALARIES)
    await submit(services, "b", [f"bob@HDFC,1.0{number},X-{number}" for number in range(3)])
    wait(1000 * HOUR_S)
    assert await submit(services, "c", [SALARIES[0], "bob@HDFC,20,S-9"]) == REFUSED


async def test_a_forgotten_row_is_paid_once_the_others_are_removed_and_the_refusal_names_them_all(services):
    rows = [f"bob@HDFC,1.{number:02}," for number in range(22)]
    await submit(services, "a", rows)
    assert await submit(services, "b", [*rows[:20], "bob@HDFC,10,", *rows[20:]]) == {"refused": [*range(2, 21)]}
    assert "2-21, 23-24" in services.refusal
    assert await submit(services, "b", ["bob@HDFC,10,"]) == PAID


@pytest.mark.parametrize(("days", "result"), [(0, REFUSED), (1, PAID)])
async def test_a_second_export_with_new_ids_is_recognized_by_its_execution_date(services, wait, days, result):
    today = datetime.fromtimestamp(clock.now_s(), UTC).date()

    def export(name, day):
        content = pain001_file(name, "alice@HDFC", [("bob@HDFC", "10")]).replace(b">E0<", f">{name}<".encode())
        return content.replace(b">2020-01-01<", f">{day}<".encode())

    await submit(services, "", export("first", today))
    wait(48 * HOUR_S)
    assert await submit(services, "", export("second", today + timedelta(2 * days))) == result


@pytest.mark.usefixtures("any_size")
async def test_the_same_file_can_be_resumed_and_repeated_even_with_equal_rows_or_after_force(services):
    rows = [SALARIES[0], *SALARIES]
    assert await submit(services, "a", rows, stop_after=1) == [10]
    assert await submit(services, "a", rows) == [10, 20, 30]
    assert await submit(services, "b", CORRECTED, force=True, stop_after=1) == [10]
    assert await submit(services, "b", CORRECTED) == [25, 30]
    assert await submit(services, "a", rows) == await submit(services, "b", CORRECTED) == []


@pytest.mark.parametrize("hours", [1, 1000])
async def test_an_interrupted_file_is_resumed_only_by_force_once_another_has_paid_its_rows(services, wait, hours):
    rows = ["bob@HDFC,10,", "bob@HDFC,20,", "bob@HDFC,30,", "bob@HDFC,40,"]
    assert await submit(services, "a", rows, stop_after=1) == [10]
    assert await submit(services, "b", rows[1:]) == "waits"
    wait(FILE_LEASE_S)
    assert await submit(services, "b", rows[1:]) == [20, 30, 40]
    wait(hours * HOUR_S)
    assert await submit(services, "a", rows) == {"refused": [3, 4, 5]}
    assert await submit(services, "a", rows, force=True, dry_run=True) == []
    assert await submit(services, "a", rows) == {"refused": [3, 4, 5]}
    assert await submit(services, "a", rows, force=True, stop_after=2) == [20]
    await services.fail_over()
    assert await submit(services, "a", rows) == [30, 40]


@pytest.mark.usefixtures("any_size")
async def test_two_versions_that_are_sent_at_once_pay_each_row_once(services):
    versions = {"a": SALARIES, "b": CORRECTED}
    results = await asyncio.gather(*(submit(services, *it) for it in versions.items()))
    results += [await submit(services, *version) for version in versions.items()]
    paid = [amount for result in results if isinstance(result, list) for amount in result]
    assert paid in ([10, 20, 30], [10, 25, 30])


@pytest.mark.parametrize(
    ("event", "first", "second"),
    [("nothing", [10, 20, 30], "waits"), ("lapse", [], [10, 25, 30]), ("failover", [], [10, 25, 30])],
)
async def test_a_file_that_has_waited_for_a_bank_is_checked_again(services, wait, event, first, second):
    async def outage():
        wait(FILE_LEASE_S if event == "lapse" else 0)
        if event == "failover":
            await services.fail_over()
        assert await submit(services, "b", CORRECTED) == second

    assert await submit(services, "a", SALARIES, outage=outage) == first


@pytest.mark.parametrize(("rows", "result"), [(SALARIES[:1], REFUSED), (["bob@HDFC,1,X"], [10, 20, 30])])
async def test_the_first_part_is_checked_again_once_a_later_one_has_waited(
    services, wait, monkeypatch, rows, result
):
    async def waiting():
        assert await submit(services, "c", rows)
        wait(FILE_LEASE_S)

    monkeypatch.setattr(file_payer, "FILE_ROWS_MAX", 2)
    assert await submit(services, "b", SALARIES[2:], stop_after=0) == []
    assert await submit(services, "a", SALARIES, waiting=waiting) == result
    if result == REFUSED:
        assert await submit(services, "a", SALARIES[1:]) == [20, 30], "a refusal does not use up the name"


@pytest.mark.usefixtures("any_size")
async def test_a_long_run_stops_before_a_row_that_was_paid_meanwhile(services, wait, monkeypatch):
    async def meanwhile():
        await services.call("alice", "Pay", **payment(amount_minor=3000))
        wait(FILE_LEASE_S // 3)

    monkeypatch.setattr(file_payer, "_PREPARED_AT_ONCE", 1)
    assert await submit(services, "a", SALARIES, meanwhile=meanwhile) == [10, 20]
    assert await submit(services, "a", SALARIES) == {"refused": [4]}


async def test_the_renewals_of_a_file_in_parts_read_each_of_its_payments_once(services, monkeypatch):
    async def search(*arguments, search=repeated_rows.search):
        step = await search(*arguments)
        read.extend(decision.sequence for decision in step.decisions)
        return step

    await services.call("bob", "Pay", **payment("bob", "alice"))
    read, rows = [], [f"bob@HDFC,{number}," for number in range(1, 7)]
    monkeypatch.setattr(repeated_rows, "search", search)
    for name, value in ("FILE_ROWS_MAX", 2), ("_PREPARED_AT_ONCE", 1), ("_RENEW_AFTER_S", 0):
        monkeypatch.setattr(file_payer, name, value)
    assert await submit(services, "a", rows) == [1, 2, 3, 4, 5, 6]
    assert len(read) == len(set(read)) > 0


async def test_a_file_waits_for_an_equal_payment_in_flight(services, monkeypatch):
    order = parse_payment(payment()["payment_id"], ("alice@HDFC", "bob@HDFC"), 1000, "INR", "", "")
    with monkeypatch.context() as paused:
        paused.setattr(services, "vote", lambda: None)
        paying = asyncio.create_task(services.gateway.engine.pay(order, Consent("", b"", 0)))
        assert await submit(services, "a", SALARIES) == "waits"
    services.vote()
    await paying
    assert await submit(services, "a", SALARIES) == REFUSED


async def test_without_its_rows_a_file_is_compared_by_its_ids(services):
    await submit(services, "a", SALARIES)
    hashes = [0, hash_payment("bob@HDFC", 2000, "S-2")]
    call = services.call("alice", "RegisterFile", name="b", sha256=bytes(32), payment_hashes=hashes)
    assert await refusal(call) == "FAILED_PRECONDITION force payments payments[1]"


async def test_a_single_payment_counts_unless_it_was_declined_or_received(services):
    await services.call("alice", "Pay", **payment(amount_minor=1000, end_to_end_id="S-1"))
    await services.call("bob", "Pay", **payment("bob", "alice", amount_minor=3000, end_to_end_id="S-3"))
    await services.gateway.change("alice", limits={"per_payment_minor": 1})
    assert (await services.call("alice", "Pay", **payment(amount_minor=2000, end_to_end_id="S-2"))).reason
    assert await submit(services, "a", SALARIES) == {"refused": [2]}


@pytest.mark.parametrize(
    "fields",
    [
        {"payment_hashes": [1] * 100_001},
        {"end_to_end_ids": ["a"] * 1001},
        {"first_position": 2**32 - 1},
        {"rows": [{}]},
    ],
)
async def test_a_registration_is_bounded(services, fields):
    call = services.call("alice", "RegisterFile", name="a", sha256=bytes(32), **fields)
    assert await refusal(call) == f"INVALID_ARGUMENT {next(iter(fields))}"
