"""The reconciliation explains every cent, its items add up to its lines, and its warnings follow it."""

import asyncio
from datetime import UTC, date, datetime, timedelta, timezone
from itertools import count
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import admin_pb2, cash_pb2, payout_pb2
from interbank.v1 import bank_statement_pb2 as statements
from interbank.v1 import reconciliation_pb2 as pb
from nodes.bank_statements.transfers import group_transfers, request_import
from nodes.common.clock import Clock, clock
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.bank_debts import TRANSIT_DAYS_MAX
from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition, State
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutRun, end_to_end_id
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.closed_loop.reconciliation import Line
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id
from nodes.core.funding.write_offs import first_write_off_id
from nodes.core.models import BY_OPERATOR, LOST_MEMO, THE_BANK, Consent, Kind, Transaction
from nodes.core.settlement import Debt
from nodes.core.users.banks import Bank
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.banks.snapshots import SnapshotUnavailable
from nodes.gateway.batch import close_window, store_window
from nodes.gateway.services.bank_statements.erasure import erase_debit_texts
from nodes.gateway.services.bank_statements.payouts import match_recorded_entries
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.cash.service import CashService
from nodes.gateway.services.payments.attempts import Series
from nodes.gateway.services.payouts.erasure import adopt_claims
from nodes.gateway.services.payouts.service import PayoutService
from nodes.gateway.services.reconciliation.monitor import BooksMonitor
from nodes.gateway.services.reconciliation.service import ReconciliationService
from nodes.presentation.reconciliation import LINE_COLUMNS, Report
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition
from nodes.storage import database_at
from nodes.storage.books import BooksReader
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import BANK_TRANSFER, REAL_ACCOUNT, save_bank_transfers, save_payouts
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import RegistryWrites
from tests.support.gateway.bank_statements import IBAN, statement_of, transfer, vouch_for_account
from tests.support.gateway.calling import refusal
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import start_with_banks
from tests.support.timing import until

OTHER_IBAN = "DE02120300000000202051"
FIRST_DAY = datetime.now(UTC).date() + timedelta(days=2)
"""The day of the first statement. `Office` begins on the day before it."""
ON_BOTH_DATABASES = pytest.mark.parametrize(
    "store", ["sqlite", pytest.param("postgres", marks=[pytest.mark.slow, pytest.mark.ci])], indirect=True
)


def day(number):
    return (FIRST_DAY + timedelta(days=number)).isoformat()


class Office:
    """HDFC, at which alice and bob begin with 1,000 each, and which has the stall cafe and the cashier desk."""

    def __init__(self, gateway, banks):
        self.gateway, self.engine, self.banks = gateway, gateway.engine, banks
        self.service = ReconciliationService(self.engine, gateway.audit, "INR")
        self.monitor = BooksMonitor(self.engine, gateway.registry, log := Mock())
        log.warning.side_effect = AssertionError
        self.today, self._ids, self._used_lines = -1, count(1), set()

    def now_us(self):
        return (FIRST_DAY + timedelta(days=self.today) - date(1970, 1, 1)).days * 86_400_000_000 + next(self._ids)

    async def commit(self, changes):
        await self.engine.query(lambda state: state.store.commit(changes))

    async def set_iban(self, iban):
        async def change(state):
            settings = await state.store.registry.newest_banks()
            banks = Bank("HDFC", iban=iban), Bank("ICICI")
            await store_registry_change(
                state.store, state.chain, replace(settings, banks=banks, at_us=self.now_us())
            )
            await self.gateway.registry.load(state.store.registry)

        await self.engine.query(change)

    async def submit(self, payer, payee, amount_minor, kind, *, payment_id=b"", payee_bank="HDFC", **fields):
        terms = payer, "HDFC", payee, payee_bank, amount_minor, "INR", fields.pop("memo", ""), kind
        if kind is not Kind.PAYMENT:
            fields = {"other_initiator": BY_OPERATOR, "actor": "dave"} | fields
        transaction = Transaction(payment_id or uuid4().bytes, *terms, **fields)
        decision = (await self.engine.pay(transaction, Consent("", b"", clock.now_us()))).decision
        assert decision.is_committed, decision.reason
        return decision.sequence

    async def add(self, name, initial_minor=0, **fields):
        await self.gateway.add(name, accounts=[{"bank": "HDFC"}], **fields)
        await self.submit(THE_BANK, name, initial_minor, Kind.OPEN)

    async def deposit(self, user, amount_minor, **fields):
        return await self.submit(THE_BANK, user, amount_minor, Kind.DEPOSIT, **fields)

    async def withdraw(self, user, amount_minor, **fields):
        await self.submit(user, THE_BANK, amount_minor, Kind.WITHDRAWAL, **fields)

    async def pay(self, payer, payee, amount_minor, **fields):
        await self.submit(payer, payee, amount_minor, Kind.PAYMENT, **fields)

    async def start_account(self, opening_minor, iban=IBAN, first=0, **fields):
        self.account = RealAccount(iban, "HDFC", day(first), opening_minor, day(first), opening_minor, **fields)
        await self.commit(save_bank_transfers([], [self.account]))

    async def book(self, amount_minor, on=None, **fields):
        """Record an entry as an import does, and return its record."""
        booking_date = day(self.today if on is None else on)
        terms = self.account.iban, "HDFC", booking_date, abs(amount_minor), "INR", amount_minor > 0, False
        entry = BankTransfer(
            f"{next(self._ids):032}", *terms, "", "", "", is_counted=True, is_open=amount_minor > 0
        )
        balance_minor, through = self.account.balance_minor + amount_minor, self.account.imported_through
        self.account = replace(
            self.account, balance_minor=balance_minor, imported_through=max(through, booking_date)
        )
        await self.commit(save_bank_transfers([entry := replace(entry, **fields)], [self.account]))
        return entry

    async def credit(self, entry, user, *, is_interrupted=False):
        sequence = await self.deposit(user, entry.amount_minor, payment_id=Series.of_row_id(entry.row_id).first_id)
        if not is_interrupted:
            await self.commit(save_bank_transfers([replace(entry.close(), credited_sequence=sequence)]))

    async def dismiss(self, amount_minor, disposition):
        await self.book(amount_minor, is_open=False, is_dismissed=True, disposition=disposition)

    async def close(self):
        return await self.engine.query(lambda state: close_window(state, "dave", clock.now_us()))

    async def get(self, window=0, bank="HDFC"):
        return await self.service.GetReconciliation(pb.GetReconciliationRequest(bank=bank, window=window), None)

    async def items(self, line, window=0, bank="HDFC", between_pages=None, page_token=""):
        request, items = pb.ListReconciliationItemsRequest(bank=bank, window=window, line=line), []
        request.page_token = page_token
        while True:
            page = await self.service.ListReconciliationItems(request, None)
            items, request.page_token = [*items, *page.items], page.next_page_token
            if not page.next_page_token:
                return items
            if between_pages:
                await between_pages()

    async def lines(self, window=0, bank="HDFC"):
        """Return the lines that are not zero, after checking the two ways to the surplus, and the items."""
        found = await self.get(window, bank)
        assert found.held_minor - found.owed_minor == found.surplus_minor == found.explained_minor
        # Each list takes a dozen reads, so a line that has always been empty is left out.
        self._used_lines |= {line.code for line in found.lines if line.amount_minor}
        for line in (line for line in found.lines if line.code in self._used_lines):
            items = await self.items(line.code, window, bank)
            assert sum(item.amount_minor for item in items) == line.amount_minor, Line(line.code)
            assert (dates := [item.date for item in items]) == sorted(dates, reverse=True)
        return {Line(line.code).name: line.amount_minor for line in found.lines if line.amount_minor}

    async def sign(self, window, bank="HDFC", **fields):
        set_caller(OPERATOR)
        if "fingerprint" not in fields:
            fields["fingerprint"] = (await self.get(window, bank)).fingerprint
        request = pb.SignReconciliationRequest(bank=bank, window=window, actor="tina", **fields)
        return await self.service.SignReconciliation(request, None)

    async def warnings(self):
        assert await self.monitor.check()
        return [f"{warning.code} {warning.subject}" for warning in self.monitor.warnings()]


@pytest.fixture
async def store(request, open_store):
    if getattr(request, "param", "") != "postgres":
        yield await open_store()
        return
    async with await database_at(request.getfixturevalue("postgres").create_database()).open_gateway() as store:
        yield store


@pytest.fixture
async def office(administered, tmp_path, monkeypatch):
    """Use tiny steps and pages, so that every list crosses their ends."""
    monkeypatch.setattr("nodes.storage.books.STEP_ROWS", 3)
    monkeypatch.setattr("nodes.storage.turnover.BUFFERED_MAX", 7)
    monkeypatch.setattr("nodes.gateway.services.reconciliation.items.PAGE_ITEMS", 2)
    monkeypatch.setattr("nodes.gateway.services.reconciliation.books._STEP_MERCHANTS", 1)
    monkeypatch.setattr("nodes.gateway.services.reconciliation.books._STEP_ACCOUNTS", 3)
    monkeypatch.setattr("nodes.gateway.services.settlement.accounts._STEP_USERS", 3)
    # A pause that leaves time for payments is at least a millisecond, and nobody pays beside these many reads.
    for state in "PAYING", "IDLE":
        monkeypatch.setattr(f"nodes.common.scheduling.read_schedule.SHARE_WHILE_{state}", 1)
    office = Office(administered, await start_with_banks(administered, tmp_path))
    monkeypatch.setattr(Clock, "now_us", lambda _: office.now_us())
    opened = [(user, bank) for user in ("alice", "bob") for bank in office.banks]
    await office.commit(GatewayChanges(registry=RegistryWrites(opened=opened)))
    await office.set_iban(IBAN)
    await office.add("cafe", merchant={"name": "Café"})
    await office.add("desk", merchant={"name": "Desk", "is_cashier": True})
    await office.deposit("desk", 500)
    office.today = 0
    return office


async def play_month(office):
    await office.start_account(2500)
    for amount_minor in range(1, 8):
        await office.credit(await office.book(amount_minor), "alice")
    await office.pay("desk", "bob", 120)
    await office.pay("bob", "cafe", 90)
    office.today = 1
    await office.deposit("desk", 100, memo="hand-in")
    await office.deposit("bob", 777, memo="a gift", actor="thief")
    await office.dismiss(60, Disposition.CASH_PAID_IN)
    await office.dismiss(11, Disposition.OWN_MONEY)
    await office.credit(recalled := await office.book(40, is_reversed=True, reversal_date=day(2)), "bob")
    office.today = 2
    await office.book(-40, is_reversal=True, is_reversed=True, credit_id=recalled.id)
    await office.book(-3, text="fee")
    await office.deposit("alice", 9, is_cash=True)
    await office.withdraw("alice", 4, is_cash=True)
    await office.withdraw("cafe", 50)
    await office.pay("alice", "bob", 15, payee_bank="ICICI")
    corrections = [
        Correction(name, IBAN, day(2), amount_minor, "a gap", "olga", is_filled=is_filled)
        for name, amount_minor, is_filled in (("open", 13, False), ("filled", 99, True))
    ]
    await office.commit(save_bank_transfers([], [], corrections))
    return await office.book(25)


MONTH = {
    "MEMBERS": 2865,
    "STALLS": 40,
    "WAITING_CREDITS": 25,
    "REAL_ACCOUNT": 2634,
    "CASH_IN_DRAWERS": 20,
    "CASH_IN_OFFICE": 45,
    "STARTING_SURPLUS": 500,
    "OTHER_CREDITS": 11,
    "OTHER_DEBITS": -43,
    "CORRECTIONS": 13,
    "OTHER_DEPOSITS": -777,
    "OTHER_WITHDRAWALS": 50,
    "BANK_DEBTS": 15,
}
CLOSED_MONTH = {name: minor for name, minor in MONTH.items() if name != "CASH_IN_DRAWERS"} | {"CASH_IN_OFFICE": 65}


@ON_BOTH_DATABASES
async def test_a_month_is_explained_to_the_cent_and_never_changes_after_its_close(office):
    waiting = await play_month(office)
    assert await office.lines() == MONTH
    await office.close()
    await office.credit(waiting, "bob", is_interrupted=True)
    for _ in range(4):
        await office.pay("desk", "bob", 1)
        await office.pay("bob", "cafe", 1)
    office.today = 3
    await office.gateway.change("cafe", remove_merchant=True)
    await office.gateway.change("desk", merchant={"name": "Desk"})
    await office.deposit("desk", 8)
    await office.credit(await office.book(6), "bob")
    assert await office.lines(1) == CLOSED_MONTH
    now = await office.lines()
    assert (now["OTHER_DEPOSITS"], now["STALLS"], now.get("WAITING_CREDITS")) == (-785, 484, None)


@ON_BOTH_DATABASES
async def test_the_items_name_the_fee_the_recall_the_correction_the_forgery_and_the_hand_in(office):
    await play_month(office)
    fee, recall = await office.items(Line.OTHER_DEBITS)
    assert (fee.kind, fee.note, fee.date) == (pb.RECONCILIATION_ITEM_KIND_DEBIT, "fee", day(2))
    assert (recall.kind, recall.account) == (pb.RECONCILIATION_ITEM_KIND_RECALL, "bob@HDFC")
    [correction], [forged] = await office.items(Line.CORRECTIONS), await office.items(Line.OTHER_DEPOSITS)
    assert (correction.note, correction.actor) == ("a gap", "olga")
    assert (forged.account, forged.note, forged.actor) == ("bob@HDFC", "a gift", "thief")
    cash = await office.items(Line.CASH_IN_OFFICE)
    hand_ins = [
        (it.date, it.amount_minor, it.name) for it in cash if it.kind == pb.RECONCILIATION_ITEM_KIND_HAND_IN
    ]
    assert hand_ins == [(day(1), 100, "Desk"), (day(-1), 500, "Desk")]


async def test_a_drawer_names_the_hand_ins_on_either_side_of_the_close(office):
    async def dates(window):
        items = await office.items(Line.CASH_IN_OFFICE if window else Line.CASH_IN_DRAWERS, window)
        return [(it.since_date, it.next_date) for it in items if it.kind == pb.RECONCILIATION_ITEM_KIND_DRAWER]

    await office.pay("desk", "bob", 120)
    assert await dates(0) == [("", "")]  # The float is not a hand-in.
    for office.today in range(4):
        await office.deposit("desk", 10)
        if office.today == 1:
            await office.close()
    assert (await dates(1), await dates(0)) == ([(day(1), day(2))], [(day(3), "")])


async def test_a_month_shows_no_negative_cash_if_a_hand_in_is_recorded_after_its_cash_was_paid_in(office):
    await office.start_account(2000)
    await office.pay("desk", "bob", 200)
    await office.dismiss(200, Disposition.CASH_PAID_IN)
    await office.close()
    await office.deposit("desk", 200)
    assert await office.lines(1) == await office.lines() == {"MEMBERS": 2200, "REAL_ACCOUNT": 2200}


@ON_BOTH_DATABASES
async def test_a_write_off_leaves_the_cash_and_has_its_own_line_and_items(office):
    short, over = (first_write_off_id(Series.of_row_id(name).first_id) for name in ("short", "over"))
    await office.start_account(2000)
    await office.pay("desk", "bob", 150)
    await office.deposit("desk", 143, payment_id=uuid4().bytes[:12] + short[12:])  # A random ID may end like one.
    await office.deposit("desk", 9, payment_id=short)
    await office.withdraw("desk", 2, payment_id=over)
    lines = {"MEMBERS": 2150, "REAL_ACCOUNT": 2000, "CASH_IN_OFFICE": 143, "CASH_DIFFERENCES": -7}
    assert await office.lines() == lines
    assert [(it.kind, it.account, it.amount_minor) for it in await office.items(Line.CASH_DIFFERENCES)] == [
        (pb.RECONCILIATION_ITEM_KIND_CASH_OVER, "desk@HDFC", 2),
        (pb.RECONCILIATION_ITEM_KIND_CASH_SHORT, "desk@HDFC", -9),
    ]


@ON_BOTH_DATABASES
async def test_a_rescued_deposit_counts_as_cash_from_its_own_time_while_it_is_marked(office):
    service = CashService(office.engine, office.gateway.audit, office.gateway.access, office.gateway.submitter)
    await office.start_account(2000)
    await office.deposit("bob", 40, memo=LOST_MEMO)
    await office.close()
    set_caller(OPERATOR)
    [rescued] = (await service.ListRescued(cash_pb2.ListRescuedRequest(), None)).transactions
    for is_cash, line in (True, {"CASH_IN_OFFICE": 40}), (False, {"OTHER_DEPOSITS": -40}):
        mark = {"transaction_ids": [rescued.transaction_id], "is_cash": is_cash, "actor": "dave", "reason": "why"}
        await service.MarkCash(cash_pb2.MarkCashRequest(**mark), None)
        assert await office.lines(1) == {"MEMBERS": 2040, "REAL_ACCOUNT": 2000} | line
    assert [item.note for item in await office.items(Line.OTHER_DEPOSITS)] == [""]


async def test_a_credit_is_in_the_month_of_its_booking_and_its_deposit_in_that_of_the_ledger(office):
    await office.start_account(2000, earlier_cash_minor=30)
    await office.credit(await office.book(20, on=1), "alice")
    await office.credit(await office.book(5, on=-1, is_counted=False), "alice")
    await office.credit(await office.book(3, is_counted=False), "alice")
    await office.close()
    before = {"MEMBERS": 2028, "CASH_IN_OFFICE": -30, "STARTING_SURPLUS": -35}
    assert await office.lines(1) == before | {"REAL_ACCOUNT": 2000, "CREDITED_WITHOUT_ENTRY": -23}
    assert await office.lines() == before | {"REAL_ACCOUNT": 2020, "CREDITED_WITHOUT_ENTRY": -3}


@ON_BOTH_DATABASES
async def test_a_credit_is_owed_until_it_is_sent_back_or_deposited_by_hand_but_own_money_never_was(office):
    async def dismiss(entry, disposition):
        await office.commit(save_bank_transfers([entry := entry.dismiss(office.now_us(), disposition).close()]))
        return entry

    await office.start_account(2000)
    sent_back, by_hand, own, early = [await office.book(amount_minor) for amount_minor in (1, 2, 4, 8)]
    early = await dismiss(early, Disposition.OWN_MONEY)
    await office.dismiss(16, Disposition.SENT_BACK)  # It has no time, like a dismissal of release 3.2.
    await office.close()
    await dismiss(sent_back, Disposition.SENT_BACK)
    await dismiss(by_hand, Disposition.DEPOSITED_BY_HAND)
    await dismiss(own, Disposition.OWN_MONEY)
    await dismiss(early, Disposition.SENT_BACK)
    month, now = await office.lines(1), await office.lines()
    assert (month["WAITING_CREDITS"], month["OTHER_CREDITS"]) == (1 + 2, 4 + 8 + 16)
    assert (now.get("WAITING_CREDITS"), now["OTHER_CREDITS"]) == (None, 31)


@ON_BOTH_DATABASES
@pytest.mark.parametrize("disposition", [Disposition.SENT_BACK, Disposition.DEPOSITED_BY_HAND])
async def test_a_dismissal_after_the_close_does_not_move_the_month_whatever_has_an_equal_amount(
    office, disposition
):
    await office.start_account(2000)
    credit = await office.book(50)
    await office.deposit("alice", 50)  # a prize
    await office.book(-50)  # a fee
    await office.close()
    before = await office.get(1)
    await office.commit(save_bank_transfers([credit.dismiss(office.now_us(), disposition).close()]))
    assert (await office.get(1)).lines == before.lines
    assert ((await office.lines(1))["WAITING_CREDITS"], (await office.lines()).get("WAITING_CREDITS")) == (
        50,
        None,
    )


async def test_a_return_repays_only_its_own_credit(office):
    await office.start_account(2000)
    returned, other = await office.book(7, is_reversed=True), await office.book(9)
    await office.book(-7, is_reversal=True, is_reversed=True, credit_id=returned.id)
    await office.book(-9, is_reversal=True, is_reversed=True, credit_id="another")
    await office.close()
    dismissed = [entry.dismiss(office.now_us(), Disposition.SENT_BACK).close() for entry in (returned, other)]
    await office.commit(save_bank_transfers(dismissed))
    assert (await office.lines(1))["WAITING_CREDITS"] == 9


async def test_a_credit_that_was_recalled_before_the_close_is_not_owed_even_if_staff_deposit_it_later(office):
    await office.start_account(2000)
    early, late = await office.book(7, is_reversed=True), await office.book(9, is_reversed=True)
    await office.book(-7, is_reversal=True, is_reversed=True, credit_id=early.id)
    await office.close()
    office.today = 2
    await office.book(-9, is_reversal=True, is_reversed=True, credit_id=late.id)
    dismissed = [it.dismiss(office.now_us(), Disposition.DEPOSITED_BY_HAND).close() for it in (early, late)]
    await office.commit(save_bank_transfers(dismissed))
    assert (await office.lines(1))["WAITING_CREDITS"] == 9


def as_signed(figures):
    figures.ClearField("present")
    figures.ClearField("is_comparison_unavailable")
    return figures


@ON_BOTH_DATABASES
async def test_a_signed_month_stays_as_it_was_and_the_next_one_shows_every_later_change(office):
    waiting = await play_month(office)
    await office.close()
    before = await office.lines(1)
    signed = (await office.sign(1, allow_unresolved=True)).reconciliation
    assert (signed.signature.signed_by, signed.signature.date) == ("tina", day(2))
    assert await office.get(1) == signed

    office.today = 3
    await office.book(-8, on=2)
    await office.commit(save_bank_transfers([waiting.dismiss(office.now_us(), Disposition.OWN_MONEY).close()]))
    await office.book(-1)
    await office.close()
    assert (await office.get(1)).present.surplus_minor == signed.surplus_minor + 25 - 8
    assert (await office.get(2)).surplus_minor == signed.surplus_minor + 25 - 8 - 1
    assert as_signed(await office.get(1)) == signed
    assert await office.lines(1) == before  # This also adds up each line's items.
    changes = [
        (line.name, item.amount_minor)
        for line in Line
        for item in await office.items(line, 1)
        if item.kind == pb.RECONCILIATION_ITEM_KIND_CHANGED_SINCE_SIGNED
    ]
    assert changes == [("WAITING_CREDITS", 25), ("REAL_ACCOUNT", 8), ("OTHER_CREDITS", -25), ("OTHER_DEBITS", 8)]


async def test_a_signed_month_is_shown_while_its_bank_is_down_and_after_a_new_iban(office):
    await office.start_account(2500)
    await office.close()
    signed = (await office.sign(1)).reconciliation
    await office.set_iban(OTHER_IBAN)
    await office.start_account(70, OTHER_IBAN)
    assert as_signed(await office.get(1)) == signed
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(office.engine.snapshots, "take", AsyncMock(side_effect=SnapshotUnavailable("down")))
        found = await office.get(1)
    assert found.is_comparison_unavailable
    assert as_signed(found) == signed


async def test_a_signed_month_keeps_its_last_day_in_another_time_zone(office, monkeypatch):
    await office.start_account(2500)
    office.today = 1
    await office.book(-8)
    await office.close()
    signed, items = (await office.sign(1)).reconciliation, await office.items(Line.OTHER_DEBITS, 1)
    monkeypatch.setattr(office.engine.coordinator, "time_zone", timezone(timedelta(hours=-5)))
    assert (await office.get(1), await office.items(Line.OTHER_DEBITS, 1)) == (signed, items)


async def test_a_month_is_signed_only_once_nothing_is_missing(office):
    async def obstacles():
        found = (await office.get(1)).obstacles
        return {
            pb.SigningObstacleKind.Name(it.kind).removeprefix("SIGNING_OBSTACLE_KIND_"): it.count for it in found
        }

    async def is_refused(**fields):
        with pytest.raises(FailedPrecondition):
            await office.sign(1, **fields)
        return not (await office.get(1)).HasField("signature")

    office.today = 1
    await office.close()
    assert await obstacles() == {"MISSING_STATEMENTS": 0}
    await office.start_account(2500)
    assert await obstacles() == {"MISSING_STATEMENTS": 0}
    assert await is_refused(allow_unresolved=True)

    waiting = await office.book(25)
    await office.book(30, on=2)
    await office.commit(save_bank_transfers([], [], [gap := Correction("gap", IBAN, day(1), 13, "why", "olga")]))
    assert await obstacles() == {"UNRESOLVED_GAPS": 1, "UNRESOLVED_TRANSFERS": 1}
    assert await is_refused()

    shown = await office.get(1)
    await office.credit(waiting, "bob", is_interrupted=True)
    await office.commit(save_bank_transfers([], [], [replace(gap, is_filled=True)]))
    assert await obstacles() == {}
    assert await is_refused(fingerprint=shown.fingerprint)

    shown = await office.get(1)
    await office.book(-1, on=3)
    assert not (await office.sign(1, fingerprint=shown.fingerprint)).replayed


async def test_a_month_before_a_signed_one_cannot_be_signed_and_the_file_names_the_signer(office):
    await office.start_account(2500)
    for _ in range(2):
        await office.deposit("alice", 5)
        await office.close()
    await office.sign(2)
    [obstacle] = (await office.get(1)).obstacles
    assert obstacle.kind == pb.SIGNING_OBSTACLE_KIND_LATER_WINDOW_SIGNED
    with pytest.raises(FailedPrecondition):
        await office.sign(1, allow_unresolved=True)
    unsigned, signed = await office.get(1), await office.get(2)
    for figures, expected in (unsigned, ("", "")), (signed, (signed.signature.date, signed.signature.signed_by)):
        rows = [dict(zip(LINE_COLUMNS, row, strict=True)) for row in Report(figures, "").to_rows()]
        assert {(row["signed_on"], row["signed_by"]) for row in rows} == {expected}
    assert all(expected)


async def test_books_whose_two_ways_disagree_cannot_be_signed(office):
    await office.start_account(2500)
    await office.credit(replace(await office.book(5), amount_minor=6), "bob", is_interrupted=True)
    await office.close()
    with pytest.raises(FailedPrecondition):
        await office.sign(1, allow_unresolved=True)


async def test_a_month_before_the_first_statement_or_the_iban_can_be_signed(office):
    await office.close()
    await office.close()
    await office.start_account(2500, first=5)
    assert not (await office.sign(1)).replayed
    await office.set_iban(OTHER_IBAN)
    assert not (await office.sign(2)).replayed


async def test_signing_twice_or_an_open_month_changes_nothing(office):
    await office.start_account(2500)
    await office.close()
    first, second = await asyncio.gather(office.sign(1), office.sign(1))
    assert sorted([first.replayed, second.replayed]) == [False, True]
    await office.book(-8)
    present = (await office.get(1)).present
    for window, fingerprint in (0, "any"), (2, "any"), (1, present.fingerprint):
        with pytest.raises(FailedPrecondition):
            await office.sign(window, fingerprint=fingerprint)
    assert as_signed(await office.get(1)) == first.reconciliation == second.reconciliation
    assert not (await office.get(1, "ICICI")).HasField("signature")


async def test_a_month_that_is_unsigned_for_three_weeks_causes_a_warning_only_at_a_bank_with_books(office):
    async def unsigned():
        return [warning for warning in await office.warnings() if warning.startswith("month_unsigned")]

    await office.start_account(2500)
    await office.close()
    office.today = 20
    assert await unsigned() == []
    office.today = 21
    assert await unsigned() == ["month_unsigned HDFC"]
    office.banks["HDFC"].has_own_ledger = True
    assert await unsigned() == []
    office.banks["HDFC"].has_own_ledger = False
    await office.set_iban("")
    assert await unsigned() == ["month_unsigned HDFC"]  # It still has a cashier.
    await office.sign(1)
    assert await unsigned() == []


@ON_BOTH_DATABASES
async def test_a_correction_of_zero_is_listed(office):
    await office.start_account(2000)
    await office.commit(save_bank_transfers([], [], [Correction("1", IBAN, day(0), 0, "edited", "olga")]))
    assert [(item.amount_minor, item.actor) for item in await office.items(Line.CORRECTIONS)] == [(0, "olga")]


@ON_BOTH_DATABASES
async def test_a_credit_that_was_listed_before_the_first_statement_is_owed_until_it_is_resolved(office):
    await office.start_account(2321)
    credit, own, cash = [await office.book(amount, on=-1, is_counted=False) for amount in (300, 20, 1)]
    # The last one was credited by release 3.1, which stored no sequence number.
    for marks in (
        {"is_possible_duplicate": True},
        {"is_foreign": True},
        {"is_reversed": True},
        {"is_open": False},
    ):
        await office.book(300, on=-1, is_counted=False, **marks)
    await office.close()
    assert await office.lines() == {"MEMBERS": 2000, "WAITING_CREDITS": 321, "REAL_ACCOUNT": 2321}
    await office.credit(credit, "alice")
    assert await office.lines() == {"MEMBERS": 2300, "WAITING_CREDITS": 21, "REAL_ACCOUNT": 2321}
    assert (await office.lines(1))["WAITING_CREDITS"] == 321
    dismissed = [
        replace(entry.close(), is_dismissed=True, disposition=disposition)
        for entry, disposition in ((own, Disposition.OWN_MONEY), (cash, Disposition.CASH_PAID_IN))
    ]
    await office.commit(save_bank_transfers(dismissed, [replace(office.account, earlier_cash_minor=1)]))
    resolved = {"MEMBERS": 2300, "REAL_ACCOUNT": 2321, "CASH_IN_OFFICE": -1, "STARTING_SURPLUS": 20}
    assert await office.lines() == resolved


@ON_BOTH_DATABASES
async def test_a_recalled_credit_is_owed_until_the_day_of_its_recall(office):
    await office.start_account(2000)
    credit = await office.book(70)
    await office.close()
    office.today = 1
    await office.book(-70, is_reversal=True, is_reversed=True, credit_id=credit.id)
    await office.close()
    credit = replace(credit, is_reversed=True, reversal_date=day(1))
    for record in (credit, replace(credit.close(), is_dismissed=True)):
        await office.commit(save_bank_transfers([record]))
        assert await office.lines(1) == {"MEMBERS": 2000, "WAITING_CREDITS": 70, "REAL_ACCOUNT": 2070}
        recalled = {"MEMBERS": 2000, "REAL_ACCOUNT": 2000, "OTHER_CREDITS": 70, "OTHER_DEBITS": -70}
        assert await office.lines(2) == await office.lines() == recalled


async def test_an_initial_balance_is_cash_for_a_cashier_and_another_deposit_after_the_start(office):
    await office.start_account(2000)
    await office.add("desk2", 300, merchant={"name": "Desk 2", "is_cashier": True})
    await office.add("carol", 7)
    assert await office.lines() == {"MEMBERS": 2007, "REAL_ACCOUNT": 2000, "OTHER_DEPOSITS": -7}


async def test_banks_without_an_iban_or_a_cashier_only_switch_payments(administered, tmp_path):
    office = Office(administered, await start_with_banks(administered, tmp_path))
    for iban in (IBAN, ""):
        await office.set_iban(iban)
        await office.monitor.check()
        assert office.monitor.is_switch_only() == (not iban)
    await office.add("desk", merchant={"name": "Desk", "is_cashier": True})
    restarted = Office(administered, office.banks)
    await restarted.monitor.check()
    assert not office.monitor.is_switch_only()
    assert not restarted.monitor.is_switch_only()


async def test_the_two_ways_disagree_if_a_deposit_differs_from_its_entry(office):
    await office.start_account(9000)
    entry = await office.book(20)
    await office.credit(replace(entry, amount_minor=21), "alice", is_interrupted=True)
    found = await office.get()
    assert (found.explained_minor - found.surplus_minor, await office.warnings()) == (1, ["shortfall HDFC"])


async def test_the_figures_are_of_one_moment_while_payments_deposits_and_imports_continue(office, monkeypatch):
    await play_month(office)
    entries = [await office.book(10) for _ in range(6)]
    await office.credit(entries[0], "alice", is_interrupted=True)
    read, expected, steps = office.engine.read, (await office.get()).surplus_minor, count()

    async def interleave(function):
        if (step := next(steps)) < 60:
            await office.pay("desk", "bob", 1)
            await office.pay("bob", "cafe", 1)
            await office.deposit("desk", 1)
            if step % 8 == 0 and entries[1:]:
                await office.credit(entries.pop(), "bob")
        if len(summed) == 1:  # The credit is in the step that has been read, and the debit in a later one.
            office.today = 3
            await office.dismiss(5, Disposition.OWN_MONEY)
            await office.book(-5, on=0)
        return await read(function)

    async def sum_entries(reader, *arguments):
        summed.append(arguments)
        return await original(reader, *arguments)

    summed, original = [], BooksReader.sum_entries
    monkeypatch.setattr(office.engine, "read", interleave)
    monkeypatch.setattr(BooksReader, "sum_entries", sum_entries)
    found = await office.get()
    assert found.imported_through == day(3)
    assert found.surplus_minor == found.explained_minor == expected


async def test_all_pages_of_a_list_describe_the_moment_of_the_first(office):
    await office.add("carol", 7)
    items = await office.items(Line.MEMBERS, between_pages=lambda: office.pay("alice", "carol", 1))
    assert [item.amount_minor for item in items] == [1000, 1000, 7]
    assert await refusal(office.items(Line.MEMBERS, page_token="WzFd")) == "INVALID_ARGUMENT page_token"


async def test_before_its_first_statement_a_bank_accounts_for_the_cash_alone(office):
    await office.pay("desk", "bob", 120)
    await office.deposit("bob", 5)
    await office.close()
    cash = {"MEMBERS": 2125, "CASH_IN_DRAWERS": 120, "STARTING_SURPLUS": -2000, "OTHER_DEPOSITS": -5}
    assert (await office.lines(), await office.warnings()) == (cash, [])
    await office.start_account(70, first=1)
    cash["CASH_IN_OFFICE"] = cash.pop("CASH_IN_DRAWERS")
    assert (await office.lines(1), (await office.get(1)).first_date) == (cash, "")


async def test_a_new_iban_starts_a_new_account_and_earlier_months_keep_the_old_one(office):
    await play_month(office)
    await office.close()
    office.today = 4
    await office.set_iban(OTHER_IBAN)
    assert ((await office.get()).first_date, await office.warnings()) == ("", [])
    await office.start_account(2634, OTHER_IBAN, first=4)
    kept = {line.name: MONTH[line.name] for line in Line if line <= Line.CASH_IN_OFFICE}
    assert (await office.lines()).items() > kept.items()
    assert (await office.lines(1), (await office.get(1)).iban) == (CLOSED_MONTH, IBAN)


async def test_each_bank_has_its_own_reconciliation_even_if_another_is_down(office, monkeypatch):
    await play_month(office)
    assert await office.lines(bank="ICICI") == {"MEMBERS": 2015, "STARTING_SURPLUS": -2000, "BANK_DEBTS": -15}
    office.engine.bank_disconnected("ICICI")
    monkeypatch.setattr("nodes.gateway.banks.snapshots._RETRY_FOR_S", 3600)
    assert await office.lines() == MONTH
    monkeypatch.setattr("nodes.gateway.banks.snapshots._RETRY_FOR_S", 0)
    assert await refusal(office.get(bank="ICICI")) == "UNAVAILABLE"


async def test_what_cannot_be_reconciled_is_refused(office):
    window = await office.close()
    await office.engine.query(
        lambda state: store_window(state, replace(window, is_recovered=True), clock.now_us())
    )
    office.banks["ICICI"].has_own_ledger = True
    asked = (0, ""), (0, "SBI"), (3, "HDFC"), (2, "HDFC"), (1, "HDFC"), (0, "ICICI")
    assert [await refusal(office.get(*arguments)) for arguments in asked] == [
        "INVALID_ARGUMENT bank",
        *["NOT_FOUND"] * 2,
        *["FAILED_PRECONDITION"] * 3,
    ]


# -- warnings ---------------------------------------------------------------------------


async def test_ordinary_use_causes_no_warning_at_any_moment(office):
    await office.start_account(2000)
    entry = await office.book(30, on=2)
    for step in (
        lambda: office.credit(entry, "alice", is_interrupted=True),
        lambda: office.pay("desk", "bob", 120),
        lambda: office.deposit("desk", 120),
        lambda: office.dismiss(120, Disposition.CASH_PAID_IN),
        lambda: office.pay("bob", "cafe", 90),
        lambda: office.withdraw("cafe", 90),
        lambda: office.book(-90),
    ):
        await step()
        assert await office.warnings() == []
    assert (await office.get()).surplus_minor == 0


async def test_a_shortfall_is_noticed_in_the_background_and_names_no_amount(office, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.reconciliation.monitor._POLL_S", 0.01)
    monkeypatch.setattr("nodes.gateway.services.reconciliation.monitor._REST_FACTOR", 0)
    await office.start_account(2000)
    running = asyncio.create_task(office.monitor.run())
    await office.deposit("bob", 1)
    await until(office.monitor.warnings)
    assert not any(map(str.isdigit, office.monitor.warnings()[0].text))
    await office.dismiss(1, Disposition.OWN_MONEY)
    office.monitor.note_change()
    await until(lambda: not office.monitor.warnings())
    await cancel_all(running)


async def test_a_shortfall_outlasts_an_outage_of_its_bank_but_not_its_iban(office):
    await office.start_account(0)
    assert await office.warnings() == ["shortfall HDFC"]
    office.engine.bank_disconnected("HDFC")
    assert await office.warnings() == ["shortfall HDFC"]
    await office.set_iban("")
    office.today = 30
    assert await office.warnings() == []


async def test_a_week_without_a_statement_causes_a_warning_only_with_a_trusted_clock(office, monkeypatch):
    async def warnings_on(today):
        office.today = today
        return await office.warnings()

    overdue = ["bank_statement_overdue HDFC"]
    assert [await warnings_on(6), await warnings_on(7)] == [[], overdue]
    await office.start_account(2000, first=3)
    assert [await warnings_on(10), await warnings_on(11), await warnings_on(10)] == [[], overdue, []]
    monkeypatch.setattr(Clock, "is_trusted", False)
    assert await warnings_on(11) == []


# -- payouts --------------------------------------------------------------------


class Payouts:
    """A downloaded run that pays alice 100, 100 and 300, and the real account's statements."""

    def __init__(self, office):
        self.office, self.entries = office, []
        self.ids = [new_payout_id(bytes([number]) * 12) for number in range(3)]
        funder = Funder(office.engine, office.gateway.submitter, "INR")
        self.service = BankStatementService(office.engine, office.gateway.audit, funder)

    async def start(self, *, is_interrupted=False):
        office, now_us = self.office, self.office.now_us()
        run = PayoutRun("run", "HDFC", 0, "INR", now_us, "dave", 3, started_at_us=now_us, message_id="M" * 20)
        for payout_id, amount_minor in zip(self.ids, (100, 100, 300), strict=True):
            payout = Payout(payout_id, "run", "alice", "HDFC", amount_minor, now_us, OTHER_IBAN)
            sequence = await office.submit(
                "alice", THE_BANK, amount_minor, Kind.WITHDRAWAL, payment_id=first_payment_id(payout_id)
            )
            withdrawn = replace(payout, withdrawal_id=payout_id, withdrawn_sequence=sequence)
            await office.commit(save_payouts([payout if is_interrupted else withdrawn]))
        sealed = replace(run, sealed_at_us=now_us, downloads=f"{now_us} dave\n")
        await office.commit(save_payouts(runs=[run if is_interrupted else sealed]))

    def entry(self, amount_minor, number=None, **fields):
        fields |= {"booking_date": day(self.office.today), "is_credit": amount_minor > 0}
        fields["end_to_end_id"] = "" if number is None else end_to_end_id(self.ids[number])
        if amount_minor < 0 and not fields.get("is_reversal"):  # With a reference, it would be a possible recall.
            fields.setdefault("text", "")
        return transfer(amount_minor=abs(amount_minor), **fields)

    async def upload(self, *entries):
        """Import the whole account, with the newest entry first. Return the states of the new entries."""
        self.entries += entries
        set_caller(OPERATOR)
        statement = statements.BankStatement(
            **statement_of(*self.entries[::-1], opening_minor=2000, opening_date=day(-1))
        )
        preview = await self.service.PreviewStatement(
            statements.PreviewStatementRequest(statement=statement), None
        )
        assert entries or preview.has_news == (not await self.recorded())
        request = request_import(statement, preview.transfers)
        request.actor = "dave"
        found = (await self.service.ImportStatement(request, None)).transfers
        self.left_to_staff = [len(group_transfers(them).to_dismiss) for them in (preview.transfers, found)]
        return [State(it.state).name for it in found[: len(entries)]][::-1]

    async def recorded(self):
        return await self.office.engine.read(lambda state: state.store.tables.bank_transfers.read_rows(0, 100))

    async def unmatched(self):
        return (
            await self.service.ListUnmatchedTransfers(statements.ListUnmatchedTransfersRequest(), None)
        ).transfers

    async def load(self):
        return await self.office.engine.read(lambda state: state.store.tables.payouts.of_run("run"))

    async def resolve(self, number, resolution, **fields):
        payout = replace((await self.load())[number], resolution=resolution, resolved_at_us=self.office.now_us())
        if resolution is PayoutResolution.PUT_BACK:
            fields["resolved_sequence"] = await self.office.deposit("alice", payout.amount_minor)
        await self.office.commit(save_payouts([replace(payout, **fields)]))
        await match_recorded_entries(self.office.engine)


@ON_BOTH_DATABASES
async def test_a_payout_is_owed_until_it_is_sent_and_again_when_it_comes_back(office):
    await (payouts := Payouts(office)).start()
    assert await payouts.upload(payouts.entry(-100, 1)) == ["PAYOUT_SENT"]
    first = {"MEMBERS": 1500, "PAYOUTS": 400, "REAL_ACCOUNT": 1900}
    assert await office.lines() == first
    await office.close()

    office.today = 1
    new = payouts.entry(-100, 0), payouts.entry(-300, 2), payouts.entry(293, 2, is_return=True)
    assert await payouts.upload(*new) == ["PAYOUT_SENT", "PAYOUT_SENT", "PAYOUT_RETURNED"]
    assert await office.lines() == {"MEMBERS": 1500, "PAYOUTS": 300, "REAL_ACCOUNT": 1793, "OTHER_DEBITS": -7}
    assert "payout_unresolved HDFC" in await office.warnings()
    assert not any(it.text or it.counterparty for it in await payouts.recorded())
    [returned] = await payouts.unmatched()
    assert returned.entry.account == "alice@HDFC"
    request = statements.ResolveTransferRequest(id=returned.id, account="alice@HDFC", reason="why", actor="dave")
    await refusal(payouts.service.ResolveTransfer(request, None))

    await payouts.resolve(2, PayoutResolution.PUT_BACK)
    assert await office.lines() == {"MEMBERS": 1800, "REAL_ACCOUNT": 1793, "OTHER_DEBITS": -7}
    assert (await office.lines(1), await payouts.unmatched()) == (first, [])
    assert await office.warnings() == ["shortfall HDFC"]


@ON_BOTH_DATABASES
async def test_a_statement_from_before_the_start_sends_its_payouts_and_its_top_up_is_not_owed(office):
    await (payouts := Payouts(office)).start()
    await office.start_account(1943, first=1)
    entries = (
        payouts.entry(-100, 0),
        payouts.entry(-300, 2),
        payouts.entry(293, 2, is_return=True),
        payouts.entry(50),
    )
    office.today = 1
    assert await payouts.upload(*entries) == [
        "PAYOUT_SENT",
        "PAYOUT_SENT",
        "PAYOUT_RETURNED",
        "POSSIBLE_DUPLICATE",
    ]
    expected = {"MEMBERS": 1500, "PAYOUTS": 400, "REAL_ACCOUNT": 1943, "STARTING_SURPLUS": 50, "OTHER_DEBITS": -7}
    assert await office.lines() == expected


@pytest.mark.parametrize("resolution", [PayoutResolution.PUT_BACK, PayoutResolution.PAID_BY_HAND])
async def test_an_upload_leaves_a_returned_payout_to_staff_only_until_it_is_resolved(office, resolution):
    await (payouts := Payouts(office)).start()
    await payouts.upload(payouts.entry(-300, 2), payouts.entry(300, 2, is_return=True))
    assert payouts.left_to_staff == [1, 1]
    await payouts.resolve(2, resolution)
    await payouts.upload()
    assert payouts.left_to_staff == [0, 0]


@ON_BOTH_DATABASES
async def test_a_recall_finds_the_deposits_of_its_amount_until_its_text_is_erased_and_afterwards(office):
    await (payouts := Payouts(office)).start()
    await payouts.upload(payouts.entry(50) | {"text": "lunch", "counterparty": "Erika"})
    [credit] = await payouts.unmatched()
    order = statements.ResolveTransferRequest(id=credit.id, account="alice@HDFC", reason="why", actor="dave")
    await payouts.service.ResolveTransfer(order, None)
    await payouts.upload(payouts.entry(-50, is_reversal=True) | {"text": "recall", "counterparty": "E. Muster"})
    for days, name in (0, "E. Muster"), (91, ""):
        await erase_debit_texts(office.engine, office.engine.clock.now_us() + days * 86_400_000_000)
        [reversal] = await payouts.unmatched()
        query = statements.ListUnmatchedTransfersRequest(id=reversal.id)
        recalled = (await payouts.service.ListUnmatchedTransfers(query, None)).recalled
        assert (reversal.entry.counterparty, [it.entry.account for it in recalled]) == (name, ["alice@HDFC"])


@pytest.mark.parametrize("keeps_marks", [False, True])
async def test_an_upload_after_a_recovery_gives_the_same_marks(office, keeps_marks):
    await (payouts := Payouts(office)).start()
    unmarked = await payouts.load()
    await payouts.upload(payouts.entry(-100, 0), payouts.entry(-100, 1), payouts.entry(100, 1))
    before = await payouts.load(), await payouts.recorded(), await office.lines()
    await payouts.upload()
    await office.commit(
        GatewayChanges(rows=[RowChange(it, is_cleared=True) for it in (BANK_TRANSFER, REAL_ACCOUNT)])
    )
    if not keeps_marks:
        await office.commit(save_payouts(unmarked))
    assert (await office.lines())["PAYOUTS"] == 500
    await payouts.upload()
    assert (await payouts.load(), await payouts.recorded(), await office.lines()) == before


@ON_BOTH_DATABASES
@pytest.mark.parametrize(
    ("is_cash", "line", "minor"), [(False, "OTHER_WITHDRAWALS", 100), (True, "CASH_IN_OFFICE", -100)]
)
async def test_the_rest_of_a_file_is_sent_once_its_rejected_payout_is_paid_by_hand(office, is_cash, line, minor):
    await (payouts := Payouts(office)).start()
    assert await payouts.upload(payouts.entry(-400, file_ids="M" * 20)) == ["PAYOUT_MISMATCH"]
    assert "payout_mismatch HDFC" in await office.warnings()
    await payouts.resolve(0, PayoutResolution.PAID_BY_HAND, is_cash=is_cash)
    assert await office.lines() == {"MEMBERS": 1500, "REAL_ACCOUNT": 1600, line: minor}
    assert await office.warnings() == []


@ON_BOTH_DATABASES
@pytest.mark.parametrize("is_put_back", [False, True])
async def test_an_unnamed_debit_for_the_rest_of_a_file_matches_even_if_all_of_it_has_returned(office, is_put_back):
    await (payouts := Payouts(office)).start()
    await payouts.upload(payouts.entry(-400))
    await payouts.upload(payouts.entry(100, 1, is_return=True), payouts.entry(300, 2, is_return=True))
    for number in (1, 2, 0) if is_put_back else (0,):
        await payouts.resolve(number, PayoutResolution.PUT_BACK)
    owed = {"MEMBERS": 2000} if is_put_back else {"MEMBERS": 1600, "PAYOUTS": 400}
    assert await office.lines() == owed | {"REAL_ACCOUNT": 2000}


@ON_BOTH_DATABASES
async def test_a_payout_that_is_back_in_its_wallet_is_owed_once_and_what_the_wallet_lacks_is_a_loss(office):
    await office.commit(save_payouts([Payout("a" * 24, "", "alice", "HDFC", 100, 1, is_in_doubt=True)]))
    payouts = Payouts(office)
    payouts.ids = ["a" * 24]
    assert await payouts.upload(payouts.entry(-100, 0)) == ["PAYOUT_SENT"]
    assert await office.lines() == {"MEMBERS": 2000, "PAYOUTS": -100, "REAL_ACCOUNT": 1900}
    assert await office.warnings() == ["payout_unresolved HDFC"]
    payout = await office.engine.read(lambda state: state.store.tables.payouts.load("a" * 24))
    sequence = await office.submit("alice", THE_BANK, 70, Kind.WITHDRAWAL)
    paid = replace(payout, resolution=PayoutResolution.BANK_PAID, withdrawn_sequence=sequence, shortfall_minor=30)
    await office.commit(save_payouts([paid]))
    assert await office.lines() == {"MEMBERS": 1930, "REAL_ACCOUNT": 1900, "OTHER_DEBITS": -30}


@ON_BOTH_DATABASES
async def test_a_payout_that_the_bank_has_paid_offsets_the_other_debits_until_its_own_is_matched(office):
    await (payouts := Payouts(office)).start()
    await payouts.resolve(2, PayoutResolution.BANK_PAID, is_in_doubt=True)
    await payouts.upload(payouts.entry(-100, 0))
    lines = {"MEMBERS": 1500, "PAYOUTS": 100}
    assert await office.lines() == lines | {"OTHER_WITHDRAWALS": 300, "REAL_ACCOUNT": 1900}
    assert await payouts.upload(payouts.entry(-300, 2)) == ["PAYOUT_SENT"]
    assert await office.lines() == lines | {"REAL_ACCOUNT": 1600}


async def test_a_payout_that_is_diverted_or_paid_twice_is_a_shortfall(office):
    await (payouts := Payouts(office)).start()
    await payouts.resolve(0, PayoutResolution.PUT_BACK)
    new = payouts.entry(-500), payouts.entry(-300, 2, counterparty_iban="NL91ABNA0417164300")
    assert [await payouts.upload(entry) for entry in new] == [["PAYOUT_PAID_TWICE"], ["PAYOUT_DIVERTED"]]
    assert await office.lines() == {"MEMBERS": 1600, "REAL_ACCOUNT": 1200, "OTHER_DEBITS": -400}
    assert await office.warnings() == ["payout_mismatch HDFC", "shortfall HDFC"]


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_payout_is_owed_even_in_an_interrupted_run_and_overdue_after_a_week(office, is_interrupted):
    await Payouts(office).start(is_interrupted=is_interrupted)
    assert (await office.lines())["PAYOUTS"] == 500
    for office.today in 6, 7:
        assert ("payout_overdue HDFC" in await office.warnings()) == (office.today == 7)


# -- leavers --------------------------------------------------------------------


class Settling(Payouts):
    """HDFC is even, and has a debt of ``owed_minor`` to ICICI from window 1. A claim is negative."""

    async def owe(self, owed_minor):
        await self.upload(self.entry(1, text=""), self.entry(-1))
        await self.mark(1, Disposition.OWN_MONEY)
        await self.add_debt(owed_minor)

    async def add_debt(self, owed_minor):
        banks = ("HDFC", "ICICI") if owed_minor > 0 else ("ICICI", "HDFC")
        order = Transaction(uuid4().bytes, "alice", banks[0], "bob", banks[1], abs(owed_minor), "INR", "")
        assert (await self.office.engine.pay(order, Consent("", b"", clock.now_us()))).decision.is_committed
        self.debt = Debt((await self.office.close()).number, *banks, abs(owed_minor), "INR")

    async def record(self):
        order = self.debt.settlement(uuid4().bytes, "dave", "RTGS")
        assert (await self.office.engine.pay(order, Consent("", b"", clock.now_us()))).decision.is_committed

    async def mark(self, amount_minor, disposition=Disposition.SETTLEMENT):
        [entry] = (it for it in await self.recorded() if it.signed_minor == amount_minor)
        request = statements.ResolveTransferRequest(id=entry.id, disposition=disposition, reason="a", actor="dave")
        return (await self.service.ResolveTransfer(request, None)).transfer

    async def transfer(self, amount_minor):
        await self.upload(self.entry(amount_minor, text="window 1", counterparty="ICICI"))
        await self.mark(amount_minor)

    async def standing(self, window=0):
        """Return the debts to other banks, and the surplus."""
        lines = await self.office.lines(window)
        return lines.get("BANK_DEBTS", 0), (await self.office.get(window)).surplus_minor


@pytest.mark.parametrize(("owed_minor", "fee_minor"), [(100, 80), (-100, 0)])
async def test_the_bank_that_is_short_gets_the_warning_whatever_it_owes_other_banks(office, owed_minor, fee_minor):
    await (bank := Settling(office)).owe(owed_minor)
    await bank.upload(*([bank.entry(-fee_minor)] if fee_minor else []))
    assert await bank.standing() == (owed_minor, -fee_minor)
    assert ("shortfall HDFC" in await office.warnings()) == bool(fee_minor)
    [item] = await office.items(Line.BANK_DEBTS)
    assert (item.kind, item.name) == (pb.RECONCILIATION_ITEM_KIND_UNSETTLED_DEBT, "ICICI")


@pytest.mark.parametrize("is_recorded_first", [False, True])
@pytest.mark.parametrize("owed_minor", [100, -100])
async def test_a_settlement_keeps_every_window_even_in_either_order(office, owed_minor, is_recorded_first):
    await (bank := Settling(office)).owe(owed_minor)
    steps = [bank.record, lambda: bank.transfer(-owed_minor)]
    for step in steps if is_recorded_first else steps[::-1]:
        office.today += 1
        await step()
        await office.close()
    between_minor = owed_minor if is_recorded_first else 0
    assert [await bank.standing(window) for window in (1, 2, 3)] == [(owed_minor, 0), (between_minor, 0), (0, 0)]
    office.today += TRANSIT_DAYS_MAX + 1
    assert await bank.standing() == (0, 0)
    assert "OTHER_BANKS" not in await office.lines()
    assert not await bank.unmatched()


@ON_BOTH_DATABASES
@pytest.mark.parametrize("is_recorded", [False, True])
async def test_a_debit_with_the_amount_of_a_debt_is_missing_until_it_is_marked(office, monkeypatch, is_recorded):
    monkeypatch.setattr("nodes.gateway.services.reconciliation.unmarked._STEP_DEBITS", 2)
    await (bank := Settling(office)).owe(100)
    office.today += 1
    if is_recorded:
        await bank.record()
    await bank.upload(*map(bank.entry, (-100, -98, -99)))
    await office.close()
    assert not (await office.get(1)).obstacles
    [obstacle] = (await office.get(2)).obstacles
    assert (obstacle.kind, obstacle.count) == (pb.SIGNING_OBSTACLE_KIND_UNMARKED_SETTLEMENTS, 1)
    with pytest.raises(FailedPrecondition):
        await office.sign(2)
    await bank.mark(-100)
    assert not (await office.sign(2)).replayed


@pytest.mark.parametrize("parts_minor", [(-100,), (-60, -40)])
async def test_a_debit_with_the_amount_of_a_debt_that_is_paid_prevents_no_signature(office, parts_minor):
    await (bank := Settling(office)).owe(100)
    for amount_minor in parts_minor:
        await bank.transfer(amount_minor)
    office.today += 1
    await bank.upload(bank.entry(-100, text="rent"))
    await office.close()
    assert not (await office.get(2)).obstacles


async def test_a_creditor_is_short_of_a_settlement_whose_transfer_never_comes(office):
    await (bank := Settling(office)).owe(-100)
    await bank.record()
    office.today += TRANSIT_DAYS_MAX
    assert await bank.standing() == (-100, 0)
    office.today += 1
    assert await bank.standing() == (0, -100)
    await bank.transfer(100)
    assert await bank.standing() == (0, 0)


async def test_a_settlement_whose_transfer_was_never_marked_does_not_affect_the_next(office):
    await (bank := Settling(office)).owe(100)
    await bank.record()
    await bank.upload(bank.entry(-100))
    office.today += TRANSIT_DAYS_MAX + 1
    assert await bank.standing() == (0, 0)
    await bank.add_debt(30)
    await bank.record()
    assert await bank.standing() == (30, 0)
    await bank.transfer(-30)
    assert await bank.standing() == (0, 0)


async def test_one_transfer_pays_the_net_amount_of_several_windows_and_two_pay_one_debt(office):
    await (bank := Settling(office)).owe(100)
    await bank.record()
    await bank.add_debt(-30)
    await bank.transfer(-70)
    assert await bank.standing() == (0, 0)
    await bank.record()
    office.today += TRANSIT_DAYS_MAX + 1
    await bank.add_debt(50)
    for amount_minor, left_minor in (-20, 30), (-30, 0):
        await bank.transfer(amount_minor)
        assert await bank.standing() == (left_minor, 0)


async def test_a_marked_debit_pays_no_more_than_is_owed_and_its_mark_can_be_removed(office):
    await (bank := Settling(office)).owe(100)
    await bank.transfer(-700)
    marked = await bank.recorded()
    assert (await bank.mark(-700)).state == State.DEBIT
    assert (await bank.standing(), await bank.recorded()) == ((0, -600), marked)
    await bank.mark(-700, Disposition.OTHER_DEBIT)
    assert await bank.standing() == (100, -700)
    assert await refusal(bank.mark(1, Disposition.OTHER_DEBIT)) == "INVALID_ARGUMENT disposition"
    assert await refusal(bank.mark(-700, Disposition.OWN_MONEY)) == "FAILED_PRECONDITION"


async def test_a_bank_without_payments_to_or_from_other_banks_has_no_settlement(office):
    await (bank := Settling(office)).upload(bank.entry(-5), bank.entry(6, text=""))
    assert {await refusal(bank.mark(amount_minor)) for amount_minor in (-5, 6)} == {"FAILED_PRECONDITION"}


async def test_no_recall_payout_or_top_up_can_be_marked_as_a_settlement(office):
    await (bank := Settling(office)).start()
    await bank.owe(100)
    recalls = bank.entry(-21, is_reversal=True), bank.entry(22, text=""), bank.entry(-22, is_reversal=True)
    payouts = bank.entry(-100, 0), bank.entry(-99, 1), bank.entry(300, 2), bank.entry(23, is_return=True)
    await bank.upload(bank.entry(20), *recalls, *payouts)
    before = await bank.recorded()
    for amount_minor in 20, -21, 22, -22, -100, -99, 300, 23:
        assert await refusal(bank.mark(amount_minor)) == "FAILED_PRECONDITION", amount_minor
    assert await bank.recorded() == before


@ON_BOTH_DATABASES
@pytest.mark.parametrize("is_recall", [False, True])
async def test_a_marked_debit_that_a_later_export_shows_to_be_no_settlement_needs_attention(office, is_recall):
    await (bank := Settling(office)).start()
    await bank.owe(100)
    await bank.transfer(-99)
    bank.entries[-1] |= {"is_reversal": True} if is_recall else {"end_to_end_id": end_to_end_id(bank.ids[0])}
    await bank.upload(bank.entry(-2))
    assert [it.state for it in await bank.unmatched()] == [State.REVERSAL if is_recall else State.PAYOUT_MISMATCH]
    assert await bank.standing() == (100, -101)


@ON_BOTH_DATABASES
async def test_a_claim_returns_when_the_transfer_that_has_paid_it_is_recalled(office):
    await (bank := Settling(office)).owe(-100)
    office.today = 1
    await bank.transfer(100)
    await office.close()
    office.today = 2
    assert await bank.upload(bank.entry(-100, is_reversal=True, text="", counterparty="ICICI")) == ["REVERSAL"]
    assert [await bank.standing(window) for window in (2, 0)] == [(0, 0), (-100, 0)]


class Leaver(Payouts):
    """Carol, who has 300 of the real account's 2,000, and whom the real services let leave and pay out."""

    def __init__(self, office):
        super().__init__(office)
        gateway, self.ids = office.gateway, []
        self.payouts = PayoutService(office.engine, gateway.audit, gateway.access, gateway.submitter)

    async def join(self):
        await self.office.add("carol")
        self.office.banks["HDFC"].users.add("carol")
        await self.office.pay("alice", "carol", 300)
        await self.upload()
        return self

    async def call(self, method, **fields):
        set_caller(OPERATOR)
        return await getattr(self.payouts, method)(getattr(payout_pb2, f"{method}Request")(**fields), None)

    async def leave(self):
        fields = {"name": "carol", "balances": [{"bank": "HDFC", "amount_minor": 300}], "idempotency_key": "form"}
        request = admin_pb2.OffboardUserRequest(**fields, **CAROLS_ACCOUNT, actor="dave", reason="why")
        await self.office.gateway.call("OffboardUser", request)

    async def leave_as_in_3_1(self):
        async def list_withdrawal(state):
            carol = replace(
                (await state.store.registry.load_users(["carol"]))["carol"], unpaid_withdrawals=("row",)
            )
            change = RegistryChange(0, "dave", "why", clock.now_us())
            await store_registry_change(state.store, state.chain, change, [carol])

        await self.office.engine.query(list_withdrawal)
        await self.office.withdraw("carol", 300, payment_id=Series.of_row_id("row").first_id)

    async def plan(self):
        await self.office.engine.query(vouch_for_account)
        run_id = (await self.call("PlanPayoutRun", bank="HDFC", actor="dave")).run.id
        self.ids += [payout.id for payout in (await self.call("ListPayouts", run_id=run_id)).payouts]
        return run_id

    async def pay_out(self, run_id=""):
        run_id = run_id or await self.plan()
        await self.office.engine.query(vouch_for_account)
        await self.call("StartPayoutRun", run_id=run_id, actor="dave")
        await self.call("DownloadPayoutFile", run_id=run_id, actor="dave")

    async def resolve_owed(self, resolution, **fields):
        found = (await self.call("ListPayouts", user="carol")).payouts
        ids = [payout.id for payout in found if payout.state != payout_pb2.PAYOUT_STATE_REPLACED]
        fields |= {"resolution": resolution, "actor": "dave", "reason": "why"}
        await self.call("ResolvePayouts", payout_ids=ids, **fields)

    async def debts(self, window=0):
        return [(it.kind, it.account, it.amount_minor) for it in await self.office.items(Line.PAYOUTS, window)]


CAROLS_ACCOUNT = {"iban": OTHER_IBAN, "holder": "Carol Roe"}
CAROL_IS_OWED = {"MEMBERS": 1700, "PAYOUTS": 300, "REAL_ACCOUNT": 2000}
CAROL_IS_PAID = {"MEMBERS": 1700, "REAL_ACCOUNT": 1700}
ONE_DEBT = [(pb.RECONCILIATION_ITEM_KIND_OPEN_PAYOUT, "carol@HDFC", 300)]


@ON_BOTH_DATABASES
async def test_a_leaver_is_owed_once_before_and_after_a_run_replaces_her_claim_until_the_bank_sends_it(office):
    carol = await Leaver(office).join()
    await office.close()
    await carol.leave()
    await office.close()
    assert (await office.lines(), await carol.debts()) == (CAROL_IS_OWED, ONE_DEBT)
    office.today = 1
    run_id = await carol.plan()
    assert (await office.lines(), await carol.debts()) == (CAROL_IS_OWED, ONE_DEBT)
    await carol.pay_out(run_id)
    assert (await office.lines(), await carol.debts()) == (CAROL_IS_OWED, ONE_DEBT)
    assert await carol.upload(carol.entry(-300, 0)) == ["PAYOUT_SENT"]
    assert (await office.lines(), await carol.debts(), await office.warnings()) == (CAROL_IS_PAID, [], [])
    assert await office.lines(1) == {"MEMBERS": 2000, "REAL_ACCOUNT": 2000}
    assert (await office.lines(2), await carol.debts(2)) == (CAROL_IS_OWED, ONE_DEBT)


@ON_BOTH_DATABASES
async def test_a_leaver_is_owed_even_if_a_crash_has_kept_her_withdrawal_out_of_her_claim(office, monkeypatch):
    async def order_and_crash(*arguments):
        await original(*arguments)
        raise ConnectionAbortedError

    carol, original = await Leaver(office).join(), Funder.order_payouts
    monkeypatch.setattr(Funder, "order_payouts", order_and_crash)
    with pytest.raises(ConnectionAbortedError):
        await carol.leave()
    assert (await office.lines(), await carol.debts()) == (CAROL_IS_OWED, ONE_DEBT)
    assert await office.lines(bank="ICICI") == {"MEMBERS": 2000, "STARTING_SURPLUS": -2000}


@ON_BOTH_DATABASES
@pytest.mark.parametrize("left_on", [-1, 0], ids=["before the first statement", "after it"])
async def test_a_leaver_of_3_1_is_owed_once_from_the_month_of_her_departure(office, left_on):
    carol = await Leaver(office).join()
    office.today = left_on
    await carol.leave_as_in_3_1()
    office.today = 0
    await office.close()
    for _ in range(2):
        await adopt_claims(office.engine)
        assert await office.lines() == await office.lines(1) == CAROL_IS_OWED
        assert await carol.debts() == ONE_DEBT


@ON_BOTH_DATABASES
@pytest.mark.parametrize("is_adopted", [False, True])
@pytest.mark.parametrize(
    ("is_cash", "line", "minor"), [(False, "OTHER_WITHDRAWALS", 300), (True, "CASH_IN_OFFICE", -300)]
)
async def test_a_claim_that_is_paid_by_hand_stays_owed_in_earlier_months(office, is_adopted, is_cash, line, minor):
    carol = await Leaver(office).join()
    await (carol.leave_as_in_3_1() if is_adopted else carol.leave())
    await adopt_claims(office.engine)
    await office.close()
    await carol.resolve_owed(PayoutResolution.PAID_BY_HAND, is_cash=is_cash)
    assert await office.lines() == {"MEMBERS": 1700, "REAL_ACCOUNT": 2000, line: minor}
    assert await office.lines(1) == CAROL_IS_OWED


@ON_BOTH_DATABASES
@pytest.mark.parametrize("is_returned", [False, True], ids=["rejected", "returned"])
async def test_a_leavers_failed_payout_is_owed_once_through_its_replacement_and_no_month_changes(
    office, is_returned
):
    async def close_month():
        months.append(await office.lines())
        await office.close()
        office.today += 1

    carol, months = await Leaver(office).join(), []
    await carol.leave()
    await carol.pay_out()
    if is_returned:
        await carol.upload(carol.entry(-300, 0))
        await close_month()
        assert await carol.upload(carol.entry(300, 0, is_return=True)) == ["PAYOUT_RETURNED"]
    await close_month()
    await carol.resolve_owed(PayoutResolution.PUT_BACK)  # Her account is closed, so it is owed again.
    await close_month()
    await carol.pay_out()
    assert await carol.debts() == ONE_DEBT
    await close_month()
    assert await carol.upload(carol.entry(-300, 1)) == ["PAYOUT_SENT"]
    assert (await office.lines(), await carol.debts(), await office.warnings()) == (CAROL_IS_PAID, [], [])
    assert months == [CAROL_IS_PAID] * is_returned + [CAROL_IS_OWED] * 3
    assert [await office.lines(number + 1) for number in range(len(months))] == months


async def test_a_replaced_payout_that_the_bank_sends_after_all_is_a_shortfall(office):
    carol = await Leaver(office).join()
    await carol.leave()
    await carol.pay_out()
    await carol.resolve_owed(PayoutResolution.PUT_BACK)
    await carol.pay_out()
    assert await carol.upload(carol.entry(-300, 1), carol.entry(-300, 0)) == ["PAYOUT_SENT", "PAYOUT_PAID_TWICE"]
    assert await office.lines() == {"MEMBERS": 1700, "REAL_ACCOUNT": 1400, "OTHER_DEBITS": -300}
    assert await office.warnings() == ["payout_mismatch HDFC", "shortfall HDFC"]
