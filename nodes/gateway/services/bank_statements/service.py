"""Turns the transfers on a real bank's statements into deposits (`nodes.core.closed_loop.statements`).

An import records its entries, the account, any correction and the marks of payouts in one commit. It then orders
the deposits, and last closes the records of the credited transfers. Wherever it stops, each recorded credit
therefore has a deposit or is in the unmatched list.

An import credits only the transfers that nobody has had a reason to touch: the new ones, and those whose deposits
were interrupted. Staff may have sent any other transfer back, so only staff can credit it.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import bank_statement_pb2_grpc
from interbank.v1.payment_pb2 import DeclineReason
from nodes.common.scheduling.pacing import paced
from nodes.core.closed_loop.bank_transfers import BankTransfer, State, is_worth_repeating
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.closed_loop.transfer_resolutions import answer
from nodes.core.funding import top_up
from nodes.core.funding.batches import Row
from nodes.core.models import Kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_statements.codec import parse_correction, shorten
from nodes.gateway.services.bank_statements.erasure import last_erasable_date
from nodes.gateway.services.bank_statements.import_action import IMPORT_STATEMENT
from nodes.gateway.services.bank_statements.outcomes import (
    ID_PATTERN,
    MISSING_MAX,
    Item,
    encode_items,
    find_answered_debits,
    find_items,
    find_recalled,
    list_accounts,
    match,
    match_import,
    page_open_items,
    position_of,
    predict_declines,
    read_entries,
    read_items,
    read_outcomes,
)
from nodes.gateway.services.bank_statements.payouts import Marks, match_recorded_entries
from nodes.gateway.services.bank_statements.recalls import TakeBacks, find_take_backs, refuse_waiting_withdrawals
from nodes.gateway.services.bank_statements.resolution_action import RESOLVE_TRANSFER, RESOLVE_TRANSFERS
from nodes.gateway.services.bank_statements.resolutions import (
    Choice,
    Request,
    check_resolution,
    refuse_unexplained,
    reopen_reversals,
)
from nodes.gateway.services.bank_statements.waiting import find_waiting
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.proposals.action import ListProposed, current_approval, list_nothing, runs
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import RETRY_AFTER_S, RpcError, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import save_bank_transfers

_NO_MARKS = Marks()
_OUTCOMES_PAGE = 500
_PAGE_SIZE = 100
_PAGE_SIZE_MAX = 1000
_PAGE_TOKEN = re.compile(f"([0-9-]{{10}})_({ID_PATTERN})")


class BankStatementService(bank_statement_pb2_grpc.BankStatementServiceServicer):
    """Implements bank_statement.proto for one term of leadership.

    ``on_change`` is called after each call that may have changed the records, even if the call has failed.
    """

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        funder: Funder,
        on_change: Callable[[], None] = lambda: None,
        list_proposed: ListProposed = list_nothing,
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._funder = funder
        self._lock = asyncio.Lock()
        self._on_change = on_change
        self._list_proposed = list_proposed

    async def PreviewStatement(
        self, request: pb.PreviewStatementRequest, context: Context
    ) -> pb.PreviewStatementResponse:
        """Return the state of each entry."""
        found = await match(self._engine, request.statement, parse_correction(request))
        bank, plan = found.statement.bank, found.plan
        transfers = await encode_items(self._engine, found.items, bank)
        declines = await predict_declines(self._engine, bank, found.items)
        async for transfer in paced(transfers):
            if transfer.id in declines:
                transfer.reason = DeclineReason.ValueType(declines[transfer.id])
        missing, iban = await read_items(self._engine, plan.missing[:MISSING_MAX]), found.statement.iban
        corrections = await self._engine.read(lambda state: state.store.tables.real_accounts.corrections(iban))
        refusal = find_waiting(request.statement, found.before, plan, await self._list_proposed())
        if plan.refusal and not refusal:
            refusal = pb.StatementRefusal(**plan.refusal._asdict())
        response = pb.PreviewStatementResponse(
            missing=await encode_items(self._engine, missing),
            lacks_unexplained_entry=any(_is_unexplained(item, corrections) for item in missing),
            refusal=refusal,
            skipped_days=[
                pb.StatementGap(first_date=it.first_date, last_date=it.last_date) for it in plan.skipped
            ],
            has_news=found.has_news,
            starts_account=bool(plan.account and not found.before),
        )
        async for transfer in paced(transfers):
            response.transfers.append(transfer)
        return response

    @runs(IMPORT_STATEMENT)
    async def ImportStatement(
        self, request: pb.ImportStatementRequest, context: Context
    ) -> pb.ImportStatementResponse:
        """Record a statement's entries, and credit those whose accounts the request names."""
        request.actor = actor_of(current_caller(), request.actor)
        async with self._exclusively():
            is_accepted = current_approval.get() is not None
            proposed = {} if is_accepted else await self._list_proposed()
            found, due = await match_import(self._engine, request, proposed, is_stored=is_accepted)
            iban, account = found.statement.iban, found.plan.account
            about: dict[str, object] = {"entries": len(found.items), "deposits": len(due)}
            if found.plan.faults:
                about |= {
                    "difference_minor": request.correction.difference_minor,
                    "reason": request.correction.reason,
                }
            if account and request.HasField("earlier_cash_minor"):
                account = replace(account, earlier_cash_minor=request.earlier_cash_minor)
                about["earlier_cash_minor"] = request.earlier_cash_minor
            self._audit.record(current_caller(), "import_statement", iban=iban, actor=request.actor, **about)
            accounts = [account] if account and account != found.before else []
            if accounts and not found.before:
                await self._add_credited_sequences(iban)
            items = await self._record(found.items, found.others, accounts, found.plan.corrections, found.marks)
            try:
                await self._deposit(
                    [(item.transfer, item.account) async for item in paced(due) if item.transfer],
                    request.actor,
                    (item.transfer.row_id for item in found.items if item.transfer),
                )
            except RpcError:
                await self._record_outcomes(items)
                raise
            items = await self._record_outcomes(items)
            async for page in page_open_items(self._engine):  # An interrupted call may never be repeated.
                await self._record([item for item in page if item.state is State.CREDITED])
            await match_recorded_entries(self._engine)
        response = pb.ImportStatementResponse()
        async for transfer in paced(await encode_items(self._engine, items, found.statement.bank)):
            response.transfers.append(transfer)
        return response

    async def ListUnmatchedTransfers(
        self, request: pb.ListUnmatchedTransfersRequest, context: Context
    ) -> pb.ListUnmatchedTransfersResponse:
        """Return a page of the unresolved transfers, or the transfers with some IDs."""
        accounts = await self._engine.read(list_accounts)
        if request.id or request.ids:
            check_field("ids", len(request.ids) <= _PAGE_SIZE_MAX, f"must be at most {_PAGE_SIZE_MAX:,}")
            chosen = await find_items(self._engine, [request.id, *request.ids])
            single = chosen[request.id].transfer if request.id in chosen else None
            return pb.ListUnmatchedTransfersResponse(
                transfers=await encode_items(self._engine, sorted(chosen.values(), key=position_of)),
                accounts=accounts,
                recalled=await encode_items(
                    self._engine, await find_recalled(self._engine, single) if single else []
                ),
            )
        token = _PAGE_TOKEN.fullmatch(request.page_token)
        check_field("page_token", bool(token) or not request.page_token, "must be the previous next_page_token")
        size, items = min(request.page_size or _PAGE_SIZE, _PAGE_SIZE_MAX), list[Item]()
        async with aclosing(page_open_items(self._engine, (token[1], token[2]) if token else ("", ""))) as found:
            async for page in found:
                items += [item for item in page if item.state is not State.CREDITED]
                if len(items) > size:
                    break
        return pb.ListUnmatchedTransfersResponse(
            transfers=await encode_items(self._engine, items[:size]),
            next_page_token="_".join(position_of(items[size - 1])) if len(items) > size else "",
            accounts=accounts,
        )

    @runs(RESOLVE_TRANSFER)
    async def ResolveTransfer(
        self, request: pb.ResolveTransferRequest, context: Context
    ) -> pb.ResolveTransferResponse:
        """Credit a recorded transfer to an account, or dismiss it, or mark a debit."""
        items, taken_minor = await self._resolve(request)
        [transfer] = await encode_items(self._engine, items)
        return pb.ResolveTransferResponse(transfer=transfer, taken_back_minor=taken_minor)

    @runs(RESOLVE_TRANSFERS)
    async def ResolveTransfers(
        self, request: pb.ResolveTransfersRequest, context: Context
    ) -> pb.ResolveTransfersResponse:
        """Credit several recorded transfers to their listed accounts, or dismiss them."""
        items, taken_minor = await self._resolve(request)
        declined = await encode_items(self._engine, [item for item in items if item.state is State.DECLINED])
        return pb.ResolveTransfersResponse(declined=declined, taken_back_minor=taken_minor)

    async def _resolve(self, request: Request) -> tuple[list[Item], int]:
        """Carry out a request's choices. Return its items as they are afterwards, and what it has taken back."""
        request.actor = actor_of(current_caller(), request.actor)
        async with self._exclusively():
            choices = await check_resolution(self._engine, request)
            if not (is_accepted := current_approval.get() is not None):
                refuse_unexplained(choices)
            taken = await find_take_backs(self._engine, request, choices, is_stored=is_accepted)
            refuse_waiting_withdrawals(choices, taken, await self._list_proposed())
            for choice in choices:
                self._audit_choice(choice, request, taken)
            if choices[0].account:
                # This marks what release 3.2 has listed, which a failed attempt could otherwise make look matched.
                items = await self._record([choice.item for choice in choices])
                await self._deposit([(choice.transfer, choice.account) for choice in choices], request.actor)
                return await self._record_outcomes(items), 0
            await taken.withdraw(self._funder)
            now_us = self._engine.clock.now_us()  # A step back that keeps a dismissal must keep its withdrawal.
            reopened = await reopen_reversals(self._engine, choices)
            items = [
                it.item.updated(answer(it.transfer, it.item.state, now_us, it.disposition), it.item.outcome)
                for it in choices
            ]
            return await self._record(items, reopened, marks=taken.marks(now_us)), taken.total_minor

    def _audit_choice(self, choice: Choice, request: Request, taken: TakeBacks) -> None:
        about: dict[str, object] = {"transfer": choice.transfer.id, "account": choice.account}
        about |= {"actor": request.actor, "reason": request.reason}
        if choice.disposition:
            about["disposition"] = choice.disposition.name
        if part := taken.from_payouts.get(choice.transfer.id) or taken.from_wallets.get(choice.transfer.id):
            about["taken_back_from"], about["taken_back_minor"] = part
        self._audit.record(current_caller(), "assign_transfer" if choice.account else "dismiss_transfer", **about)

    async def retry_declined(self, transfers: Sequence[BankTransfer], actor: str, others: Iterable[str]) -> None:
        """Credit those of some recorded transfers that only a decline keeps from the same accounts.

        ``others`` is as for `Funder.order`. Raises `RpcError`, as that does.
        """
        accounts = {transfer.id: transfer.account for transfer in transfers}
        async with self._exclusively():
            current = await self._engine.read(lambda state: state.store.tables.bank_transfers.load_many(accounts))
            items = await read_items(self._engine, current)
            answered = await find_answered_debits(self._engine, current)
            due = [
                (it.transfer, it.account)
                for it in items
                if it.transfer and it.is_creditable and it.transfer.id not in answered
            ]
            await self._deposit(
                [(it, account) for it, account in due if account == accounts[it.id]], actor, others
            )
            await self._record_outcomes(items)

    async def close_explained(self, entry_ids: Iterable[str]) -> None:
        """Dismiss the open ones among some entries, once `ResolveDebits` has accounted for their money."""
        async with self._exclusively():
            items, now_us = await find_items(self._engine, entry_ids), self._engine.clock.now_us()
            left = [(item, item.transfer) for item in items.values() if item.transfer and item.is_open]
            await self._record([item.updated(transfer.dismiss(now_us), item.outcome) for item, transfer in left])

    @asynccontextmanager
    async def _exclusively(self) -> AsyncIterator[None]:
        """Keep two imports from both finding a transfer new, and an import from crediting a dismissed one."""
        async with self._lock:
            await self._engine.confirm_lease()  # It follows any commit that a cancelled call has queued.
            try:
                yield
            finally:
                self._on_change()

    async def _deposit(
        self, deposits: Sequence[tuple[BankTransfer, str]], actor: str, others: Iterable[str] = ()
    ) -> None:
        """Credit each transfer to its account. Raises `Unavailable` if a repeat may credit more of them."""
        rows = [
            Row(account, transfer.amount_minor, top_up.MEMO.format(transfer.booking_date), transfer.row_id)
            async for transfer, account in paced(deposits)
        ]
        decisions = await self._funder.order(Kind.DEPOSIT, rows, actor, others) if rows else []
        if left := sum(map(is_worth_repeating, decisions)):
            message = f"the bank was unavailable for {left} of {len(rows)} transfers: repeat the request"
            raise Unavailable(message, retry_after_s=RETRY_AFTER_S)

    async def _add_credited_sequences(self, iban: str) -> None:
        """Add their deposits' sequence numbers to the closed text-keyed records, which lack them."""
        records = (await read_entries(self._engine, iban, "")).values()
        closed = [it for it in records if not (it.is_open or it.credited_sequence)]
        for page in pages(closed):
            await self._record(await read_items(self._engine, page))

    async def _record_outcomes(self, items: Sequence[Item]) -> list[Item]:
        """Like `_record`, after loading what has become of the transfers' deposits.

        Each record only repeats what its deposit says, so a commit for each page suffices.
        """
        recorded = []
        for page in pages(items, _OUTCOMES_PAGE):
            outcomes = await read_outcomes(self._engine, [item.transfer for item in page if item.transfer])
            recorded += await self._record(
                [
                    item.updated(item.transfer, outcomes.get(item.transfer.row_id)) if item.transfer else item
                    for item in page
                ]
            )
        return recorded

    async def _record(
        self,
        items: Sequence[Item],
        others: Sequence[BankTransfer] = (),
        accounts: Sequence[RealAccount] = (),
        corrections: Sequence[Correction] = (),
        marks: Marks = _NO_MARKS,
    ) -> list[Item]:
        """Store the new or changed transfers and the other records in one commit, and return the updated items."""
        clock = self._engine.clock
        erasable_date = last_erasable_date(clock.now_us()) if clock.is_trusted else ""
        records = [_record_of(item, erasable_date) async for item in paced(items)]
        changed = [record for item, record in zip(items, records, strict=True) if record and record != item.stored]
        changed.sort(key=attrgetter("id"))  # The IDs are random, and the database writes sorted keys much faster.
        if (changes := save_bank_transfers([*changed, *others], accounts, corrections)).rows or marks.payouts:
            await self._engine.query(partial(marks.commit, changes))
        return [
            item._replace(transfer=record, stored=record)
            async for item, record in paced(zip(items, records, strict=True))
        ]


def _record_of(item: Item, erasable_date: str) -> BankTransfer | None:
    """Return what to store of an item. A debit that was booked by ``erasable_date`` keeps no text and no name."""
    if item.transfer is None:
        return None
    record = _with_texts(item, item.transfer)
    if not record.is_credit and record.booking_date <= erasable_date:
        return replace(record, text="", counterparty="")
    if record.is_credit and item.is_open and item.state is not State.MATCHED:
        return replace(record, is_listed=True)
    return record


def _with_texts(item: Item, transfer: BankTransfer) -> BankTransfer:
    """Return a transfer with the payer's name and text only if staff will need them."""
    if item.state in (State.CREDITED, State.DISMISSED, State.DEBIT):
        return replace(transfer, text=shorten(transfer.text)).close(item.outcome)
    if item.state is State.MATCHED or transfer.payout_state:  # The commit log would outlast their erasure.
        return replace(transfer, text="", counterparty="")
    # The stored ones are an approver's evidence, and a debit's may have been erased.
    if (stored := item.stored) and (stored.text or stored.counterparty or not stored.is_credit):
        return replace(transfer, text=stored.text, counterparty=stored.counterparty)
    return replace(transfer, text=shorten(item.entry.text), counterparty=shorten(item.entry.counterparty))


def _is_unexplained(missing: Item, corrections: Iterable[Correction]) -> bool:
    """Return whether no operator has dealt with a recorded entry that a statement lacks."""
    day = missing.entry.booking_date
    is_corrected = any(correction.since_date <= day <= correction.booking_date for correction in corrections)
    return not is_corrected and missing.state is not State.DISMISSED
