"""Loads what `nodes.core.closed_loop.payout_entries` needs, and stores the marks that it gives to payouts."""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import date
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, StatementEntry
from nodes.core.closed_loop.payout_entries import Run, match_payouts, may_concern_payouts, name_entry
from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutDestination
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import BANK_TRANSFER, save_bank_transfers, save_payouts

_PAGE = 500


class Marks(NamedTuple):
    """The records that a match changes. ``before`` has the same payouts as they were read, by ID."""

    transfers: Sequence[BankTransfer] = ()
    payouts: Sequence[Payout] = ()
    before: Mapping[str, Payout] = {}
    split_ids: Collection[str] = ()
    """The recorded sums that their parts replace."""

    async def commit(self, changes: GatewayChanges, state: GatewayState) -> None:
        """Store the payouts with ``changes``. Raises `Unavailable` if one has changed since it was read."""
        if await state.store.tables.payouts.load_many(self.before) != self.before:
            raise _changed_meanwhile()
        rows = [*changes.rows, *save_payouts(self.payouts).rows]
        if self.split_ids:
            rows.append(RowChange(BANK_TRANSFER, deleted=sorted(self.split_ids)))
        await state.store.commit(replace(changes, rows=rows))


def _changed_meanwhile() -> Unavailable:
    return Unavailable("a payout has changed meanwhile: repeat the request", retry_after_s=RETRY_AFTER_S)


async def _read_runs(engine: PaymentEngine) -> dict[str, list[Run]]:
    """Return the sealed runs of each bank."""

    async def read(state: GatewayState) -> dict[str, list[Run]]:
        runs = dict[str, list[Run]]()
        for run in await state.store.tables.payouts.runs():
            if run.sealed_at_us:
                runs.setdefault(run.bank, []).append(Run.of(run, state.coordinator.time_zone))
        return runs

    return await engine.query(read)


async def _read_owners(engine: PaymentEngine, bank: str) -> dict[str, str]:
    """Return the account that is paid out to each IBAN, or an empty string if there are several."""

    async def read_destinations(after: str, state: ReadState) -> list[PayoutDestination]:
        return await state.store.tables.payouts.destinations(after, _PAGE)

    unsettled = await engine.read(lambda state: state.store.tables.payouts.in_states(UNSETTLED))
    pairs, after = {(payout.iban, payout.account) for payout in unsettled if payout.bank == bank}, ""
    while page := await engine.read(partial(read_destinations, after)):
        pairs |= {(row.iban, f"{row.user}@{bank}") for row in page if row.bank == bank}
        after = page[-1].user
    owners: dict[str, str] = {}
    for iban, account in pairs:
        owners[iban] = "" if iban in owners or not iban else account
    return owners


async def name_sums(
    engine: PaymentEngine, transfers: Mapping[str, BankTransfer], payout_ids: Mapping[str, str]
) -> dict[str, BankTransfer]:
    """Let each sum name the run of a payout that is among its parts, or else that payout."""
    if not payout_ids:
        return {}
    payouts = await engine.read(lambda state: state.store.tables.payouts.load_many({*payout_ids.values()}))
    run_ids = {payout.id: payout.run_id for payout in payouts.values() if payout.run_id}
    return {
        key: replace(transfers[key], payout_reference=run_ids.get(payout_id, payout_id))
        for key, payout_id in payout_ids.items()
    }


async def find_diverted(engine: PaymentEngine, entries: Iterable[StatementEntry]) -> set[str]:
    """Return the IDs of the payouts that a part of a batch has sent to another IBAN than their own."""

    async def read(ids: list[str], state: ReadState) -> dict[str, Payout]:
        return await state.store.tables.payouts.load_many(ids)

    parts = [it for it in entries if it.batch_number and it.payout_reference and not it.is_credit]
    ibans = {part.payout_reference: part.counterparty_iban for part in parts if part.counterparty_iban}
    diverted = set[str]()
    for page in pages([*ibans], _PAGE):
        payouts = await engine.read(partial(read, page))
        diverted |= {key for key, payout in payouts.items() if payout.iban not in ("", ibans[key])}
    return diverted


async def find_marks(
    engine: PaymentEngine,
    bank: str,
    transfers: Iterable[BankTransfer],
    entries: Mapping[str, StatementEntry],
    split_ids: Collection[str] = (),
) -> Marks:
    """Match entries of ``bank`` that have not been deposited. ``entries`` are those of an upload, by ID.

    ``split_ids`` are as in `Marks`. The payouts that those sums have marked as sent are matched anew.
    """

    async def read_run(run_id: str, after: str, state: ReadState) -> list[Payout]:
        return await state.store.tables.payouts.of_run(run_id, after, _PAGE)

    async def read_payouts(ids: list[str], state: ReadState) -> dict[str, Payout]:
        return await state.store.tables.payouts.load_many(ids)

    async def read_references(ids: list[str], state: ReadState) -> dict[str, str]:
        return {it.id: it.payout_reference for it in await state.store.tables.bank_transfers.load_many(ids)}

    if not (wanted := [it for it in transfers if may_concern_payouts(it, entries.get(it.id))]):
        return Marks()
    runs, payouts, references = (await _read_runs(engine)).get(bank, []), dict[str, Payout](), dict[str, str]()
    names = await asyncio.to_thread(lambda: [name_entry(it, entries.get(it.id), runs) for it in wanted])
    unnamed = {it.booking_date: it for it, name in zip(wanted, names, strict=True) if not name}.values()
    for run in (run for run in runs if run.id in names or any(map(run.covers, unnamed))):
        after = ""
        while found := await engine.read(partial(read_run, run.id, after)):
            payouts |= {payout.id: payout for payout in found}
            after = found[-1].id
    for page in pages([*{*names} - payouts.keys() - {""}], _PAGE):
        payouts |= await engine.read(partial(read_payouts, page))
    payouts = {key: payout for key, payout in payouts.items() if payout.bank == bank}
    unsent = {
        key: replace(payout, sent_date="", sent_entry_id="")
        for key, payout in payouts.items()
        if payout.sent_entry_id in split_ids
    }
    entry_ids = {key for payout in payouts.values() for key in (payout.sent_entry_id, payout.return_entry_id)}
    for page in pages([*entry_ids - {""}], _PAGE):
        references |= await engine.read(partial(read_references, page))
    is_any_unknown = bool(entries and {*names} - {"", *payouts, *(run.id for run in runs)})
    owners = await _read_owners(engine, bank) if is_any_unknown else {}
    changed, marked = await asyncio.to_thread(
        match_payouts, wanted, entries, runs, payouts | unsent, references, owners
    )
    updated = unsent | {payout.id: payout for payout in marked}
    return Marks(changed, [*updated.values()], {key: payouts[key] for key in updated}, split_ids)


async def match_recorded_entries(engine: PaymentEngine) -> None:
    """Match the recorded entries that are still waiting for their payouts. Call this after resolving payouts.

    A debit may now equal the rest of its run, and a return leaves the unmatched list. Raises `Unavailable` if the
    records change meanwhile, and a repeat is then safe.
    """

    async def read(bank: str, runs: list[Run], state: ReadState) -> list[BankTransfer]:
        waiting = await state.store.tables.payouts.runs_awaiting_debit()
        first_date = min((run.first_date for run in runs if run.id in waiting), default=date.max.isoformat())
        reader = state.store.tables.bank_transfers
        return await reader.read_payout_problems(bank) + await reader.read_other_debits(bank, first_date)

    async def commit(marks: Marks, recorded: list[BankTransfer], state: GatewayState) -> None:
        found = await state.store.tables.bank_transfers.load_many([it.id for it in marks.transfers])
        if not {*found} <= {*recorded}:
            raise _changed_meanwhile()
        await marks.commit(save_bank_transfers(marks.transfers), state)

    for bank, runs in (await _read_runs(engine)).items():
        recorded = await engine.read(partial(read, bank, runs))
        if (marks := await find_marks(engine, bank, recorded, {})).transfers or marks.payouts:
            await engine.query(partial(commit, marks, recorded))
