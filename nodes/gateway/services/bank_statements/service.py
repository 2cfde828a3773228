"""Turns the transfers on a real bank's statements into deposits (`nodes.core.closed_loop.statements`).

An import records its entries, the account, any correction and the marks of payouts in one commit. It then orders
the deposits, and last closes the records of the credited transfers. Wherever it stops, each recorded credit
therefore has a deposit or is in the unmatched list.

An import also retries the declined deposits whose accounts it names. The `Funder` limits a proposal to the
declines that preceded it, so finishing a proposal never retries a decline that its approver has not seen.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial

from msgspec.structs import replace

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import bank_statement_pb2_grpc
from interbank.v1.payment_pb2 import DeclineReason
from nodes.core.closed_loop import top_up
from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition, State, is_worth_repeating
from nodes.core.closed_loop.batches import Row
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.models import Kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_statements import actions
from nodes.gateway.services.bank_statements.codec import parse_correction, shorten
from nodes.gateway.services.bank_statements.outcomes import (
    ID_PATTERN,
    MISSING_MAX,
    Item,
    check_resolution,
    encode_items,
    find_item,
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
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import RETRY_AFTER_S, RpcError, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import save_bank_transfers

_NO_MARKS = Marks()
_PAGE_SIZE_MAX = 100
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
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._funder = funder
        self._lock = asyncio.Lock()
        self._on_change = on_change

    async def PreviewStatement(
        self, request: pb.PreviewStatementRequest, context: Context
    ) -> pb.PreviewStatementResponse:
        """Return the state of each entry."""
        found = await match(self._engine, request.statement, parse_correction(request))
        bank, plan = found.statement.bank, found.plan
        transfers = await encode_items(self._engine, found.items, bank)
        declines = await predict_declines(self._engine, bank, found.items)
        for item, transfer in zip(found.items, transfers, strict=True):
            if transfer.id in declines:
                transfer.reason = DeclineReason.ValueType(declines[transfer.id])
            elif item.is_creditable and item.state is State.DECLINED:
                transfer.state, transfer.is_retry = pb.BANK_TRANSFER_STATE_MATCHED, True
                transfer.ClearField("reason")
        missing = await encode_items(self._engine, await read_items(self._engine, plan.missing[:MISSING_MAX]))
        return pb.PreviewStatementResponse(
            transfers=transfers,
            missing=missing,
            refusal=pb.StatementRefusal(**plan.refusal._asdict()) if plan.refusal else None,
            has_news=found.has_news,
            starts_account=bool(plan.account and not found.before),
        )

    @runs(actions.IMPORT_STATEMENT)
    async def ImportStatement(
        self, request: pb.ImportStatementRequest, context: Context
    ) -> pb.ImportStatementResponse:
        """Record a statement's entries, and credit those whose accounts the request names."""
        request.actor = actor_of(current_caller(), request.actor)
        async with self._exclusively():
            found, due = await match_import(self._engine, request)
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
                await self._complete_legacy(iban)
            items = await self._record(found.items, found.paired, accounts, found.plan.corrections, found.marks)
            try:
                await self._deposit(
                    [(item.transfer, item.account) for item in due if item.transfer],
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
        return pb.ImportStatementResponse(transfers=await encode_items(self._engine, items, found.statement.bank))

    async def ListUnmatchedTransfers(
        self, request: pb.ListUnmatchedTransfersRequest, context: Context
    ) -> pb.ListUnmatchedTransfersResponse:
        """Return a page of the unresolved transfers, or the one transfer with an ID."""
        accounts = await self._engine.read(list_accounts)
        if request.id:
            item = await find_item(self._engine, request.id)
            return pb.ListUnmatchedTransfersResponse(
                transfers=await encode_items(self._engine, [item] if item else []), accounts=accounts
            )
        token = _PAGE_TOKEN.fullmatch(request.page_token)
        check_field("page_token", bool(token) or not request.page_token, "must be the previous next_page_token")
        size, items = min(request.page_size or _PAGE_SIZE_MAX, _PAGE_SIZE_MAX), list[Item]()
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

    @runs(actions.RESOLVE_TRANSFER)
    async def ResolveTransfer(
        self, request: pb.ResolveTransferRequest, context: Context
    ) -> pb.ResolveTransferResponse:
        """Credit a recorded transfer to an account, or dismiss it."""
        request.actor = actor_of(current_caller(), request.actor)
        async with self._exclusively():
            item, account = await check_resolution(self._engine, request)
            transfer = item.transfer
            assert transfer is not None
            about = {"transfer": transfer.id, "account": account, "actor": request.actor, "reason": request.reason}
            about |= {"disposition": Disposition(request.disposition).name} if request.disposition else {}
            self._audit.record(current_caller(), "assign_transfer" if account else "dismiss_transfer", **about)
            if account:
                await self._deposit([(transfer, account)], request.actor)
            else:
                disposition = Disposition(request.disposition or transfer.disposition)
                item = item.updated(replace(transfer, is_dismissed=True, disposition=disposition), item.outcome)
            items = await self._record_outcomes([item])
        return pb.ResolveTransferResponse(transfer=(await encode_items(self._engine, items))[0])

    async def retry_declined(self, transfers: Sequence[BankTransfer], actor: str, others: Iterable[str]) -> None:
        """Credit those of some recorded transfers that an import could still credit to the same accounts.

        ``others`` is as for `Funder.order`. Raises `RpcError`, as that does.
        """
        accounts = {transfer.id: transfer.account for transfer in transfers}
        async with self._exclusively():
            current = await self._engine.read(lambda state: state.store.tables.bank_transfers.load_many(accounts))
            items = await read_items(self._engine, current)
            due = [(it.transfer, it.account) for it in items if it.transfer and it.is_creditable]
            await self._deposit(
                [(it, account) for it, account in due if account == accounts[it.id]], actor, others
            )
            await self._record_outcomes(items)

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
            for transfer, account in deposits
        ]
        decisions = await self._funder.order(Kind.DEPOSIT, rows, actor, others) if rows else []
        if left := sum(map(is_worth_repeating, decisions)):
            message = f"the bank was unavailable for {left} of {len(rows)} transfers: repeat the request"
            raise Unavailable(message, retry_after_s=RETRY_AFTER_S)

    async def _complete_legacy(self, iban: str) -> None:
        """Add their deposits' sequence numbers to the records that release 3.1 has closed."""
        records = (await read_entries(self._engine, iban, "")).values()
        closed = [it for it in records if not (it.is_open or it.credited_sequence)]
        for page in pages(closed):
            await self._record(await read_items(self._engine, page))

    async def _record_outcomes(self, items: Sequence[Item]) -> list[Item]:
        """Like `_record`, after loading what has become of the transfers' deposits."""
        outcomes = await read_outcomes(self._engine, [item.transfer for item in items if item.transfer])
        return await self._record(
            [
                item.updated(item.transfer, outcomes.get(item.transfer.row_id)) if item.transfer else item
                for item in items
            ]
        )

    async def _record(
        self,
        items: Sequence[Item],
        others: Sequence[BankTransfer] = (),
        accounts: Sequence[RealAccount] = (),
        corrections: Sequence[Correction] = (),
        marks: Marks = _NO_MARKS,
    ) -> list[Item]:
        """Store the new or changed transfers and the other records in one commit, and return the updated items."""
        records = [_record_of(item) for item in items]
        changed = [record for item, record in zip(items, records, strict=True) if record and record != item.stored]
        if (changes := save_bank_transfers([*changed, *others], accounts, corrections)).rows or marks.payouts:
            await self._engine.query(partial(marks.commit, changes))
        return [item._replace(stored=record) for item, record in zip(items, records, strict=True)]


def _record_of(item: Item) -> BankTransfer | None:
    """Return what to store of an item, with the payer's name and text only if staff will need them."""
    if item.transfer is None:
        return None
    if item.state in (State.CREDITED, State.DISMISSED, State.DEBIT):
        return replace(item.transfer, text=shorten(item.transfer.text)).close(item.outcome)
    if item.state is State.MATCHED or item.transfer.payout_state:  # The commit log would outlast their erasure.
        return replace(item.transfer, text="", counterparty="")
    if item.stored and (item.stored.text or item.stored.counterparty):  # They are an approver's evidence.
        return replace(item.transfer, text=item.stored.text, counterparty=item.stored.counterparty)
    return replace(item.transfer, text=shorten(item.entry.text), counterparty=shorten(item.entry.counterparty))
