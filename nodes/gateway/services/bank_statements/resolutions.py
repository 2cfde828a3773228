"""Checks the requests with which staff credit or dismiss listed entries, and finds what such a request changes.

`nodes.core.closed_loop.transfer_resolutions` has the rules. Every check accepts an entry that has already been
resolved in the requested way, so that a request can be repeated.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from nodes.core.closed_loop import transfer_resolutions as rules
from nodes.core.closed_loop.bank_transfers import DEBIT_MARKS, BankTransfer, Disposition, State
from nodes.core.closed_loop.payout_evidence import is_unexplained_payment
from nodes.core.totals import Flows
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.services.bank_statements.codec import check_actor
from nodes.gateway.services.bank_statements.outcomes import Item, find_answered_debits, find_items
from nodes.rpc.errors import FailedPrecondition, NotFound

Request = pb.ResolveTransferRequest | pb.ResolveTransfersRequest


class Choice(NamedTuple):
    """What staff want for one recorded entry. ``account`` is canonical, or empty for a dismissal."""

    item: Item
    account: str
    disposition: Disposition = Disposition.UNSPECIFIED

    @property
    def transfer(self) -> BankTransfer:
        """The entry's record."""
        assert self.item.transfer is not None
        return self.item.transfer

    @property
    def marks_debit(self) -> bool:
        """Whether the choice says if a debit is a settlement."""
        return not (self.account or self.transfer.is_credit) and self.disposition in DEBIT_MARKS

    @property
    def is_done(self) -> bool:
        """Whether the entry has been resolved in this way."""
        if self.account:
            return (self.item.state, self.item.account) == (State.CREDITED, self.account)
        if self.marks_debit:
            return self.disposition is self.transfer.disposition
        is_same_answer = self.disposition in (Disposition.UNSPECIFIED, self.transfer.disposition)
        return self.item.state is State.DISMISSED and is_same_answer


async def read_choices(engine: PaymentEngine, request: Request) -> list[Choice]:
    """Return what a request asks for, without checking whether that is possible. Raises `RpcError`."""
    check_actor(request.actor)
    parse_reason(request.reason)
    check_field("disposition", request.disposition in pb.TransferDisposition.values(), "must be a known value")
    is_single = isinstance(request, pb.ResolveTransferRequest)
    chosen = _list_chosen(request)
    items = await find_items(engine, [transfer.id for transfer in chosen])
    choices = []
    for transfer in chosen:
        if (item := items.get(transfer.id)) is None or item.transfer is None:
            raise NotFound(f"no imported statement contains {'this' if is_single else 'a chosen'} transfer")
        account = "@".join(split_account(transfer.account) or ())
        check_field("account", bool(account) or not transfer.account, "must be written user@BANK")
        has_disposition = is_single or rules.needs_disposition(item.transfer)
        is_misplaced = request.disposition == pb.TRANSFER_DISPOSITION_OTHER_DEBIT and item.transfer.is_credit
        check_field("disposition", not is_misplaced, "must not call a credit a debit")
        choices.append(Choice(item, account, Disposition(request.disposition if has_disposition else 0)))
    return choices


def _list_chosen(request: Request) -> Sequence[pb.ChosenTransfer]:
    if isinstance(request, pb.ResolveTransferRequest):
        return [pb.ChosenTransfer(id=request.id, account=request.account)]
    chosen = request.transfers
    check_field("transfers", 0 < len(chosen) <= rules.SEVERAL_MAX, f"must be 1 to {rules.SEVERAL_MAX:,} entries")
    check_field("transfers", len({transfer.id for transfer in chosen}) == len(chosen), "must not repeat an ID")
    is_uniform = len({bool(transfer.account) for transfer in chosen}) == 1
    check_field("transfers", is_uniform, "must either all have an account, or all have none")
    return chosen


async def check_resolution(engine: PaymentEngine, request: Request) -> list[Choice]:
    """Like `read_choices`, but refuse the whole request unless each of its choices is possible."""
    choices = await read_choices(engine, request)
    for choice in choices:
        check_decision(choice, engine.coordinator.totals.flows)
    if not (isinstance(request, pb.ResolveTransferRequest) and request.despite_reversal):
        await _refuse_sent_back(engine, [choice for choice in choices if choice.account and not choice.is_done])
    if isinstance(request, pb.ResolveTransferRequest):
        await _check_single(engine, choices[0], despite_reversal=request.despite_reversal)
        return choices
    is_credit = bool(choices[0].account)
    check_field("disposition", not (is_credit and request.disposition), "must be set only for a dismissal")
    for choice in choices:
        if not choice.is_done:
            _check_among_others(choice)
    return choices


async def _refuse_sent_back(engine: PaymentEngine, choices: Sequence[Choice]) -> None:
    answered = await find_answered_debits(engine, [choice.transfer for choice in choices])
    for choice in choices:
        for debit in answered.get(choice.transfer.id, ()):
            raise _refuse(
                choice, f"may have been taken back by a debit from {debit.booking_date}: open it under Top-ups"
            )


def check_decision(choice: Choice, flows: Flows) -> None:
    """Raise `FailedPrecondition` if no request can carry out a choice."""
    item = choice.item
    if choice.marks_debit or choice.disposition is Disposition.SETTLEMENT:
        if obstacle := rules.find_settlement_obstacle(choice.transfer, item.state, flows):
            raise _refuse(choice, f"{obstacle}, so it cannot be a settlement")
        if choice.marks_debit:
            return
    if obstacle := rules.find_obstacle(choice.transfer, item.state, is_dismissal=not choice.account):
        raise _refuse(choice, obstacle)
    if item.state is State.CREDITED and item.account != choice.account:
        raise _refuse(choice, f"has already been credited to {item.account}")


def refuse_unexplained(choices: Sequence[Choice]) -> None:
    """Raise `FailedPrecondition` for a debit that only `ResolveDebits` closes.

    It applies to new requests, so that a proposal which release 3.2 has stored can still be accepted.
    """
    for choice in choices:
        if choice.item.is_open and is_unexplained_payment(choice.transfer):
            raise _refuse(
                choice,
                "may have paid money that is still in a wallet, so it cannot be dismissed: say whom it has paid,"
                " under Payouts or with `cluster payout resolve-debits`",
            )


async def _check_single(engine: PaymentEngine, choice: Choice, *, despite_reversal: bool) -> None:
    transfer = choice.transfer
    if choice.disposition and not choice.marks_debit:
        check_field(
            "disposition", transfer.is_credit and not choice.account, "must be set only to dismiss a credit"
        )
    if choice.account:
        user, _, bank = choice.account.partition("@")
        owners = await engine.read(lambda state: state.store.registry.load_users([user]))
        exists = bank == transfer.bank and user in owners and bool(owners[user].account_at(bank))
        check_field("account", exists, f"must be an account at {transfer.bank}, which has received the transfer")
        if choice.item.state is State.REVERSED and not despite_reversal:
            raise _refuse(choice, "has been taken back by a reversal: open it again under Top-ups")


def _check_among_others(choice: Choice) -> None:
    item, transfer = choice.item, choice.transfer
    if item.state is State.DISMISSED:
        raise _refuse(choice, "has already been dismissed with another answer")
    may_join = rules.may_credit_with_others if choice.account else rules.may_dismiss_with_others
    if not may_join(transfer, item.state):
        refuse_unexplained([choice])
        raise _refuse(choice, "needs a decision of its own: open it under Top-ups")
    if choice.account:
        if choice.account != item.account:
            raise _refuse(choice, f"is listed for {item.account}: open it under Top-ups to choose another account")
    elif rules.needs_disposition(transfer):
        check_field("disposition", bool(choice.disposition), "must say what the money of the credits was")


def _refuse(choice: Choice, obstacle: str) -> FailedPrecondition:
    transfer = choice.transfer
    amount = format_money(transfer.signed_minor, transfer.currency)
    return FailedPrecondition(f"the entry of {amount} from {transfer.booking_date} {obstacle}")


async def reopen_reversals(engine: PaymentEngine, choices: Sequence[Choice]) -> list[BankTransfer]:
    """Return the new records of the reversals that were closed, although their credits were deposited by hand.

    An import closes a reversal if it finds that nobody has the credit's money. Staff now say that somebody has.
    """
    by_hand = {
        choice.transfer.id: choice.transfer
        for choice in choices
        if choice.disposition is Disposition.DEPOSITED_BY_HAND
        and choice.transfer.is_reversed
        and not choice.is_done
    }

    async def read(state: ReadState) -> list[BankTransfer]:
        reader, reopened = state.store.tables.bank_transfers, []
        for credit in by_hand.values():
            for debit in await reader.read_other_debits(credit.bank, credit.booking_date):
                if debit.credit_id == credit.id and not (debit.is_open or debit.is_dismissed):
                    reopened.append(replace(debit, is_open=True))
        return reopened

    return await engine.read(read) if by_hand else []
