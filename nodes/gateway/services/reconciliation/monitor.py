"""Warns of payouts that need attention, of unsigned months, and of a shortfall or an overdue statement.

Only a deposit, a withdrawal, a settlement or the real account's records change a surplus. The monitor checks soon
after any of these, and otherwise rarely. After each check, it rests for many times the check's duration.

Every console can read the gateway's status, including the one that faces the internet, so the warnings contain no
amounts. They inform, and never block a payment.
"""

import asyncio
import time
from collections.abc import Hashable, Iterable, Sequence
from datetime import date
from functools import partial

from nodes.common.clock import clock
from nodes.core.closed_loop.bank_transfers import PAYOUT_FAULTS
from nodes.core.closed_loop.payouts import UNSETTLED, PayoutState
from nodes.core.closed_loop.reconciliation import PAYOUT_OPEN_US_MAX, Sections, is_statement_overdue
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.reconciliation.books import Books, Cut, find_cut, load_real_money, local_day
from nodes.gateway.services.reconciliation.signatures import list_overdue, name_window
from nodes.gateway.services.settlement.balances import read_closing_total
from nodes.rpc.errors import FailedPrecondition, RpcError
from nodes.telemetry.logs import EventLog
from nodes.telemetry.warning_codes import NodeWarning, WarningCode

_POLL_S = 1.0
_REST_FACTOR = 30
_INTERVAL_S = 300.0


class BooksMonitor:
    """Keeps the warnings up to date while `run` is running. A check that fails leaves its warning as it was."""

    def __init__(self, engine: PaymentEngine, registry: LiveRegistry, log: EventLog) -> None:
        self._log = log
        self._engine = engine
        self._registry = registry
        self._changes = 0
        self._known_minor: dict[str, int] = {}
        self._texts: dict[tuple[str, WarningCode], str] = {}
        self._has_cashier: bool | None = None
        """Whether any user is or was a cashier, or None until the first check has read that."""
        registry.on_changed.append(self._note_cashiers)

    def is_switch_only(self) -> bool:
        """Return whether there are several banks, and neither an IBAN nor a cashier brings in real money."""
        banks = self._registry.banks.values()
        return len(banks) > 1 and not any(bank.iban for bank in banks) and not self._has_cashier

    def _note_cashiers(self, users: Sequence[User]) -> None:
        if any(user.merchant and user.merchant.is_cashier for user in users):
            self._has_cashier = True

    async def _look_for_cashiers(self) -> None:
        entry = await self._engine.query(_read_head)
        changes = await self._engine.read(lambda state: state.store.books.read_cashier_changes(entry))
        self._has_cashier = self._has_cashier or bool(changes)

    def note_change(self) -> None:
        """Check soon, because the records of a real account may have changed."""
        self._changes += 1

    def warnings(self) -> Iterable[NodeWarning]:
        """Return the warnings of the latest check."""
        return [NodeWarning(code, text, bank) for (bank, code), text in sorted(self._texts.items()) if text]

    async def run(self) -> None:
        """Check whenever a result may have changed, until cancelled."""
        checked, due_s = None, 0.0
        while True:
            await asyncio.sleep(_POLL_S)
            if (seen := self._observe()) != checked or time.monotonic() >= due_s:
                started_s = time.monotonic()
                checked, due_s = seen if await self.check() else None, started_s + _INTERVAL_S
                await asyncio.sleep(min((time.monotonic() - started_s) * _REST_FACTOR, _INTERVAL_S))

    def _observe(self) -> Hashable:
        """Return a value that changes when a check is due. It is only a hint, so it need not be durable."""
        coordinator = self._engine.coordinator
        banks = [
            (bank.name, bank.iban, coordinator.totals.paid_in.get(bank.name), coordinator.connected.get(bank.name))
            for bank in self._registry.banks.values()
        ]
        return self._changes, clock.is_trusted and local_day(clock.now_us(), coordinator.time_zone), *banks

    async def check(self) -> bool:
        """Check every bank. Return False if a check has failed, and is worth repeating."""
        ibans, is_complete = {bank.name: bank.iban for bank in self._registry.banks.values()}, True
        self._texts = {(bank, code): text for (bank, code), text in self._texts.items() if bank in ibans}
        for bank, iban in ibans.items():
            try:
                if self._has_cashier is None and self.is_switch_only():
                    await self._look_for_cashiers()
                await self._engine.read(partial(self._check_payouts, bank))
                await self._check_signatures(bank, iban)
                if iban:
                    await self._check_bank(bank)
                else:
                    self._texts[bank, WarningCode.SHORTFALL] = self._texts[
                        bank, WarningCode.BANK_STATEMENT_OVERDUE
                    ] = ""
            except FailedPrecondition:  # The bank keeps its own ledger.
                self._texts[bank, WarningCode.SHORTFALL] = ""
            except RpcError:
                is_complete = False
            except Exception as error:  # It would end the term, and so stop the payments.
                self._log.warning("reconciliation_failed", bank=bank, error=repr(error))
        return is_complete

    async def _check_payouts(self, bank: str, state: ReadState) -> None:
        def note(code: WarningCode, applies: bool, text: str) -> None:
            self._texts[bank, code] = text if applies else ""

        tables = state.store.tables
        since_us = {waiting: await tables.payouts.waiting_since(bank, waiting) for waiting in UNSETTLED}
        if clock.is_trusted:
            times_us = [run.started_at_us for run in await tables.payouts.unsealed_runs() if run.bank == bank]
            waits_us = filter(None, [*times_us, since_us[PayoutState.OWED], since_us[PayoutState.OPEN]])
            is_overdue = any(clock.now_us() - at_us >= PAYOUT_OPEN_US_MAX for at_us in waits_us)
            text = f"a payout of {bank} has not been sent for a week: look for it under Payouts in the console"
            note(WarningCode.PAYOUT_OVERDUE, is_overdue, text)
        is_unresolved = (since_us[PayoutState.RETURNED], since_us[PayoutState.IN_DOUBT]) != (None, None)
        text = f"a payout of {bank} has come back, or is in doubt: resolve it under Payouts in the console"
        note(WarningCode.PAYOUT_UNRESOLVED, is_unresolved, text)
        problems = await tables.bank_transfers.read_payout_problems(bank)
        text = f"a statement of {bank} contradicts a payout: resolve the entry under Payouts in the console"
        note(
            WarningCode.PAYOUT_MISMATCH,
            any(it.is_open and it.payout_state in PAYOUT_FAULTS for it in problems),
            text,
        )

    async def _check_signatures(self, bank: str, iban: str) -> None:
        coordinator = self._engine.coordinator
        if not clock.is_trusted:
            return
        if not (overdue := await self._engine.query(partial(list_overdue, bank, iban))):
            self._texts[bank, WarningCode.MONTH_UNSIGNED] = ""
        elif coordinator.connected.get(bank):
            present = await self._engine.query(partial(find_window, number=0))
            has_own_ledger = await read_closing_total(self._engine, present, bank) is None
            others = f" and {len(overdue) - 1} more" if len(overdue) > 1 else ""
            first = await self._engine.query(
                lambda state: name_window(state.store, overdue[0], coordinator.time_zone)
            )
            months = first + others
            text = f"{bank} has left {months} unsigned for three weeks: sign under Reconciliation in the console"
            self._texts[bank, WarningCode.MONTH_UNSIGNED] = "" if has_own_ledger else text

    async def _check_bank(self, bank: str) -> None:
        cut = await self._engine.query(partial(find_cut, bank, 0))
        account = (await self._engine.read(partial(load_real_money, cut))).account
        if clock.is_trusted:
            if account:
                known_through: date | None = date.fromisoformat(account.imported_through)
            else:
                known_through = await self._engine.read(partial(_find_first_use, cut))
            is_overdue = known_through is not None and is_statement_overdue(known_through, cut.last_day)
            state = f"is imported only up to {account.imported_through}" if account else "has no statement yet"
            text = f"the real account of {bank} {state}: upload its statements under Top-ups in the console"
            self._texts[bank, WarningCode.BANK_STATEMENT_OVERDUE] = text if is_overdue else ""
        if not account:
            self._texts[bank, WarningCode.SHORTFALL] = ""
        elif self._engine.coordinator.connected.get(bank):
            sections = await self._add_up(cut)
            if not sections.is_explained:  # After a recovery, an import can match old deposits between two steps.
                sections = await self._add_up(await self._engine.query(partial(find_cut, bank, 0)))
            self._texts[bank, WarningCode.SHORTFALL] = _describe_shortfall(bank, sections)

    async def _add_up(self, cut: Cut) -> Sections:
        books = await Books.open(self._engine, cut)
        return (await books.add_up(await books.read_unrecorded_balances(self._known_minor), None)).sections()


async def _read_head(state: GatewayState) -> int:
    return state.chain.head.number


async def _find_first_use(cut: Cut, state: ReadState) -> date | None:
    """Return the day from which an IBAN's first statement is awaited, or None if the cluster is not in use yet."""
    change, first = await state.store.books.find_iban_change(cut.iban), await state.store.read_decisions(0, 1)
    if not (change and first):
        return None
    day = local_day(max(change.at_us, first[0].decided_at_us), cut.time_zone)
    text_keyed_date = await state.store.tables.bank_transfers.last_text_keyed_date(cut.iban)
    return max(day, date.fromisoformat(text_keyed_date)) if text_keyed_date else day


def _describe_shortfall(bank: str, sections: Sections) -> str:
    if not sections.is_explained:
        return f"the reconciliation of {bank} does not add up, because its records disagree: run `cluster audit`"
    if sections.surplus_minor < 0:
        return f"{bank} holds less real money than it owes: find the cause under Reconciliation in the console"
    return ""
