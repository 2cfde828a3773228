"""On both stores, every search finds what a plain filter finds, at a cost that does not grow with the history."""

from collections import Counter
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from itertools import chain, combinations, count
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from interbank.enums import EVENT_TYPES
from interbank.names import format_transaction_id
from interbank.v1 import checkout_pb2, feed_pb2, operator_pb2, payment_pb2
from nodes.core.kinds import LISTED, REFUNDABLE
from nodes.core.mandates import format_mandate_id
from nodes.core.models import BY_OPERATOR, Kind, Outcome
from nodes.core.short_references import short_reference
from nodes.gateway.services.checkout import service as checkout
from nodes.gateway.services.events import service as feed
from nodes.gateway.services.payments import history, sale_search
from nodes.gateway.services.payments.search import search_payments
from nodes.gateway.services.payments.views import describe_payments, describe_requests
from nodes.gateway.services.tills import takings as sales
from nodes.storage import STORE_FAILURES, database_at
from nodes.storage.errors import CorruptDatabase
from nodes.storage.search import reader, tree
from nodes.wire.codec import timestamp_to_proto
from tests.support.databases import alter
from tests.support.decision_logs import SHOP, START_US, random_log
from tests.support.stored_records import commit_gateway

pytestmark = pytest.mark.slow

STORES = ["sqlite", "postgres"]
SECOND_US = 1_000_000


class Gateway:
    """The services that search, on a store with ``log``. Each method returns one page and its continuation."""

    def __init__(self, location):
        self.location, self.database, self.log, self.store = location, database_at(location), [], None

    async def restart(self):
        await self.stop()
        self.store = await self.database.open_gateway()

    async def stop(self):
        if self.store:
            await self.store.close()
        self.store = None

    async def write(self, decisions):
        await commit_gateway(self.store, decisions)
        self.log += decisions

    async def read(self, function):
        return await function(
            SimpleNamespace(store=self.store, last_sequence=len(self.log), may_lack_records=False)
        )

    async def payments(self, user, size, token, where):
        request = payment_pb2.ListPaymentsRequest(page_size=size, page_token=token, filter=where)
        page = await history.list_payments(self, request, user)
        return [payment.transaction_id for payment in page.payments], page.next_page_token

    async def requests(self, user, size, token, where):
        service = checkout.CheckoutService(self, Mock(), Mock(), Mock(), time_zone=UTC, base_url="")
        request = checkout_pb2.ListPaymentRequestsRequest(user=user, page_size=size, page_token=token, **where)
        page = await service.ListPaymentRequests(request, None)
        return [request.transaction_id for request in page.payment_requests], page.next_page_token

    async def events(self, user, size, token, where):
        service = feed.FeedService(Mock(), self, Mock(), UTC, Mock())
        page = await service.ListEvents(
            feed_pb2.ListEventsRequest(user=user, page_size=size, after=token, **where), None
        )
        return [(event.type, event.event_id) for event in page.events], page.cursor if page.has_more else None

    async def search(self, _, size, token, where):
        page = await search_payments(
            self, operator_pb2.SearchPaymentsRequest(page_size=size, before=token, **where)
        )
        return [found.payment.transaction_id for found in page.payments], page.next_before


@pytest.fixture(params=STORES)
async def gateway(request, tmp_path, monkeypatch):
    for module in (checkout, feed):
        monkeypatch.setattr(module, "resolve_subject", lambda _, user: user)
    is_file = request.param == "sqlite"
    gateway = Gateway(
        tmp_path / "gateway.db" if is_file else request.getfixturevalue("postgres").create_database()
    )
    gateway.sql = lambda sql: (
        alter(gateway.location, sql) if is_file else request.getfixturevalue("postgres").sql(sql, gateway.location)
    )
    async with AsyncExitStack() as stack:
        stack.push_async_callback(gateway.stop)
        await gateway.restart()
        await gateway.store.begin_epoch()
        yield gateway


async def read_all(method, user, size, where):
    """Return the items of all pages. Every page but the last must be full."""
    items, token = await method(user, size, None, where)
    while token:
        assert len(items) % size == 0 < len(items), where
        more, token = await method(user, size, token, where)
        items += more
    return items


def with_pairs(conditions):
    """Yield no condition, each condition, and each pair of conditions on different fields."""
    yield {}, lambda _: True
    yield from conditions
    for (first, meets_first), (second, meets_second) in combinations(conditions, 2):
        if first.keys() != second.keys():
            yield first | second, lambda item, a=meets_first, b=meets_second: a(item) and b(item)


def has_value(field, value):
    return {field: value}, lambda payment: getattr(payment, field) == value


def payment_conditions(random, user, payments):
    """Return conditions that are taken from everybody's payments, with tests of a `Payment` message."""
    start_us, end_us = sorted(random.choice(payments).decided_at.ToMicroseconds() for _ in range(2))
    request_id = random.choice([it.request_transaction_id for it in payments if it.request_transaction_id])
    mandate_id = random.choice([it.mandate_id for it in payments if it.mandate_id])

    def with_other(other):
        def test(payment):
            sides = (payment.payer_account, payment.payee_account), (payment.payee_account, payment.payer_account)
            return any(own.split("@")[0] == user and other in (it, it.split("@")[0]) for own, it in sides)

        return {"counterparty": other}, test

    return [
        *(({"kinds": kinds}, lambda it, kinds=kinds: it.kind in kinds) for kinds in ([1], [2, 4], [7, 13])),
        *(has_value("outcome", outcome) for outcome in (2, 3)),
        *map(with_other, [SHOP, "user1", "user2@SBI"]),
        *(has_value("end_to_end_id", text) for text in ("SAME", random.choice(payments).end_to_end_id or "none")),
        ({"request_id": request_id}, lambda it: it.request_transaction_id == request_id),
        ({"mandate_id": mandate_id}, lambda it: mandate_id in (it.mandate_id, it.original_mandate_id)),
        (
            {"decided_from": {"seconds": start_us // SECOND_US}},
            lambda it: it.decided_at.ToMicroseconds() >= start_us,
        ),
        ({"decided_before": {"seconds": end_us // SECOND_US}}, lambda it: it.decided_at.ToMicroseconds() < end_us),
    ]


def search_conditions(random, log):
    """Return conditions, with tests of a decision and the end-to-end id that it shows."""
    start_us, end_us = sorted(random.choice(log).decided_at_us for _ in range(2))

    def with_user(user):
        return {
            "user": user
        }, lambda it: it.decision.is_visible_to(user) or (it.kind, it.payee) == (Kind.OPEN, user)

    return [
        *map(with_user, [SHOP, "user1"]),
        ({"bank": "SBI"}, lambda it: "SBI" in it.accounts.values()),
        *(has_value("kind", kind) for kind in (Kind.CHARGE, Kind.OPEN, Kind.REQUEST)),
        has_value("outcome", Outcome.DECLINED),
        *(has_value("amount_minor", amount) for amount in (100, 7, 99_999)),
        has_value("end_to_end_id", "SAME"),
        ({"decided_from_us": start_us}, lambda it: it.decision.decided_at_us >= start_us),
        ({"decided_before_us": end_us}, lambda it: it.decision.decided_at_us < end_us),
    ]


async def check_payments(gateway, random, user):
    listed = [decision for decision in reversed(gateway.log) if decision.transaction.kind in LISTED]
    everybody = await describe_payments(gateway.store, listed, BY_OPERATOR)
    own = await describe_payments(gateway.store, [it for it in listed if it.is_visible_to(user)], user)
    for where, test in with_pairs(payment_conditions(random, user, own if user == SHOP else everybody)):
        found = await read_all(gateway.payments, user, random.choice([7, 60, 500]), where)
        assert found == [payment.transaction_id for payment in own if test(payment)], where


async def check_requests(gateway, random, user):
    created = [
        it for it in reversed(gateway.log) if it.transaction.kind is Kind.REQUEST and it.is_visible_to(user)
    ]
    requests = await describe_requests(gateway.store, created, "")
    conditions = [*(has_value("status", status) for status in range(1, 5)), has_value("end_to_end_id", "SAME")]
    for where, test in with_pairs(conditions):
        found = await read_all(gateway.requests, user, random.choice([3, 60]), where)
        assert found == [request.transaction_id for request in requests if test(request)], where


async def check_events(gateway, random, user):
    events, cursor = await gateway.events(user, 500, None, {})
    while cursor:
        more, cursor = await gateway.events(user, 500, cursor, {})
        events += more
    for types in [
        *([name] for name in sorted(EVENT_TYPES)),
        *(random.sample(sorted(EVENT_TYPES), 5) for _ in "abc"),
    ]:
        found = await read_all(gateway.events, user, random.choice([3, 60]), {"types": types})
        assert found == [event for event in events if event[0] in types], types


async def check_search(gateway, random):
    log, rows = gateway.log[::-1], []
    for decision, payment in zip(log, await describe_payments(gateway.store, log, BY_OPERATOR), strict=True):
        it = decision.transaction
        accounts = {(0, it.payer): it.payer_bank, (1, it.payee): it.payee_bank}
        row = SimpleNamespace(decision=decision, accounts=accounts, kind=it.kind, payee=it.payee)
        row.outcome, row.amount_minor = decision.outcome, it.amount_minor
        row.end_to_end_id = payment.end_to_end_id or it.end_to_end_id
        rows.append(row)
    for where, test in with_pairs(search_conditions(random, log)):
        expected = [row for row in rows if test(row)]
        if {"user", "bank"} <= where.keys():  # The bank is then that of the user's account.
            expected = [
                it for it in expected if "SBI" in (it.accounts.get((side, where["user"])) for side in (0, 1))
            ]
        found, token = await gateway.search("", size := random.choice([20, 500]), None, where)
        while token:
            assert "amount_minor" in where or len(found) % size == 0 < len(found), where
            more, token = await gateway.search("", size, token, where)
            found += more
        assert found == [format_transaction_id(*row.decision.transaction.key) for row in expected], where


async def test_each_filter_and_each_pair_finds_what_a_plain_filter_finds(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)  # 800 decisions then have three levels.
    monkeypatch.setattr(reader, "_SCAN_ROWS", 8)
    monkeypatch.setattr(reader, "_STEP_COST_MAX", 100)
    random = Random(0)
    log = random_log(0, 840 + random.randrange(16))
    while len(gateway.log) < len(log):
        await gateway.write(log[len(gateway.log) :][: random.choice([1, 5, 20, 100])])
        if random.random() < 0.1:
            await gateway.restart()
    for user in (SHOP, "user1"):
        await check_payments(gateway, random, user)
        await check_requests(gateway, random, user)
        await check_events(gateway, random, user)
    await check_search(gateway, random)
    assert await audit_errors(gateway) == []


async def test_a_search_by_date_finds_every_decision_although_the_clock_went_back(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    random, log = Random(0), random_log(5, 150)
    await gateway.write([replace(it, decided_at_us=it.sequence + random.randrange(100)) for it in log])
    for at_us in range(1, 250, 7):
        found = await read_all(gateway.search, "", 50, {"decided_from_us": at_us, "decided_before_us": at_us + 7})
        expected = [it for it in reversed(gateway.log) if at_us <= it.decided_at_us < at_us + 7]
        assert found == [format_transaction_id(*decision.transaction.key) for decision in expected]


def sum_sales(log, zone, day):
    """Return the count and the sum of the shop's sales, refunds, outgoing payments and received refunds."""
    moved = [
        decision.transaction
        for decision in log
        if decision.is_committed
        and decision.transaction.payer != decision.transaction.payee
        and datetime.fromtimestamp(decision.decided_at_us // SECOND_US, zone).date() == day
    ]
    payments = [it for it in moved if it.kind.name in ("PAYMENT", "CAPTURE", "CHARGE")]
    refunds = [it for it in moved if it.kind is Kind.REFUND]
    groups = [
        [it.amount_minor for it in group if getattr(it, party) == SHOP]
        for group, party in ((payments, "payee"), (refunds, "payer"), (payments, "payer"), (refunds, "payee"))
    ]
    return [(len(amounts), str(sum(amounts))) for amounts in groups]


def figures_of(totals):
    return [
        (total.count, total.amount_minor)
        for total in (totals.sales, totals.refunds, totals.paid_out, totals.returned)
    ]


async def test_daily_sales_are_exact_across_local_midnights_and_interrupted_calls(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    monkeypatch.setattr(sales, "_STEP_ROWS", 7)
    random, zone, read = Random(0), ZoneInfo("Asia/Kolkata"), gateway.read
    log = [  # About 290 decisions a day, whose times are not in order.
        replace(it, decided_at_us=START_US + (300 * it.sequence + random.randrange(3000)) * SECOND_US)
        for it in random_log(3, 700)
    ]

    async def read_unreliably(function):
        result = await read(function)
        if random.random() < 0.2:
            raise TimeoutError
        return result

    gateway.read, daily = read_unreliably, sales.DailySales(gateway, zone)
    while len(gateway.log) < len(log):
        await gateway.write(log[len(gateway.log) :][: random.choice([1, 20, 100])])
        now_s = gateway.log[-1].decided_at_us // SECOND_US
        monkeypatch.setattr(sales, "clock", Mock(now_s=Mock(return_value=now_s)))
        totals = None
        while totals is None:
            with suppress(TimeoutError):
                totals = await daily.read(SHOP, feed_pb2.GetDailySalesRequest())
        today = datetime.fromtimestamp(now_s, zone).date()
        assert (totals.date, figures_of(totals)) == (str(today), sum_sales(gateway.log, zone, today))
    assert totals.sales.count > 0 < totals.refunds.count


async def test_daily_sales_read_neither_earlier_days_nor_the_same_sale_twice(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    log = [replace(it, decided_at_us=START_US + it.sequence * 3600 * SECOND_US) for it in random_log(3, 1500)]
    await gateway.write(log)
    monkeypatch.setattr(sales, "clock", Mock(now_s=lambda: log[-1].decided_at_us // SECOND_US))
    rows = []

    async def count_rows(user, kinds, sequences, times_us):
        rows.extend(sequences)
        return await sum_takings(user, kinds, sequences, times_us)

    sum_takings = gateway.store.books.sum_takings
    monkeypatch.setattr(gateway.store.books, "sum_takings", count_rows)
    daily = sales.DailySales(gateway, UTC)
    first = await daily.read(SHOP, feed_pb2.GetDailySalesRequest())
    assert 0 < first.sales.count <= len(rows) < 60
    rows.clear()
    assert (await daily.read(SHOP, feed_pb2.GetDailySalesRequest()), rows) == (first, [])


async def test_the_tills_divide_any_periods_sales_and_refunds_and_a_shift_is_one_tills_share(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    monkeypatch.setattr(sales, "_STEP_ROWS", 7)
    random, log, till_of = Random(0), [], {}
    for decision in random_log(3, 900):
        if (it := decision.transaction).kind is Kind.PAYMENT and it.payee == SHOP:
            till_of[it.key] = random.choice(["", "key_1", "key_2"])
        log.append(replace(decision, transaction=replace(it, till_id=till_of.get(it.key, ""))))
    await gateway.write(log)
    daily = sales.DailySales(gateway, UTC)
    for first, last in (0, 899), (300, 700), (500, None):
        start_us, end_us = log[first].decided_at_us, log[last].decided_at_us if last else 2**63
        expected = Counter()
        for decision in log:
            it = decision.transaction
            if decision.is_committed and it.payer != it.payee and start_us <= decision.decided_at_us < end_us:
                if it.kind in REFUNDABLE and it.payee == SHOP:
                    expected[it.till_id] += it.amount_minor
                elif it.kind is Kind.REFUND and it.payer == SHOP:
                    expected[till_of.get(it.reference, "")] -= it.amount_minor
        period = {"start_time": timestamp_to_proto(start_us), "end_time": last and timestamp_to_proto(end_us)}
        totals = await daily.read(SHOP, feed_pb2.GetDailySalesRequest(**period))
        assert {row.till_id: net_of(row) for row in totals.takings} == dict(expected)
        assert net_of(totals) == expected.total()
        assert any(row.till_id and row.refunds.count for row in totals.takings)
    assert (await daily.read_shift(SHOP, "key_2", start_us)).amount_minor == str(expected["key_2"])


def net_of(totals):
    return int(totals.sales.amount_minor) - int(totals.refunds.amount_minor)


async def test_the_cache_of_periods_is_bounded_by_the_number_of_their_tills(gateway, monkeypatch):
    monkeypatch.setattr(sales, "_CACHED_ROWS_MAX", 100)
    log = random_log(3, 100)
    await gateway.write(
        [replace(it, transaction=replace(it.transaction, till_id=f"key_{it.sequence}")) for it in log]
    )
    daily = sales.DailySales(gateway, UTC)
    for start_us in range(50):
        await daily.read_shift(SHOP, "key_1", start_us)
    assert 10 < sum(len(tally.takings) for tally in daily._tallies.values()) <= 100


@pytest.fixture
async def shop_sales(gateway, monkeypatch):
    """Return the shop's sales by ID, newest first. A scan examines only a few of them in each call."""
    monkeypatch.setattr(tree, "FANOUT", 4)
    monkeypatch.setattr(reader, "_STEP_COST_MAX", 80)
    monkeypatch.setattr("nodes.gateway.services.payments.search.SCAN_S", 0)
    monkeypatch.setattr("nodes.gateway.services.payments.search.start_scan", lambda: lambda: False)
    await gateway.write(random_log(3, 1400))
    return {
        format_transaction_id(*it.transaction.key): it
        for it in reversed(gateway.log)
        if it.is_committed
        and it.transaction.payee == SHOP != it.transaction.payer
        and it.transaction.kind in REFUNDABLE | {Kind.AUTHORIZATION}
    }


async def find_sales(gateway, text, **where):
    """Return the IDs on each page. Every page but the last must say how far back it looked."""
    request, pages = payment_pb2.ListPaymentsRequest(sale_search=text, filter=where), []
    times_us = {history.format_page_token(it): it.decided_at_us for it in gateway.log} | {"": 0}
    while request.page_token or not pages:
        page = await history.list_payments(gateway, request, SHOP)
        pages.append([payment.transaction_id for payment in page.payments])
        request.page_token = page.next_page_token
        assert page.searched_back_to.ToMicroseconds() == times_us[history.without_filter(page.next_page_token)]
    return pages


async def test_a_search_for_a_sale_examines_a_limited_number_and_skips_none(gateway, shop_sales):
    for sale in list(shop_sales)[::-5][::-1]:
        pages = await find_sales(gateway, short_reference(sale))
        assert list(chain(*pages)) == [sale]
    assert pages[0] == []


async def test_a_reference_finds_a_refund_that_the_stall_has_made_but_none_of_its_purchases(gateway, shop_sales):
    own = [
        it.transaction
        for it in gateway.log
        if it.is_committed and it.transaction.payer == SHOP != it.transaction.payee
    ]
    for kind, is_found in (Kind.REFUND, True), (Kind.PAYMENT, False):
        found = next(format_transaction_id(*it.key) for it in own if it.kind is kind)
        assert (found in chain(*await find_sales(gateway, short_reference(found)))) == is_found


async def test_a_search_for_a_receipt_checks_only_a_few_decisions(gateway, shop_sales, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payments.search.start_scan", lambda: lambda: True)
    read_keys = AsyncMock(wraps=gateway.store.search_tables.read_keys)
    monkeypatch.setattr(gateway.store.search_tables, "read_keys", read_keys)
    sale, decision = shop_sales.popitem()
    request = operator_pb2.SearchPaymentsRequest(short_reference=short_reference(sale))
    assert [it.sequence for it in (await search_payments(gateway, request)).payments] == [decision.sequence]
    assert 0 < sum(len(call.args[0]) for call in read_keys.call_args_list) < len(gateway.log) / 30


async def test_a_newer_sale_with_the_same_reference_does_not_hide_an_old_one(gateway, shop_sales, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payments.search.start_scan", lambda: lambda: True)
    old_sales = {short_reference(sale): sale for sale in list(shop_sales)[-50:]}
    model = next(it for it in shop_sales.values() if it.transaction.kind is Kind.PAYMENT)
    for number in count():
        twin = replace(model.transaction, payment_id=number.to_bytes(16))
        if (reference := short_reference(new_sale := format_transaction_id(*twin.key))) in old_sales:
            break
    last = gateway.log[-1]
    await gateway.write(
        [replace(model, transaction=twin, sequence=last.sequence + 1, decided_at_us=last.decided_at_us)]
    )
    assert await find_sales(gateway, reference) == [[new_sale, old_sales[reference]]]


async def test_a_search_goes_on_until_it_has_found_the_oldest_sale(gateway, shop_sales, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payments.search.start_scan", lambda: lambda: True)
    sale, decision = shop_sales.popitem()
    assert (await find_sales(gateway, short_reference(sale)))[0] == [sale]
    page = await search_payments(
        gateway, operator_pb2.SearchPaymentsRequest(short_reference=short_reference(sale))
    )
    assert [it.sequence for it in page.payments] == [decision.sequence]


async def test_a_search_that_is_out_of_time_finds_an_old_receipt_by_its_date(gateway, shop_sales):
    sale, decision = shop_sales.popitem()
    reference, end_us = short_reference(sale), decision.decided_at_us + 1
    assert (await find_sales(gateway, reference, decided_before=timestamp_to_proto(end_us)))[0] == [sale]
    request = operator_pb2.SearchPaymentsRequest(short_reference=reference, page_size=5)
    page = await search_payments(gateway, request)
    assert (page.payments, page.searched_back_to_us) == ([], gateway.log[page.next_before - 1].decided_at_us)
    request.decided_before_us = end_us
    assert [it.sequence for it in (await search_payments(gateway, request)).payments] == [decision.sequence]


@pytest.mark.parametrize("is_resolved", [True, False])
async def test_a_name_needs_a_scan_only_if_it_cannot_be_resolved(gateway, shop_sales, monkeypatch, is_resolved):
    if not is_resolved:
        monkeypatch.setattr(sale_search, "scan_users", AsyncMock(return_value=([], "more")))
    payer = next(iter(shop_sales.values())).transaction.payer
    expected = [sale for sale, it in shop_sales.items() if it.transaction.payer == payer]
    assert list(chain(*await find_sales(gateway, payer))) == expected
    assert (await find_sales(gateway, "nobody") == [[]]) == is_resolved


@pytest.mark.parametrize(
    ("typed", "shown", "is_found"),
    [("王小明", "王*明", True), ("Juergen\u00a0Mueller", "Jürgen M.", True), ("Müller", "M.", False)],
)
def test_a_full_name_finds_the_short_form_that_a_stall_sees(typed, shown, is_found):
    assert sale_search._match_name(typed)(shown, "user1") == is_found


async def audit_errors(gateway):
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        return records.file_errors


async def test_a_database_without_the_index_gets_it_when_it_is_opened(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    await gateway.write(random_log(2, 700))
    await gateway.stop()
    gateway.sql("DELETE FROM search_index")
    await gateway.restart()
    assert (await gateway.store.search_tables.read_state()).last_sequence == 688
    await check_requests(gateway, Random(0), SHOP)
    await check_events(gateway, Random(0), "user1")
    assert await audit_errors(gateway) == []


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM search_index WHERE id = 9",
        "DELETE FROM search_index WHERE id = (SELECT max(id) FROM search_index)",
        "UPDATE search_index SET bucket = (SELECT bucket FROM search_index WHERE id = 2) WHERE id = 1",
        "INSERT INTO search_index SELECT 4000, bucket FROM search_index WHERE id = 1",
        "DELETE FROM ended_request WHERE sequence = (SELECT min(sequence) FROM ended_request)",
    ],
)
async def test_an_audit_of_the_database_finds_a_changed_index(gateway, monkeypatch, statement):
    monkeypatch.setattr(tree, "FANOUT", 4)
    await gateway.write(random_log(3, 200))
    await gateway.stop()
    gateway.sql(statement)
    [error] = await audit_errors(gateway)
    assert "search_index" in error


async def test_a_search_fails_instead_of_overlooking_a_row_that_is_damaged(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 4)
    await gateway.write(random_log(3, 200))
    await gateway.stop()
    gateway.sql("UPDATE search_index SET bucket = substr(bucket, 2)")
    await gateway.restart()
    with pytest.raises(STORE_FAILURES):  # These stop the gateway, which then reports the cause.
        await gateway.search("", 10, None, {"user": "nobody"})


async def test_every_changed_byte_truncation_or_move_of_a_compressed_row_is_damage():
    async def read(row_id, stored):
        async def select(*_):
            return [tree.IndexRow(row_id, stored)]

        return await tree.SearchTables(select, select).read_rows([row_id])

    bucket = tree.encode({bytes([number]) + b"the same shape": [number] for number in range(20)})
    [row] = tree.compress_rows({7: bucket})
    stored = row.bucket
    assert await read(7, stored) == {7: bucket}
    assert len(stored) < len(bucket) / 2
    damaged = {stored[:at] + bytes([byte]) + stored[at + 1 :] for at in range(len(stored)) for byte in range(256)}
    damaged |= {stored[:end] for end in range(len(stored))} | {stored * 2, tree.encode({})}
    for row_id, content in (8, stored), *((7, content) for content in damaged - {stored}):
        with pytest.raises(CorruptDatabase):
            await read(row_id, content)


async def count_work(gateway, call):
    """Return the steps of SQLite's virtual machine, or the rows that PostgreSQL reads, during a call."""
    connection, steps = gateway.store._connection, Mock(return_value=False)
    if hasattr(connection, "set_progress_handler"):
        connection.set_progress_handler(steps, 50)
        result = await call
        connection.set_progress_handler(None)
        return result, steps.call_count

    async def count_rows():
        await connection.execute("SELECT pg_stat_force_next_flush()::text")
        return await connection.value(
            "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0) + coalesce(idx_scan, 0))"
            " FROM pg_stat_user_tables WHERE relname <> 'lease'"
        )

    before = await count_rows()
    return await call, int(await count_rows() - before)


def list_single_filters(log):
    """Return (method, filter) for filters that match the oldest records, no record, and almost all records."""
    oldest = [it.transaction for it in log if it.is_committed and it.transaction.payee == SHOP]
    reference = next(it.end_to_end_id for it in oldest if it.end_to_end_id.startswith("INV"))
    approval, grant = (next(it for it in oldest if it.request_key and test(it)) for test in (bool, _has_terms))
    early, late = ({"seconds": START_US // SECOND_US + offset} for offset in (40, 10**7))
    payments = [
        *({"kinds": [kind]} for kind in (Kind.PAYMENT, Kind.DEPOSIT, Kind.FREEZE)),
        *({"outcome": outcome} for outcome in (2, 3)),
        *({"counterparty": other} for other in (approval.payer, "user1@SBI", "user1@AXIS", "nobody")),
        *({"end_to_end_id": text} for text in (reference, "SAME", "none")),
        {"request_id": format_transaction_id(*approval.request_key)},
        {"mandate_id": format_mandate_id(grant.key)},
        *({field: time} for field in ("decided_from", "decided_before") for time in (early, late)),
    ]
    searches = [
        *({"user": user} for user in (SHOP, "nobody")),
        *({"bank": bank} for bank in ("SBI", "AXIS")),
        *({"kind": kind} for kind in (Kind.OPEN, Kind.FREEZE)),
        *({"amount_minor": amount} for amount in (100, 99_999)),
        {"user": SHOP, "bank": "AXIS"},
        {"outcome": Outcome.DECLINED},
        {"end_to_end_id": reference},
        {"decided_before_us": START_US + 40 * SECOND_US},
        {"decided_from_us": 2**62},
    ]
    requests = [*({"status": status} for status in range(1, 5)), {"end_to_end_id": reference}]
    events = [{"types": [name]} for name in ("payment.committed", "mandate.revoked", "freeze.committed")]
    lists = {"payments": payments, "search": searches, "requests": requests, "events": events}
    return [(method, where) for method, filters in lists.items() for where in filters]


def _has_terms(transaction):
    return transaction.mandate_terms is not None


async def test_the_work_of_a_single_filter_does_not_grow_with_the_history(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 8)
    log, work = random_log(4, 16_050), []
    filters = list_single_filters(log)
    for size in (1_010, len(log)):  # Both leave 50 decisions outside the index.
        await gateway.write(log[len(gateway.log) : size])
        work.append([await count_work(gateway, getattr(gateway, name)(SHOP, 3, None, it)) for name, it in filters])
    for where, (_, small), ((items, token), large) in zip(filters, *work, strict=True):
        assert large <= 2 * small + 100, (where, small, large)
        assert len(items) == 3 or not token, where
