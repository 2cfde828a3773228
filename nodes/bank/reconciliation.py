"""Compares an institution's ledger with the node's accounts, and corrects it after a restore of either.

The node's accounts say what all of its transfers together must have done to each account of the ledger
(`nodes.core.transfers`). The ledger's list says what they have done. The node is right, because the other banks
have booked the same decisions, so the difference is ordered as new transfers.
"""

import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple

from interbank.connector import CLEARING, OWN_ACCOUNTS, SUSPENSE, Posting, Transfer
from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import BankState, commit
from nodes.bank.connector import LedgerClient, LedgerError
from nodes.bank.engine import BankEngine
from nodes.bank.snapshot import AccountsSnapshot
from nodes.core.ledger import BALANCE_MAX
from nodes.core.outbox import PAGE, Link
from nodes.core.records import RECORDS_PAGE
from nodes.core.transfers import add_expected, corrections, subtract_transfers

_DIFFERENCES_MAX = 1000


class _Start(NamedTuple):
    accounts: AccountsSnapshot
    link: Link
    unlisted: list[Transfer]
    stopped: str


def new_generation() -> str:
    """Return a generation that no earlier copy of this bank has used."""
    return secrets.token_hex(6)


async def reconcile(engine: BankEngine, ledger: LedgerClient, *, correct: bool) -> pb.ReconcileResponse:
    """Return the differences. With ``correct``, also order their corrections, and resume. Raises `LedgerError`."""

    async def begin(state: BankState) -> _Start:
        assert state.own_ledger is not None
        outbox, stopped = state.own_ledger.outbox, state.own_ledger.outbox.link.stopped
        if correct:
            state.own_ledger.begin_generation(new_generation())
            await commit(state, time.time_ns() // 1000)
        state.snapshots.append(AccountsSnapshot(state.store))
        return _Start(state.snapshots[-1], outbox.link, outbox.transfers(), stopped)

    start = await engine.query(begin)
    if correct:
        await engine.wait_for_calls()  # or one that is under way would apply after the list has been read
    missing_minor, currency = await _read_expected(engine, start.accounts)
    # A node that works compares up to its cursor. One that has stopped orders nothing, so all is compared.
    until = BALANCE_MAX if start.link.stopped else start.link.position
    subtract_transfers(missing_minor, [] if start.link.stopped else start.unlisted)
    response, own_minor, last = pb.ReconcileResponse(stopped=start.stopped), Counter[str](), None
    async for page in _read_pages(ledger, 0):
        subtract_transfers(missing_minor, (each.transfer for each in page if each.position <= until))
        for posting in page:
            _add_to_balances(own_minor, posting.transfer)
        response.transfers, last = response.transfers + len(page), page[-1]
    response.currency = currency or (last.transfer.currency if last else "")
    differences = sorted((name, minor) for name, minor in missing_minor.items() if minor)
    response.difference_count = len(differences)
    for name, minor in differences[:_DIFFERENCES_MAX]:
        response.differences.add(account=name, missing_minor=str(minor))
    await _check_balances(ledger, own_minor, last.position if last else 0, response)
    if correct:
        await _resume(
            engine, start.link, last, corrections(missing_minor, response.currency, start.link.generation)
        )
    return response


async def _read_expected(engine: BankEngine, snapshot: AccountsSnapshot) -> tuple[Counter[str], str]:
    expected_minor, currency, count, has_more = Counter[str](), "", 0, True
    try:
        while has_more:
            page, has_more = await engine.query(lambda _: snapshot.page(count, RECORDS_PAGE))  # noqa: B023
            add_expected(expected_minor, page)
            currency, count = page[0].currency if page else currency, count + len(page)
    finally:
        snapshot.expire()
    return expected_minor, currency


async def _read_pages(ledger: LedgerClient, after: int) -> AsyncIterator[list[Posting]]:
    while page := await ledger.transfers(after):
        yield page
        if len(page) < PAGE:
            return
        after = page[-1].position


def _add_to_balances(balances_minor: Counter[str], transfer: Transfer) -> None:
    for name, sign in ((transfer.debit, -1), (transfer.credit, 1)):
        if name in OWN_ACCOUNTS:
            balances_minor[name] += sign * transfer.amount_minor


async def _check_balances(
    ledger: LedgerClient, sums_minor: Counter[str], position: int, response: pb.ReconcileResponse
) -> None:
    """Payments go on, so a balance need only equal the sum of the transfers at some moment around its reading."""
    balances = {each.name: each.balance_minor for each in await ledger.accounts(OWN_ACCOUNTS)}
    response.own_balances_minor.update(balances)
    response.findings.extend(f"the ledger has no account {name}" for name in OWN_ACCOUNTS if name not in balances)
    unexplained = {
        name for name in (SUSPENSE, CLEARING) if balances.get(name, sums_minor[name]) != sums_minor[name]
    }
    async for page in _read_pages(ledger, position):
        for posting in page:
            _add_to_balances(sums_minor, posting.transfer)
            unexplained = {name for name in unexplained if balances[name] != sums_minor[name]}
    response.findings.extend(
        f"{name} has {balances[name]} minor units, but its transfers add up to {sums_minor[name]}: something other"
        " than the connector has changed it"
        for name in sorted(unexplained)
    )


async def _resume(engine: BankEngine, begun: Link, last: Posting | None, transfers: list[Transfer]) -> None:
    if any(each.amount_minor > BALANCE_MAX for each in transfers):
        raise LedgerError("a difference is larger than any transfer")

    async def resume(state: BankState) -> bool:
        assert state.own_ledger is not None
        outbox, now_us = state.own_ledger.outbox, time.time_ns() // 1000
        if is_current := outbox.link.generation == begun.generation:
            outbox.resume(last, transfers, now_us)
            await commit(state, now_us)
        return is_current

    if not await engine.query(resume):
        raise LedgerError("another reconciliation has begun meanwhile")
