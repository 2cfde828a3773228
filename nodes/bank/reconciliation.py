"""Compares an institution's ledger with the node's accounts, and corrects the ledger after either is restored.

The node's accounts determine the net effect that the node's transfers must have had on each account in the ledger
(`nodes.core.own_ledger.transfers`). The ledger's list of transfers shows the effect that they actually had. The
node is authoritative, because the other banks have posted the same decisions, so any difference is corrected with
new transfers.

A correction suspends the node's transfers, waits for the calls in flight, and compares the two sides. It then
queues the correcting transfers and resumes the node in a single commit. If a correction is interrupted, the node
stays suspended, and the next correction starts from the beginning. If the ledger applies a transfer after the
comparison, for example one sent by a deposed leader, the node treats it as unexpected and suspends itself again.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from hashlib import sha256
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from interbank.connector import CLEARING, OWN_ACCOUNTS, SUSPENSE, UNAPPLIED, Posting, Transfer
from interbank.deadlines import deadlines
from interbank.money import format_money
from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import BankState, commit
from nodes.bank.connector import LedgerClient, LedgerError
from nodes.bank.engine import BankEngine
from nodes.bank.snapshot import AccountsSnapshot
from nodes.common.clock import clock
from nodes.common.files import atomic_write
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.ledger import BALANCE_MAX
from nodes.core.own_ledger.outbox import PAGE, Link, Outbox
from nodes.core.own_ledger.transfers import (
    add_expected,
    corrections,
    is_correction,
    replaced_customer,
    subtract_transfers,
)

_ACCOUNTS_MAX = 1000
_CORRECTION_ATTEMPTS = 3
_POLL_S = 0.05


class NotApproved(Exception):
    """The bank has not approved the corrections. The message explains how to approve them."""


class _Start(NamedTuple):
    accounts: AccountsSnapshot
    link: Link
    unlisted: list[Transfer]
    stopped: str


class _Comparison(NamedTuple):
    response: pb.ReconcileResponse
    missing_minor: Counter[str]
    proposal: bytes
    """All differences, as text."""
    generation: str
    last: Posting | None


def new_generation() -> str:
    """Return a random generation ID, which no earlier copy of this bank has used."""
    return secrets.token_hex(6)


async def reconcile(
    engine: BankEngine, ledger: LedgerClient, *, correct: bool, digest: str = "", approvals: Path | None = None
) -> pb.ReconcileResponse:
    """Compare the ledger with the node's accounts, and return the differences.

    With ``correct``, also queue the correcting transfers and resume the node. If a ``digest`` is given, the
    corrections are made only if the differences still match that digest. If an ``approvals`` directory is given,
    they are made only if the bank has approved them there.

    Raises `LedgerError` if the ledger cannot be compared, and `NotApproved` if the approval is missing.
    """
    if not correct or not await engine.query(_is_stuck):
        response = (await _compare(engine, ledger, stop=False)).response
        if not (correct and (response.difference_count or response.stopped)):
            response.is_corrected = correct  # A repeated request must not stop a node that works.
            return response
    found = await _compare(engine, ledger, stop=True)
    response = found.response
    if response.difference_count:
        if digest not in ("", response.digest):
            return response
        if approvals:
            await asyncio.to_thread(_require_approval, approvals, found.proposal)
    await _resume(engine, found)
    response.is_corrected = True
    return response


async def wait_for_corrections(engine: BankEngine) -> int:
    """Wait up to 30 s for the ledger to answer the correcting transfers. Return how many remain unanswered."""

    async def count(state: BankState) -> int:
        transfers = (row.transfer for row in _outbox(state).unanswered.values())
        return sum(1 for _ in takewhile(is_correction, transfers))

    with suppress(TimeoutError):
        async with asyncio.timeout(_CORRECTION_ATTEMPTS * deadlines.ledger_call_s):
            while await engine.query(count) and not await engine.query(_is_stopped):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
    return await engine.query(count)


def _outbox(state: BankState) -> Outbox:
    assert state.own_ledger is not None
    return state.own_ledger.outbox


async def _is_stopped(state: BankState) -> bool:
    return bool(_outbox(state).link.stopped)


async def _is_stuck(state: BankState) -> bool:
    """Return whether the node needs a correction even if the comparison finds no difference.

    Only a correction can remove an outbox row for which the connector always raises an exception.
    """
    assert state.own_ledger is not None
    return await _is_stopped(state) or state.own_ledger.is_behind(clock.now_us())


async def _compare(engine: BankEngine, ledger: LedgerClient, *, stop: bool) -> _Comparison:
    async def begin(state: BankState) -> _Start:
        assert state.own_ledger is not None
        outbox, stopped = _outbox(state), _outbox(state).link.stopped
        if stop:
            state.own_ledger.begin_generation(new_generation())
            await commit(state, clock.now_us())
        state.snapshots.append(AccountsSnapshot(state.store))
        return _Start(state.snapshots[-1], outbox.link, outbox.transfers(), stopped)

    start = await engine.query(begin)
    missing_minor, currency = await _read_expected(engine, start.accounts)
    if stop:
        # A transfer that is applied after the list has been read would be corrected as well.
        await engine.wait_for_calls()
        if ledger.is_transferring:
            raise LedgerError(
                "an earlier call of `transfer` has not returned: cancel it in the ledger, or restart the node"
            )
    # A node that works compares up to its cursor. One that has stopped orders nothing, so all is compared.
    until = BALANCE_MAX if start.link.stopped else start.link.position
    subtract_transfers(missing_minor, [] if start.link.stopped else start.unlisted)
    response, last = pb.ReconcileResponse(stopped=start.stopped), None
    own_minor, unapplied_minor, currencies = Counter[str](), Counter[str](), set[str]()
    async for page in _read_pages(ledger, 0):
        subtract_transfers(missing_minor, (each.transfer for each in page if each.position <= until))
        for transfer in (each.transfer for each in page):
            _add_to_balances(own_minor, transfer)
            currencies.add(transfer.currency)
            if customer := replaced_customer(transfer):
                unapplied_minor[customer] += transfer.amount_minor * (1 if transfer.credit == UNAPPLIED else -1)
        response.transfers, last = response.transfers + len(page), page[-1]
    response.currency = currency or (last.transfer.currency if last else "")
    if currencies - {response.currency}:
        response.findings.append(f"the ledger lists transfers in a currency other than {response.currency}")
    await _check_balances(ledger, own_minor, last.position if last else 0, response)
    differences = sorted((name, minor) for name, minor in missing_minor.items() if minor)
    for name, minor in differences[:_ACCOUNTS_MAX]:
        response.differences.add(account=name, missing_minor=str(minor))
    for name, minor in sorted(each for each in unapplied_minor.items() if each[1])[:_ACCOUNTS_MAX]:
        response.unapplied_minor[name] = str(minor)
    # With the number of transfers, so that an approval does not fit a later restore that has the same differences.
    heading = f"# Minor units of {response.currency} to add to each account, after {response.transfers} transfers"
    proposal = "\n".join([heading, *(f"{name} {minor:+}" for name, minor in differences), ""]).encode()
    response.difference_count, response.digest = len(differences), sha256(proposal).hexdigest()
    return _Comparison(response, missing_minor, proposal, start.link.generation, last)


def _require_approval(folder: Path, proposal: bytes) -> None:
    proposed, approved = folder / "corrections.proposed", folder / "corrections.approved"
    try:
        if approved.exists() and approved.read_bytes() == proposal:
            approved.unlink()
            return
        atomic_write(proposed, proposal)
    except OSError as error:
        raise NotApproved(
            f"the bank must approve corrections, but the approvals directory {folder} cannot be used: {error}"
        ) from error
    raise NotApproved(
        f"the bank must approve these corrections: ask its staff to review {proposed} on the bank's host and"
        f" rename that file to {approved.name}, then repeat this command"
    )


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
        f"the balance of {name} is {format_money(balances[name], response.currency)}, but its transfers add up to"
        f" {format_money(sums_minor[name], response.currency)}: something other than the connector has changed it"
        for name in sorted(unexplained)
    )


async def _resume(engine: BankEngine, found: _Comparison) -> None:
    transfers = corrections(found.missing_minor, found.response.currency, found.generation)
    if any(each.amount_minor > BALANCE_MAX for each in transfers):
        raise LedgerError("a difference is too large to be corrected with a single transfer")

    async def resume(state: BankState) -> bool:
        outbox, now_us = _outbox(state), clock.now_us()
        if is_current := outbox.link.generation == found.generation:
            outbox.resume(found.last, transfers, now_us)
            await commit(state, now_us)
        return is_current

    if not await engine.query(resume):
        raise LedgerError("another reconciliation started while this one was running")
