"""The feed's service: what it reads and when, and the arithmetic and the calendar of statements."""

import asyncio
import csv
import json
import random
from datetime import UTC, date, datetime, timedelta
from itertools import accumulate, combinations_with_replacement, pairwise
from unittest.mock import Mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from interbank.feed import (
    CsvEncoder,
    JsonEncoder,
    StatementReader,
    statements_from_proto,
    statements_request,
    statements_to_csv,
    statements_to_parts,
)
from interbank.v1 import feed_pb2 as pb
from interbank.v1.payment_pb2 import Balance
from nodes.common.clock import clock
from nodes.core.models import BY_OPERATOR, Decision, Kind, Outcome, Reason, Transaction
from nodes.core.users.banks import Bank
from nodes.core.users.registry import Merchant
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.account_statements import statements
from nodes.gateway.services.events.service import FeedService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import DataLoss, InvalidArgument, ResourceExhausted, Unauthenticated, Unavailable
from nodes.storage import turnover
from tests.support.gateway.administered import entry
from tests.support.gateway.calling import assert_fields
from tests.support.gateway.engine import ALICE, settle, store_decisions
from tests.support.registry import seed_registry
from tests.support.timing import run_ready_tasks


@pytest.fixture
def authenticator():
    return Mock(remaining_s=lambda _: 3600)


@pytest.fixture
async def service(gateway, authenticator, monkeypatch):
    monkeypatch.setattr(statements, "_PAGE_SIZE", 2)
    monkeypatch.setattr(turnover, "BUFFERED_MAX", 3)
    await gateway.register("alice", "HDFC", "ICICI", "SBI")
    for bank in ("HDFC", "ICICI"):
        gateway.banks[bank].balances = [Balance(account=f"alice@{bank}", currency="INR")]
    gateway.store.history_after = Mock(wraps=gateway.store.history_after)
    set_caller(ALICE)
    return FeedService(authenticator, gateway.engine, gateway.audit, UTC, LiveRegistry(gateway.audit))


def payment(number, payer="bob@HDFC", payee="alice@ICICI", memo="", **fields):
    """Return a payment whose id and amount are ``number``."""
    return Transaction(UUID(int=number).bytes, *payer.split("@"), *payee.split("@"), number, "INR", memo, **fields)


async def record(gateway, day, payment, reason=Reason.NONE):
    """Store a decision at the first microsecond of a day in April 2026, or at a fraction of that day."""
    gateway.coordinator.last_sequence += 1
    at_us = int(datetime(2026, 4, 1, tzinfo=UTC).timestamp() + (day - 1) * 86_400) * 1_000_000
    outcome = Outcome.DECLINED if reason else Outcome.COMMITTED
    decision = Decision(gateway.coordinator.last_sequence, 2, payment, outcome, reason, at_us, at_us)
    await store_decisions(gateway.store, [decision], gateway.state.chain)
    return decision


def parts_of(service, first, last):
    request = pb.GetStatementsRequest(first_date=f"2026-04-{first:02}", last_date=f"2026-04-{last:02}")
    return service.GetStatements(request, None)


async def statements_of(service, first, last):
    return statements_from_proto([part async for part in parts_of(service, first, last)])


def figures(statement):
    movements = [(each.change_minor, each.balance_minor) for each in statement.movements]
    return statement.opening_minor, movements, statement.closing_minor


async def test_a_watcher_reads_nothing_for_others_payments_and_gets_its_own_once_durable(gateway, service):
    stream = service.WatchEvents(pb.WatchEventsRequest(), None)
    assert (await anext(stream)).cursor
    waiting = asyncio.ensure_future(anext(stream))
    await gateway.suspend_commit_of(payment(1, payee="carol@SBI"))
    await gateway.after_commit(settle(gateway.engine))
    await run_ready_tasks()
    assert gateway.store.history_after.call_count == 1
    await gateway.suspend_commit_of(payment(2))
    response = await gateway.after_commit(asyncio.wait_for(waiting, 10))
    assert [event.payment.amount_minor for event in response.events] == [2]
    await stream.aclose()


async def test_an_idle_stream_ends_when_its_session_expires(service, authenticator):
    authenticator.remaining_s = lambda _: 0.01
    stream = service.WatchEvents(pb.WatchEventsRequest(), None)
    await anext(stream)
    authenticator.authenticate.side_effect = Unauthenticated("expired")
    with pytest.raises(Unauthenticated):
        await asyncio.wait_for(anext(stream), 10)


async def test_a_statement_has_the_committed_transfers_of_its_days_with_running_balances(gateway, service):
    await record(gateway, 1, payment(1000))
    await record(gateway, 1, payment(500, "@ICICI", kind=Kind.DEPOSIT, other_initiator=BY_OPERATOR))
    await record(gateway, 1, payment(100, "alice@ICICI", "bob@HDFC"))
    await record(gateway, 2, payment(30, "alice@ICICI", "alice@HDFC"))
    await record(gateway, 2, payment(9000, "alice@ICICI", "bob@HDFC"), Reason.INSUFFICIENT_FUNDS)
    await record(gateway, 2, payment(70, "alice@ICICI", "bob@HDFC", kind=Kind.AUTHORIZATION, expires_at_us=1))
    await record(gateway, 3, payment(5))
    await record(gateway, 4, payment(7))
    hdfc, icici = await statements_of(service, 2, 3)
    assert figures(hdfc) == (0, [(30, 30)], 30)
    assert figures(icici) == (1400, [(-30, 1370), (5, 1375)], 1375)


async def test_an_open_is_no_event_and_no_movement_but_the_balance_with_which_statements_begin(gateway, service):
    terms = {"kind": Kind.OPEN, "other_initiator": BY_OPERATOR}
    await record(gateway, 2, payment(900, "@ICICI", **terms), Reason.BANK_UNAVAILABLE)
    await record(gateway, 2, payment(500, "@ICICI", **terms))
    await record(gateway, 2, payment(5))
    hdfc, icici = await statements_of(service, 1, 3)
    assert (figures(hdfc), figures(icici)) == ((0, [], 0), (500, [(5, 505)], 505))
    events = (await service.ListEvents(pb.ListEventsRequest(), None)).events
    assert [each.type for each in events] == ["payment.committed"]


async def test_consecutive_statements_join_even_if_the_clock_was_set_back(gateway, service):
    for number, day in enumerate([1, 3, 2, 1, 2, 3, 1]):
        await record(gateway, day, payment(2**number))
    days = [(await statements_of(service, day, day))[1] for day in (1, 2, 3)]
    assert [(day.opening_minor, day.closing_minor) for day in days] == [(0, 73), (73, 93), (93, 127)]


async def test_a_statement_ignores_later_decisions_and_does_not_read_other_days(gateway, service):
    for number in range(1, 22):
        await record(gateway, 1 if number < 21 else 2, payment(number))
    stream = parts_of(service, 2, 2)
    first = await anext(stream)
    await record(gateway, 2, payment(100))
    assert figures(statements_from_proto([first, *[part async for part in stream]])[1]) == (210, [(21, 231)], 231)
    for number in range(200, 220):
        await record(gateway, 3, payment(number))
    assert (await statements_of(service, 2, 2))[1].closing_minor == 331
    assert (await statements_of(service, 9, 9))[1].opening_minor == 331 + sum(range(200, 220))
    assert gateway.store.history_after.call_count == 2


def streamed(responses, request):
    reader = StatementReader()
    return [*(part for response in responses for part in reader.add(response)), *reader.finish()]


@pytest.mark.parametrize("zone", ["UTC", "Asia/Kolkata", "America/St_Johns"])
async def test_every_period_of_a_random_history_has_the_figures_that_summing_it_gives(gateway, service, zone):
    rng, decisions = random.Random(zone), []
    accounts = ["alice@HDFC", "alice@ICICI", "alice@SBI", "bob@HDFC"]
    for number in range(1, 81):
        day = 1 + (rng.randrange(20) if rng.random() < 0.2 else number // 4) / 4  # Sometimes the clock is wrong.
        terms = {"kind": Kind.AUTHORIZATION, "expires_at_us": 1} if rng.random() < 0.1 else {}
        reason = Reason.INSUFFICIENT_FUNDS if rng.random() < 0.1 else Reason.NONE
        decisions.append(await record(gateway, day, payment(number, *rng.choices(accounts, k=2), **terms), reason))
    paid = [
        decision for decision in decisions if decision.is_committed and decision.transaction.kind is Kind.PAYMENT
    ]
    for first, last in combinations_with_replacement(range(1, 8), 2):
        request = statements_request(f"2026-04-0{first}", f"2026-04-0{last}", zone)
        responses = [response async for response in service.GetStatements(request, None)]
        found = statements_from_proto(responses)
        for statement in found:
            changes = [
                (decision.decided_at_us / 1e6, sign * order.amount_minor)
                for decision in paid
                for order in [decision.transaction]
                for sign, owner in ((-1, (order.payer, order.payer_bank)), (1, (order.payee, order.payee_bank)))
                if "@".join(owner) == statement.account
            ]
            start_s, end_s = statement.start.timestamp(), statement.end.timestamp()
            within = [change for at_s, change in changes if start_s <= at_s < end_s]
            balances = [*accumulate(within, initial=sum(change for at_s, change in changes if at_s < start_s))]
            assert figures(statement) == (balances[0], [*zip(within, balances[1:], strict=True)], balances[-1])
        assert streamed(responses, request)[0].summaries == statements_to_parts(found)[0].summaries


@pytest.mark.parametrize("own_ledgers_last", [False, True])
async def test_parts_give_the_same_documents_as_whole_statements(gateway, service, own_ledgers_last):
    gateway.banks["HDFC"].has_own_ledger = True
    gateway.banks["SBI"].balances = [Balance(account="alice@SBI", currency="INR")]  # without movements
    for number in range(1, 8):
        await record(gateway, 1, payment(number, "alice@HDFC", memo='"movements": [é'))
    request = statements_request("2026-04-01", "2026-04-01")
    request.own_ledgers_last = own_ledgers_last
    responses = [response async for response in service.GetStatements(request, None)]
    whole = statements_from_proto(responses)
    assert [statement.opening_minor for statement in whole].index(None) == (2 if own_ledgers_last else 0)
    as_json = json.dumps({"statements": [statement.to_dict() for statement in whole]}, ensure_ascii=False) + "\n"
    for encoder, expected in (CsvEncoder(), statements_to_csv(whole)), (JsonEncoder(), as_json):
        pieces = [text for part in streamed(responses, request) for text in encoder.encode(part)]
        assert "".join(pieces) + encoder.finish() == expected


async def test_a_limit_on_movements_leaves_the_summary_complete(gateway, service):
    for number in range(1, 8):
        await record(gateway, 1, payment(number))
    request = statements_request("2026-04-01", "2026-04-01", bank="ICICI")
    request.movement_limit = 3
    parts = streamed([response async for response in service.GetStatements(request, None)], request)
    assert [movement.balance_minor for part in parts for movement in part.movements] == [1, 3, 6]
    assert (parts[0].summary.movement_count, parts[0].summary.closing_minor) == (7, 28)


async def test_a_statement_fails_if_its_movements_contradict_the_turnover(gateway, service):
    for number in range(1, 4):
        await record(gateway, 1, payment(number))
    gateway.store._execute("UPDATE turnover SET rest = rest + 1")
    with pytest.raises(DataLoss, match="alice@ICICI do not add up"):
        await statements_of(service, 1, 1)


async def test_a_user_can_have_only_eight_statements_open(service):
    streams = [parts_of(service, 1, 1) for _ in range(8)]
    for stream in streams:
        await asyncio.create_task(anext(stream))
    with pytest.raises(ResourceExhausted, match="too many statements"):
        await statements_of(service, 1, 1)
    set_caller(ALICE._replace(principal=ALICE.principal._replace(token_id="key", scopes=(1,))))
    assert await statements_of(service, 1, 1)
    set_caller(ALICE)
    await streams.pop().aclose()
    assert await statements_of(service, 1, 1)
    for stream in streams:
        await stream.aclose()


async def test_a_statement_of_all_accounts_needs_all_banks(gateway, service):
    gateway.banks["SBI"].error = ConnectionError()
    with pytest.raises(Unavailable, match="SBI is unavailable"):
        await statements_of(service, 1, 1)


async def test_csv_has_plain_numbers_and_no_formula(gateway, service):
    await record(
        gateway, 1, payment(123456, "@ICICI", memo="=1+1", kind=Kind.DEPOSIT, other_initiator=BY_OPERATOR)
    )
    await record(gateway, 1, payment(5, "alice@ICICI", "bob@HDFC", memo=' -2, "a-b";@SUM(A1)'))
    rows = list(csv.reader(statements_to_csv((await statements_of(service, 1, 1))[1:]).splitlines()))
    assert [[row[2], *row[4:9]] for row in rows] == [
        ["kind", "counterparty", "amount", "balance", "currency", "memo"],
        ["opening", "", "", "0.00", "INR", ""],
        ["deposit", "'@ICICI", "1234.56", "1234.56", "INR", "'=1+1"],
        ["payment", "bob@HDFC", "-0.05", "1234.51", "INR", "' -2, \"a-b\";'@SUM(A1)"],
        ["closing", "", "", "1234.51", "INR", ""],
    ]


def period_of(day, zone):
    return statements.parse_period(pb.GetStatementsRequest(first_date=day, last_date=day, time_zone=zone), UTC)


@pytest.mark.parametrize(
    ("zone", "day", "start", "hours"),
    [
        ("Asia/Kolkata", "2026-04-01", "00:00+05:30", 24),
        ("Europe/Berlin", "2026-03-29", "00:00+01:00", 23),
        ("Europe/Berlin", "2026-10-25", "00:00+02:00", 25),
        ("America/Sao_Paulo", "2018-11-04", "01:00-02:00", 23),  # no midnight
        ("America/Havana", "2026-11-01", "00:00-04:00", 25),  # two midnights
        ("Australia/Lord_Howe", "2025-10-05", "00:00+10:30", 23.5),
        ("Asia/Kolkata", "1970-01-01", "00:00+05:30", 24),
        ("Asia/Kolkata", "9998-12-31", "00:00+05:30", 24),
        ("Pacific/Apia", "2011-12-30", "00:00-10:00", 0),  # skipped
    ],
)
def test_a_day_is_that_of_the_zones_calendar(zone, day, start, hours):
    start_us, end_us, _ = period_of(day, zone)
    assert start_us == datetime.fromisoformat(f"{day}T{start}").timestamp() * 1_000_000
    assert end_us - start_us == hours * 3600 * 1_000_000


@pytest.mark.parametrize("zone", ["America/Sao_Paulo", "America/Havana", "America/St_Johns", "Africa/Cairo"])
def test_consecutive_days_neither_overlap_nor_leave_a_gap(zone):
    days = [period_of(str(date(2010, 1, 1) + timedelta(number)), zone) for number in range(365)]
    assert all(earlier.end_us == later.start_us for earlier, later in pairwise(days))


async def test_a_bank_with_its_own_ledger_has_statements_without_balances_for_clients_that_ask(gateway, service):
    gateway.banks["ICICI"].has_own_ledger = True
    await record(gateway, 1, payment(1))
    await record(gateway, 2, payment(2, "alice@HDFC"))
    request = pb.GetStatementsRequest(first_date="2026-04-02", last_date="2026-04-02", include_own_ledgers=True)
    parts = [part async for part in service.GetStatements(request, None)]
    assert {(each.opening_minor, each.closing_minor) for each in parts if each.has_own_ledger} == {(0, 0)}
    built_in, own = statements_from_proto(parts)
    assert (figures(built_in), figures(own)) == ((0, [(-2, -2)], -2), (None, [(2, None)], None))
    assert {row["balance"] for row in csv.DictReader(statements_to_csv([own]).splitlines())} == {""}
    assert await statements_of(service, 2, 2) == [built_in]
    with pytest.raises(InvalidArgument, match="own ledger"):
        await anext(service.GetStatements(pb.GetStatementsRequest(bank="ICICI"), None))


@pytest.mark.slow
async def test_statements_and_sales_use_the_clusters_calendar_and_name_both_parties(gateway, monkeypatch):
    users = [
        entry(
            name,
            accounts=dict.fromkeys(gateway.banks, 0),
            ibans={bank: f"{name}-{bank}" for bank in gateway.banks},
            merchant=Merchant(name.title()),
        )
        for name in ("alice", "bob")
    ]
    await seed_registry(
        gateway.store, users, [Bank(name, bic=f"{name}-BIC") for name in gateway.banks], gateway.state.chain
    )
    await (registry := LiveRegistry(gateway.audit)).load(gateway.store.registry)
    gateway.banks["ICICI"].balances = [Balance(account="alice@ICICI", currency="INR")]
    service = FeedService(Mock(), gateway.engine, gateway.audit, ZoneInfo("Asia/Kolkata"), registry)
    for day, order in (30.5, payment(1)), (30.8, payment(4)), (61.5, payment(2, "alice@ICICI", "bob@SBI")):
        await record(gateway, day, order)
    monkeypatch.setattr(clock, "now_s", datetime(2026, 4, 30, 20, tzinfo=UTC).timestamp)  # 1 May in Kolkata
    set_caller(ALICE)

    _, part = [part async for part in service.GetStatements(pb.GetStatementsRequest(), None)]
    assert_fields(part, opening_minor=1, closing_minor=3, iban="alice-ICICI", bic="ICICI-BIC", owner_name="Alice")
    for movement, bank in zip(part.movements, ("HDFC", "SBI"), strict=True):
        assert_fields(
            movement, counterparty_iban=f"bob-{bank}", counterparty_bic=f"{bank}-BIC", counterparty_name="Bob"
        )
    today = await service.GetDailySales(pb.GetDailySalesRequest(), None)
    assert (today.date, today.sales.amount_minor) == ("2026-05-01", "4")
    set_caller(ALICE._replace(principal=ALICE.principal._replace(user="bob")))
    assert not (await service.GetDailySales(pb.GetDailySalesRequest(), None)).sales.count


@pytest.mark.slow
async def test_a_payers_stream_gets_its_event_after_another_stream_of_that_user_has_closed(gateway, service):
    kept, closed = (service.WatchEvents(pb.WatchEventsRequest(), None) for _ in range(2))
    await asyncio.gather(anext(kept), anext(closed))
    await closed.aclose()
    await gateway.suspend_commit_of(payment(2, "alice@ICICI", "bob@HDFC"))
    assert (await gateway.after_commit(asyncio.wait_for(anext(kept), 10))).events
    await kept.aclose()
