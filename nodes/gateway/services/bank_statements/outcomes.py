"""Finds what has become of the entries of a bank statement, or what importing it would do.

Every function reads a page at a time, so that payments continue, and raises `RpcError` for an invalid request.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, tzinfo
from functools import partial
from typing import NamedTuple

from google.protobuf.message import Message
from msgspec.structs import replace

from interbank.money import AMOUNT_MAX
from interbank.names import format_transaction_id
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.payment_pb2 import DeclineReason
from nodes.common.scheduling.pacing import paced
from nodes.core.closed_loop.bank_transfers import (
    DEBIT_STATES,
    BankTransfer,
    Disposition,
    State,
    StatementEntry,
    as_possible_recall,
    checksum_of,
    derive_text_keyed_records,
    doubt_equals,
    find_reversed,
    may_be_phantom,
    may_retry,
    state_of,
)
from nodes.core.closed_loop.batch_bookings import split_sums
from nodes.core.closed_loop.equal_credits import RECENT_DAYS
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.closed_loop.recalls import may_concern, may_reach_wallet
from nodes.core.closed_loop.statement_parts import Statement
from nodes.core.closed_loop.statement_refusals import CorrectionOrder
from nodes.core.closed_loop.statements import Plan, Recorded, plan_import
from nodes.core.closed_loop.transfer_resolutions import (
    find_settlement_obstacle,
    is_depositable,
    may_credit_with_others,
    may_dismiss_with_others,
    needs_disposition,
)
from nodes.core.funding.batches import account_of
from nodes.core.funding.top_up import find_references, guess_references, reference_of
from nodes.core.models import Decision, Reason
from nodes.core.totals import Flows
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bank_statements.codec import (
    account_to_proto,
    check_actor,
    entry_of,
    entry_to_proto,
    parse_correction,
    parse_statement,
)
from nodes.gateway.services.bank_statements.payouts import Marks, find_diverted, find_marks, name_sums
from nodes.gateway.services.bank_statements.waiting import find_waiting
from nodes.gateway.services.bulk_funding.preview import read_bank
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.rpc.errors import FailedPrecondition, Unavailable
from nodes.storage.copy import pages

ID_PATTERN = "[0-9a-f]{32}"
MISSING_MAX = 1000
"""The most missing transfers that are described one by one."""
_PAGE = 250
_HOLDERS_PAGE = 1000
_REFERENCES_PAGE = 20
_REVERSAL_DAYS = 60
"""The most days between a credit and a reversal that is paired with it."""
_RECALL_DAYS = 400
"""A payer's bank can ask for a SEPA transfer back for 13 months."""
_RECALLED_MAX = 10
_NEVER_CREDITED = State.DISMISSED, State.REPEATED, State.ALREADY_RECORDED
_COMPARER = ThreadPoolExecutor(1)
"""A comparison can take quadratic time and cannot be cancelled, so only one at a time competes with payments."""


class Item(NamedTuple):
    """An entry, and what is known about it. ``transfer`` is None for an entry that is never recorded."""

    entry: StatementEntry
    transfer: BankTransfer | None
    state: State
    outcome: Decision | None = None
    """The committed deposit, or else the latest decline."""
    stored: BankTransfer | None = None
    """The transfer's record in the database, if it has one."""
    recalled_account: str = ""
    """For a recorded reversal, the account that received the deposit of its credit, if both are known."""

    @property
    def account(self) -> str:
        """The ``account`` of a `BankTransfer` in bank_statement.proto."""
        if self.outcome and self.state in (State.CREDITED, State.DECLINED):
            return account_of(self.outcome.transaction)
        if not self.transfer:
            return ""
        is_known = self.stored or self.state in (State.MATCHED, State.LISTED) or self.transfer.payout_state
        return self.recalled_account or (self.transfer.account if is_known else "")

    @property
    def is_open(self) -> bool:
        """Whether the entry is still to be credited, or waits for staff."""
        is_settled = self.state in (State.CREDITED, State.DISMISSED, *DEBIT_STATES)
        return self.transfer is not None and self.transfer.is_open and not is_settled

    @property
    def is_creditable(self) -> bool:
        """Whether `account` is the one that the reference names, and nothing but a decline is in the way."""
        if self.transfer and self.outcome and self.state is State.DECLINED:
            return may_retry(self.transfer, self.outcome)
        return self.state is State.MATCHED

    def updated(self, transfer: BankTransfer, outcome: Decision | None) -> Item:
        """Return the item with another version of its transfer, or with another outcome."""
        return self._replace(transfer=transfer, outcome=outcome, state=state_of(transfer, outcome))


class Assessment(NamedTuple):
    """What importing a statement would do, with one item for each entry."""

    statement: Statement
    before: RealAccount | None
    """The account as it is recorded now."""
    plan: Plan
    items: list[Item]
    others: list[BankTransfer]
    """The changed records outside the statement: the `Plan.regrouped` ones, and those that have been paired."""
    marks: Marks
    """The entries and the payouts that have just been matched."""

    @property
    def has_news(self) -> bool:
        """Whether an import would order a deposit, record an entry or a correction, or change the account."""
        return self.plan.account != self.before or any(
            (self.plan.corrections, self.plan.regrouped, *self.marks, *map(_is_news, self.items))
        )


def _is_news(item: Item) -> bool:
    transfer, stored = item.transfer, item.stored
    if transfer is None or stored is None:
        return transfer is not None
    has_gained_account = item.state is State.LISTED and not stored.account
    has_changed = (stored.is_counted, stored.is_reversal) != (transfer.is_counted, transfer.is_reversal)
    return item.state is State.MATCHED or has_gained_account or has_changed


async def assess(
    engine: PaymentEngine, message: pb.BankStatement, order: CorrectionOrder | None, *, is_stored: bool = False
) -> Assessment:
    """Apply the balance rule to a statement, and load its transfers' deposits. New transfers get no account yet.

    ``is_stored`` says that the statement comes from a proposal.
    """
    compare = partial(asyncio.get_running_loop().run_in_executor, _COMPARER)
    settings = await engine.read(lambda state: state.store.registry.newest_banks())
    statement = await asyncio.to_thread(parse_statement, message, settings, is_stored=is_stored)
    statement = await _find_possible_recalls(engine, await _restore_zeros(engine, statement))
    recorded, stored = await _read_recorded(engine, statement)
    today = (
        datetime.fromtimestamp(engine.clock.now_us() // 1_000_000, await engine.query(_read_time_zone))
        .date()
        .isoformat()
    )
    plan = await compare(plan_import, statement, recorded, today, order)
    if earlier := await _read_earlier(engine, statement.iban, plan.doubted_references, stored.keys()):
        recorded = recorded._replace(transfers=[*recorded.transfers, *earlier])
        plan = await compare(plan_import, statement, recorded, today, order)
    split_ids = set[str]()
    if plan.parts_of_sums and (diverted_ids := await find_diverted(engine, statement.entries)):
        records = split_sums(recorded.transfers, plan.parts_of_sums, diverted_ids)
        split_ids = stored.keys() - {record.id for record in records}
        stored = {key: record for key, record in stored.items() if key not in split_ids}
        plan = await compare(plan_import, statement, recorded._replace(transfers=records), today, order)

    entries = {
        it.id: entry
        for it, entry in zip(plan.transfers, statement.entries, strict=True)
        if isinstance(it, BankTransfer)
    }
    stated = [transfer for transfer in plan.transfers if isinstance(transfer, BankTransfer)]
    outcomes = await read_outcomes(engine, stated)
    # A recovery may have kept the deposit of one of several equal entries, and lost the records of all.
    new = [transfer for transfer in stated if transfer.id not in stored]
    new = doubt_equals(new, [transfer async for transfer in paced(new) if transfer.row_id in outcomes])
    transfers = stored | {transfer.id: transfer for transfer in (*plan.regrouped, *stated, *new)}
    transfers |= await name_sums(engine, transfers, plan.payouts_of_sums)
    uploaded = (transfers[key] for key in entries | plan.payouts_of_sums)
    undeposited = [
        it async for it in paced(uploaded) if state_of(it, outcomes.get(it.row_id)) is not State.CREDITED
    ]
    marks = await find_marks(engine, statement.bank, undeposited, entries, split_ids)
    transfers |= {transfer.id: transfer for transfer in marks.transfers}
    # A payout also goes to a member's IBAN, so the payouts are matched first.
    new_entries = {key: entry for key, entry in entries.items() if key not in stored}
    transfers |= await _find_debits_to_payers(engine, transfers, new_entries)
    is_corrected = any(not correction.is_filled for correction in (*recorded.corrections, *plan.corrections))
    paired = await _pair_reversals(engine, transfers, entries, stored.keys(), outcomes, is_corrected=is_corrected)
    transfers |= paired

    items = []
    async for entry, found in paced(zip(statement.entries, plan.transfers, strict=True)):
        if isinstance(found, State):
            items.append(Item(entry, None, found))
        else:
            transfer, outcome = transfers[found.id], outcomes.get(found.row_id)
            items.append(Item(entry, transfer, state_of(transfer, outcome), outcome, stored.get(found.id)))
    changed_ids = paired.keys() | plan.payouts_of_sums.keys() | {transfer.id for transfer in plan.regrouped}
    others = [transfers[key] for key in sorted(changed_ids - entries.keys())]
    return Assessment(statement, recorded.account, plan, items, others, marks)


async def _read_time_zone(state: GatewayState) -> tzinfo:
    return state.coordinator.time_zone


async def _read_recorded(engine: PaymentEngine, statement: Statement) -> tuple[Recorded, dict[str, BankTransfer]]:
    """Return what the balance rule needs, and the stored entries by ID. Usually, few follow the statement."""
    iban, stored = statement.iban, {}

    async def read(state: ReadState) -> tuple[Recorded, bool]:
        tables = state.store.tables
        account, corrections = await tables.real_accounts.load(iban), await tables.real_accounts.corrections(iban)
        recorded = Recorded(account, (), corrections, await tables.bank_transfers.last_text_keyed_date(iban))
        return recorded, bool(await tables.truncations())

    recorded, may_lack_records = await engine.read(read)
    uncounted = list[BankTransfer]()
    if first := min(filter(None, (part.days[0] for part in statement.parts)), default=""):
        has_reversals = any(entry.undoes_transfer for entry in statement.entries)
        stored = await read_entries(engine, iban, add_days(first, -_REVERSAL_DAYS) if has_reversals else first)
        if account := recorded.account:
            days = add_days(first, -RECENT_DAYS), add_days(first, -1)
            found = await engine.read(
                lambda state: state.store.tables.bank_transfers.read_uncounted(account, *days)
            )
            uncounted = [transfer for transfer in found if transfer.id not in stored]
    lost = await _find_lost_text_keyed(engine, statement, stored.keys()) if may_lack_records else []
    last_text_keyed_date = max([recorded.last_text_keyed_date, *(transfer.booking_date for transfer in lost)])
    return recorded._replace(
        transfers=[*stored.values(), *uncounted, *lost], last_text_keyed_date=last_text_keyed_date
    ), stored


async def _read_earlier(
    engine: PaymentEngine, iban: str, references: Collection[str], known_ids: Collection[str]
) -> list[BankTransfer]:
    """Return an account's recorded entries with some members' references, apart from the ``known_ids``."""

    async def read(page: list[str], state: ReadState) -> list[BankTransfer]:
        return await state.store.tables.bank_transfers.with_references(page)

    found = [
        it for page in pages([*references], _REFERENCES_PAGE) for it in await engine.read(partial(read, page))
    ]
    return [transfer for transfer in found if transfer.iban == iban and transfer.id not in known_ids]


async def _find_lost_text_keyed(
    engine: PaymentEngine, statement: Statement, ids: Collection[str]
) -> list[BankTransfer]:
    """Return the credits that have been deposited, and whose text-keyed records a recovery has lost."""

    def derive() -> list[BankTransfer]:
        owner = statement.iban, statement.bank, statement.currency
        records = (
            record for part in statement.parts for record in derive_text_keyed_records(part.entries, *owner)
        )
        return [*{record.id: record for record in records if record.id not in ids}.values()]

    candidates = await asyncio.get_running_loop().run_in_executor(_COMPARER, derive)
    outcomes = await read_outcomes(engine, candidates)
    return [transfer for transfer in candidates if transfer.row_id in outcomes]


async def _pair_reversals(
    engine: PaymentEngine,
    transfers: Mapping[str, BankTransfer],
    entries: Mapping[str, StatementEntry],
    stored_ids: Collection[str],
    outcomes: Mapping[str, Decision],
    *,
    is_corrected: bool,
) -> dict[str, BankTransfer]:
    """Return the new records of the reversals and of their credits. ``entries`` are the upload's."""

    def pair() -> dict[str, str]:
        described = dict(transfers)
        for key, entry in entries.items():
            is_open = (
                transfers[key].is_open
                and state_of(transfers[key], outcomes.get(transfers[key].row_id)) is not State.CREDITED
            )
            described[key] = replace(
                transfers[key], text=entry.text, counterparty=entry.counterparty, is_open=is_open
            )
        return find_reversed(described.values(), entries.keys() - stored_ids, is_corrected=is_corrected)

    if not any(it.is_reversal and not (it.is_credit or it.is_reversed) for it in transfers.values()):
        return {}
    pairs, paired = await asyncio.get_running_loop().run_in_executor(_COMPARER, pair), dict[str, BankTransfer]()
    deposits = await read_outcomes(engine, [transfers[credit_id] for credit_id in pairs.values()])
    by_amount = defaultdict[int, list[BankTransfer]](list)
    for transfer in transfers.values():
        if not transfer.is_open:
            by_amount[transfer.amount_minor].append(transfer)
    async for reversal_id, credit_id in paced(pairs.items()):
        reversal = replace(transfers[reversal_id], is_reversed=True, credit_id=credit_id)
        reversal_date = "" if transfers[credit_id].is_dismissed else reversal.booking_date
        credit = replace(transfers[credit_id], is_reversed=True, reversal_date=reversal_date)
        # Staff must see a reversal whose credit is in a wallet, or may be on its way there.
        state = state_of(transfers[credit_id], deposits.get(credit.row_id))
        is_harmless = state not in (State.CREDITED, State.MATCHED, State.DISMISSED)
        # Without a reference, only the amount says that a reversal is the money that staff sent back.
        is_harmless |= credit.disposition is Disposition.SENT_BACK and bool(reversal.reference)
        is_harmless &= not may_be_phantom(credit, by_amount[credit.amount_minor], is_corrected=is_corrected)
        credit = credit.close(deposits[credit.row_id]) if state is State.CREDITED else credit
        paired |= {credit_id: credit, reversal_id: reversal.close() if is_harmless else reversal}
    return paired


async def _restore_zeros(engine: PaymentEngine, statement: Statement) -> Statement:
    """Give each entry the member's reference that its text contains without leading zeros, if there is one."""

    def guess() -> dict[str, set[str]]:
        texts = {entry.text for entry in statement.entries if not entry.reference}
        return {text: guess_references(text) for text in texts if not find_references(text)}

    guesses = await asyncio.get_running_loop().run_in_executor(_COMPARER, guess)
    if not (accounts := await _find_accounts(engine, statement.bank, set[str]().union(*guesses.values()))):
        return statement

    def restore(entry: StatementEntry) -> StatementEntry:
        named = [reference for reference in guesses.get(entry.text, ()) if reference in accounts]
        return replace(entry, reference=named[0]) if len(named) == 1 else entry

    parts = [replace(part, entries=[restore(it) async for it in paced(part.entries)]) for part in statement.parts]
    return replace(statement, parts=parts)


async def _find_possible_recalls(engine: PaymentEngine, statement: Statement) -> Statement:
    """Mark the debits that quote a member's reference. A supplier's reference can have the same form."""

    def find() -> dict[str, set[str]]:
        debits = (it for it in statement.entries if not (it.is_credit or it.undoes_transfer))
        return {debit.text: {debit.reference, *find_references(debit.text)} - {""} for debit in debits}

    quoted = await asyncio.get_running_loop().run_in_executor(_COMPARER, find)
    others = (entry.other_references for entry in statement.entries)
    if not (references := set[str]().union(*quoted.values(), *others)):
        return statement
    known = {*await _find_accounts(engine, statement.bank, references)}
    # Staff may have assigned a credit whose reference names no account, or several.
    earlier = await _read_earlier(engine, statement.iban, references - known, ())
    known |= {transfer.reference for transfer in earlier if transfer.credited_sequence}

    def mark(entry: StatementEntry) -> StatementEntry:
        is_quoting = not entry.is_credit and not known.isdisjoint(
            (*quoted.get(entry.text, ()), *entry.other_references)
        )
        return replace(entry, may_be_recall=True) if is_quoting else entry

    parts = [replace(part, entries=[mark(it) async for it in paced(part.entries)]) for part in statement.parts]
    return replace(statement, parts=parts)


async def _find_debits_to_payers(
    engine: PaymentEngine, transfers: Mapping[str, BankTransfer], entries: Mapping[str, StatementEntry]
) -> dict[str, BankTransfer]:
    """Return as possible recalls the debits among ``entries`` that go to an IBAN from which a top-up came."""

    async def read(page: list[str], state: ReadState) -> list[BankTransfer]:
        return await state.store.tables.bank_transfers.from_payers(page)

    checksums = {
        key: {checksum_of(iban, transfers[key].iban) for iban in entry.ibans}
        async for key, entry in paced(entries.items())
        if entry.ibans and not (entry.is_credit or transfers[key].payout_reference)
    }
    wanted, top_ups = set[str]().union(*checksums.values()), defaultdict[str, list[BankTransfer]](list)
    stored = [it for page in pages([*wanted], _REFERENCES_PAGE) for it in await engine.read(partial(read, page))]
    for credit in (*stored, *(transfers[key] for key in entries)):
        if credit.payer_checksum in wanted and may_reach_wallet(credit):
            top_ups[credit.payer_checksum].append(credit)
    recalls = {}
    async for key, own in paced(checksums.items()):
        debit = transfers[key]
        first_date = add_days(debit.booking_date, -_RECALL_DAYS)
        days = (credit.booking_date for checksum in own for credit in top_ups[checksum])
        if any(first_date <= day <= debit.booking_date for day in days):
            recalls[key] = as_possible_recall(debit)
    return recalls


async def match(
    engine: PaymentEngine, message: pb.BankStatement, order: CorrectionOrder | None, *, is_stored: bool = False
) -> Assessment:
    """Like `assess`, but give each unresolved transfer the account that its reference names."""
    assessment = await assess(engine, message, order, is_stored=is_stored)
    waiting = {
        index: item.transfer
        async for index, item in paced(enumerate(assessment.items))
        if item.transfer
        and item.state not in (State.CREDITED, State.DISMISSED)
        and (item.transfer.is_credit or item.transfer.is_reversal or item.transfer.may_be_recall)
        and is_depositable(item.transfer)
    }
    references = {transfer.reference for transfer in waiting.values() if transfer.reference}
    accounts = await _find_accounts(engine, assessment.statement.bank, references)
    forgotten_through = await engine.query(_read_forgotten_through)
    async for index, transfer in paced(waiting.items()):
        item = assessment.items[index]
        # Release 3.2 did not mark the transfers that it had listed for lack of an account.
        is_listed = transfer.is_listed or bool(item.stored and transfer.is_credit and not item.stored.account)
        is_listed |= transfer.is_credit and transfer.booking_date <= forgotten_through
        matched = replace(transfer, account=accounts.get(transfer.reference, ""), is_listed=is_listed)
        assessment.items[index] = item.updated(matched, item.outcome)
    return assessment


async def _read_forgotten_through(state: GatewayState) -> str:
    """Return the day of the last recovery that has lost a part of the commit log, or an empty string.

    Staff may have sent back any transfer up to that day, or have deposited it by hand, and no record says so.
    """
    times_us = [it.recovered_at_us for it in await state.store.tables.truncations() if it.has_lost_log]
    return day_of(max(times_us), state.coordinator.time_zone) if times_us else ""


async def match_import(
    engine: PaymentEngine, request: pb.ImportStatementRequest, proposed: Mapping[str, Message], *, is_stored: bool
) -> tuple[Assessment, list[Item]]:
    """Like `match`, but raise its refusal, check the request's accounts, and also return the items to credit.

    ``proposed`` is as for `find_waiting`.
    """
    check_actor(request.actor)
    check_field("earlier_cash_minor", 0 <= request.earlier_cash_minor <= AMOUNT_MAX, f"must be 0 to {AMOUNT_MAX}")
    order = parse_correction(request, request.actor)
    assessment, due = await match(engine, request.statement, order, is_stored=is_stored), []
    waiting = find_waiting(request.statement, assessment.before, assessment.plan, proposed)
    if refusal := waiting or assessment.plan.refusal:
        raise FailedPrecondition(refusal.message)
    async for index, (item, entry) in paced(
        enumerate(zip(assessment.items, request.statement.entries, strict=True))
    ):
        is_early = item.state is State.POSSIBLE_DUPLICATE and item.transfer and not item.transfer.is_counted
        if entry.account and is_early and not assessment.statement.lacks_balances:
            raise FailedPrecondition(
                "another import has started the account after these entries: preview them again"
            )
        # Staff may have assigned the other transfers to any account, and an import leaves them alone.
        if entry.account and not (item.outcome or item.state in _NEVER_CREDITED):
            is_named = item.transfer is not None and entry.account == item.transfer.account
            check_field(
                f"statement.entries[{index}].account", is_named, "must be the one that the reference names"
            )
        if item.state is State.MATCHED and entry.account == item.account:
            due.append(item)
    return assessment, due


async def predict_declines(engine: PaymentEngine, bank: str, items: Sequence[Item]) -> dict[str, Reason]:
    """Return why the bank would now decline some of the matched items, by ID. A bank that is down has none."""
    due = {item.transfer.id: item for item in items if item.transfer and item.state is State.MATCHED}
    if not due:
        return {}
    try:
        funds, room_minor = await read_bank(
            engine, bank, [*{item.account.partition("@")[0] async for item in paced(due.values())}]
        )
    except Unavailable:
        return {}
    declines = {}
    async for transfer_id, item in paced(due.items()):
        if item.account in funds and not funds[item.account].is_active:
            declines[transfer_id] = Reason.PAYEE_CANNOT_RECEIVE
        elif room_minor is not None and item.entry.amount_minor > room_minor:
            declines[transfer_id] = Reason.BALANCE_LIMIT_EXCEEDED
        elif room_minor is not None:
            room_minor -= item.entry.amount_minor
    return declines


async def read_items(engine: PaymentEngine, transfers: Sequence[BankTransfer]) -> list[Item]:
    """Return the items of recorded transfers."""

    async def read(page: list[BankTransfer], state: ReadState) -> list[Item]:
        return await _load_items(state, page)

    return [item for page in pages(transfers, _PAGE) for item in await engine.read(partial(read, page))]


async def read_entries(engine: PaymentEngine, iban: str, first: str) -> dict[str, BankTransfer]:
    """Return the recorded entries of a real account from the day ``first`` on, by ID."""

    async def read(after: tuple[str, str], state: ReadState) -> list[BankTransfer]:
        return await state.store.tables.bank_transfers.read_account(iban, after, date.max.isoformat(), _PAGE)

    recorded, after = dict[str, BankTransfer](), (first, "")
    while page := await engine.read(partial(read, after)):
        recorded |= {transfer.id: transfer for transfer in page}
        after = page[-1].booking_date, page[-1].id
    return recorded


async def _find_accounts(engine: PaymentEngine, bank: str, references: Collection[str]) -> dict[str, str]:
    """Return the account at ``bank`` of each reference that names exactly one."""
    found = defaultdict[str, list[str]](list)

    async def read(after: str, state: ReadState) -> str:
        users = await state.store.registry.read_holders(bank, after, _HOLDERS_PAGE)
        for account in (f"{user}@{bank}" for user in users):
            if (reference := reference_of(account)) in references:
                found[reference].append(account)
        return users[-1] if len(users) == _HOLDERS_PAGE else ""

    after = await engine.read(partial(read, "")) if references else ""
    while after:
        after = await engine.read(partial(read, after))
    return {reference: accounts[0] for reference, accounts in found.items() if len(accounts) == 1}


async def read_outcomes(engine: PaymentEngine, transfers: Sequence[BankTransfer]) -> dict[str, Decision]:
    """Return the committed deposit or else the latest decline of each transfer that has one, by row ID."""

    async def read(page: list[BankTransfer], state: ReadState) -> dict[str, Decision]:
        return await load_outcomes(state.store, [transfer.row_id for transfer in page])

    outcomes: dict[str, Decision] = {}
    for page in pages([transfer for transfer in transfers if transfer.is_credit], _PAGE):
        outcomes |= await engine.read(partial(read, page))
    return outcomes


# -- recorded transfers -----------------------------------------------------------


async def _load_items(state: ReadState, transfers: Sequence[BankTransfer]) -> list[Item]:
    credit_ids = {transfer.credit_id for transfer in transfers if transfer.credit_id}
    reversed_credits = await state.store.tables.bank_transfers.load_many(credit_ids) if credit_ids else []
    outcomes = await load_outcomes(state.store, [transfer.row_id for transfer in (*transfers, *reversed_credits)])
    recalled = {credit.id: outcomes.get(credit.row_id) for credit in reversed_credits}
    items = []
    for transfer in transfers:
        outcome = outcomes.get(transfer.row_id)
        item = Item(entry_of(transfer), transfer, state_of(transfer, outcome), outcome, transfer)
        items.append(item._replace(recalled_account=_credited_account(recalled.get(transfer.credit_id))))
    return items


def _credited_account(outcome: Decision | None) -> str:
    return account_of(outcome.transaction) if outcome and outcome.is_committed else ""


async def find_items(engine: PaymentEngine, transfer_ids: Iterable[str]) -> dict[str, Item]:
    """Return those of some transfers that are recorded, by ID."""

    async def read(page: list[str], state: ReadState) -> list[Item]:
        return await _load_items(state, await state.store.tables.bank_transfers.load_many(page))

    wanted = {transfer_id for transfer_id in transfer_ids if re.fullmatch(ID_PATTERN, transfer_id)}
    items = [item for page in pages([*wanted], _PAGE) for item in await engine.read(partial(read, page))]
    return {item.transfer.id: item for item in items if item.transfer}


async def find_recalled(engine: PaymentEngine, reversal: BankTransfer) -> list[Item]:
    """Return the credit that a debit takes back and, unless that was deposited, the deposited ones that it may.

    A credited transfer keeps no name, so only the amount may connect a reversal with one that staff assigned.
    For a credit, return the result of `find_answered_debits`.
    """

    async def read(state: ReadState) -> list[Item]:
        reader = state.store.tables.bank_transfers
        paired = await _load_items(state, await reader.load_many([reversal.credit_id]))
        if paired and (paired[0].state is State.CREDITED or not reversal.is_open):
            return paired
        return paired + await _load_items(state, await read_recallable(reversal, state))

    if reversal.is_credit:
        return await read_items(engine, (await find_answered_debits(engine, [reversal])).get(reversal.id, []))
    is_recall = (reversal.is_reversal or reversal.may_be_recall) and not (
        reversal.is_credit or reversal.is_foreign
    )
    return await engine.read(read) if is_recall else []


async def find_answered_debits(
    engine: PaymentEngine, transfers: Sequence[BankTransfer]
) -> dict[str, list[BankTransfer]]:
    """Return the dismissed possible recalls that may have taken back some waiting credits, by each credit's ID.

    Staff take nothing back for a top-up that has not been credited, so its money may be gone.
    """

    async def read(bank: str, state: ReadState) -> list[BankTransfer]:
        return await state.store.tables.bank_transfers.read_answered_recalls(bank)

    debits = [
        it for bank in {credit.bank for credit in transfers} for it in await engine.read(partial(read, bank))
    ]
    return {
        credit.id: found
        async for credit in paced(transfers)
        if credit.is_credit and credit.is_open and (found := [it for it in debits if may_concern(it, credit)])
    }


async def read_recallable(reversal: BankTransfer, state: ReadState) -> list[BankTransfer]:
    """Return the likeliest of the credits in a wallet that a debit may take back."""
    first_date = add_days(reversal.booking_date, -_RECALL_DAYS)
    return await state.store.tables.bank_transfers.read_recallable(reversal, first_date, _RECALLED_MAX)


async def page_open_items(engine: PaymentEngine, after: tuple[str, str] = ("", "")) -> AsyncGenerator[list[Item]]:
    """Yield the open transfers after a booking date and an ID, oldest first. Some may have been credited."""

    async def read(start: tuple[str, str], state: ReadState) -> list[Item]:
        return await _load_items(state, await state.store.tables.bank_transfers.read_open(start, _PAGE))

    while page := await engine.read(partial(read, after)):
        yield page
        after = position_of(page[-1])


def position_of(item: Item) -> tuple[str, str]:
    """Return the place of a recorded transfer in the unmatched list."""
    assert item.transfer is not None
    return item.transfer.booking_date, item.transfer.id


# -- responses ------------------------------------------------------------------


async def encode_items(engine: PaymentEngine, items: Sequence[Item], bank: str = "") -> list[pb.BankTransfer]:
    """Return the items as messages. ``bank`` is the bank of the entries that are never recorded."""
    names, messages = await read_owner_names(engine, {item.account for item in items}), []
    flows = engine.coordinator.totals.flows
    for page in pages(items, _PAGE):
        messages += [_encode_item(item, names[item.account], bank, flows) for item in page]
        await asyncio.sleep(0)
    return messages


async def list_accounts(state: ReadState) -> list[pb.RealAccount]:
    """Return the real account of each bank that has an IBAN."""
    if not (settings := await state.store.registry.newest_banks()):
        return []
    reader = state.store.tables.real_accounts
    accounts = {account.iban: account for account in await reader.read_rows()}
    return [
        account_to_proto(
            bank.name, bank.iban, settings.currency, accounts.get(bank.iban), await reader.corrections(bank.iban)
        )
        for bank in settings.banks or ()
        if bank.iban
    ]


def _encode_item(item: Item, name: str, bank: str, flows: Flows) -> pb.BankTransfer:
    message = pb.BankTransfer(
        id=item.transfer.id if item.transfer else "",
        entry=entry_to_proto(item.entry, item.account),
        state=pb.BankTransferState.ValueType(item.state),
        name=name,
        bank=item.transfer.bank if item.transfer else bank,
        is_recorded=item.stored is not None,
        payout_reference=item.transfer.payout_reference if item.transfer else "",
        disposition=pb.TransferDisposition.ValueType(item.transfer.disposition if item.transfer else 0),
        is_open=item.is_open,
    )
    if transfer := item.stored:
        message.credit_id = transfer.credit_id
        message.can_credit_with_others = may_credit_with_others(transfer, item.state)
        message.can_dismiss_with_others = may_dismiss_with_others(transfer, item.state)
        message.needs_disposition = needs_disposition(transfer)
        message.can_be_settlement = not find_settlement_obstacle(transfer, item.state, flows)
        if answers := transfer.answers:
            message.dismissed_at.FromMicroseconds(answers[0].at_us)
    if item.outcome and item.state is State.CREDITED:
        message.transaction_id = format_transaction_id(*item.outcome.transaction.key)
    elif item.outcome and item.state is State.DECLINED:
        message.reason = DeclineReason.ValueType(item.outcome.reason)
    return message
