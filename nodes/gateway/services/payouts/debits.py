"""Lists what stops a bank's runs, and closes the debits that name a payout or a run without matching it.

Such a debit may have paid money that is still in a wallet, or still owed, because a recovery has lost its run.
Each withdrawal is stored as a payout in doubt that the bank has sent, and is then resolved like any other. The
entries are closed last, so they stop the runs until nothing is left, and an interrupted request can be repeated.
"""

from collections.abc import Sequence
from datetime import UTC, date, datetime
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from interbank.money import PAYMENT_MAX, format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2
from interbank.v1 import payout_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_ACTIVE
from nodes.core.closed_loop import payout_evidence as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payout_resolutions import find_obstacle, is_paid, resolution_as_paid
from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutState, state_of
from nodes.core.closed_loop.real_account import add_days
from nodes.core.funding.payout_ids import new_payout_id
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bank_statements.outcomes import encode_items, find_items, read_items
from nodes.gateway.services.bank_statements.payouts import match_recorded_entries
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.payout_evidence.coverage import read_coverage
from nodes.gateway.services.payout_evidence.stops import (
    ENTRIES_MAX,
    describe_entry,
    read_open_corrections,
    read_review,
)
from nodes.gateway.services.payouts import wallets
from nodes.gateway.services.payouts.codec import payout_to_proto
from nodes.gateway.services.payouts.resolutions import Resolver
from nodes.gateway.services.payouts.selection import PAYOUTS_MAX, explain_problems
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.rpc.context import current_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from nodes.storage.books import PayoutScope
from nodes.storage.gateway_tables import save_payouts
from nodes.wire.codec import timestamp_to_proto

_RECORDED_DAYS = 30
"""How long before its debit a payment by hand may have been recorded, to be offered as its explanation."""


# -- the list -------------------------------------------------------------------


async def list_evidence(engine: PaymentEngine, bank: str, planned_at_us: int) -> pb.GetPayoutEvidenceResponse:
    """Return what stops a bank's run that is planned at this time, and what staff need to resolve it."""

    async def encode(transfers: Sequence[BankTransfer]) -> list[bank_statement_pb2.BankTransfer]:
        return await encode_items(engine, await read_items(engine, transfers[:ENTRIES_MAX]))

    entries = await engine.read(lambda it: it.store.tables.bank_transfers.read_against_payouts(bank, ENTRIES_MAX))
    response = pb.GetPayoutEvidenceResponse(entries=await encode(entries))
    if debits := [entry for entry in entries if rules.is_unexplained_payment(entry)]:
        problems = await engine.read(lambda state: state.store.tables.bank_transfers.read_payout_problems(bank))
        response.credits.extend(await encode([entry for entry in problems if rules.may_offset_debit(entry)]))
        payouts = await engine.read(partial(_read_candidates, bank, debits[0].booking_date))
        names = await read_owner_names(engine, {payout.account for payout in payouts})
        response.payouts.extend(payout_to_proto(payout, names[payout.account]) for payout in payouts)
    for it in await engine.read(partial(read_open_corrections, bank)):
        days = bank_statement_pb2.StatementGap(
            first_date=it.since_date or it.booking_date, last_date=it.booking_date
        )
        response.corrections.add(
            id=it.id, days=days, amount_minor=it.amount_minor, reason=it.reason, actor=it.actor
        )
    if coverage := await engine.query(partial(read_coverage, bank, planned_at_us)):
        response.statements.CopyFrom(pb.StatementCoverage(**coverage._asdict()))
    missing_through = coverage.required_date if coverage and not coverage.is_current else ""
    response.has_gone_back = engine.coordinator.has_gone_back
    response.is_stopped = bool(response.has_gone_back or entries or response.corrections or missing_through)
    if review := await engine.query(partial(read_review, bank)):
        found = pb.RecoveryReview(
            history_ends_at=timestamp_to_proto(review.ends_at_us),
            recovered_at=timestamp_to_proto(review.recovered_at_us),
            debits=await encode(review.debits),
            missing_through=missing_through,
            is_covered=review.is_covered,
            confirmation=review.confirmation,
        )
        response.recovery.CopyFrom(found)
    return response


async def _read_candidates(bank: str, first_date: str, state: ReadState) -> list[Payout]:
    """Return the payouts that a debit from ``first_date`` on may have paid, those in doubt first."""
    unsettled = await state.store.tables.payouts.in_states(UNSETTLED)
    by_hand = await state.store.books.list_paid_by_hand(PayoutScope(bank, date.max.isoformat(), 2**62, 2**62))
    since_us = _start_of(add_days(first_date, -_RECORDED_DAYS))
    payouts = unsettled + [payout for payout in by_hand if payout.resolved_at_us >= since_us]
    payouts = [payout for payout in payouts if payout.bank == bank and rules.may_explain_debit(payout)]
    return sorted(payouts, key=lambda payout: not payout.is_in_doubt)[:PAYOUTS_MAX]


def _start_of(day: str) -> int:
    return max(0, int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp())) * 1_000_000


# -- a request ------------------------------------------------------------------


class Explanation(NamedTuple):
    """The records of a request, as they are now."""

    entries: list[BankTransfer]
    parts: list[Payout]
    """A payout for each withdrawal."""
    new_parts: list[Payout]
    """Those of the ``parts`` that no earlier call has stored."""
    named: list[Payout]
    loss_minor: int

    @property
    def total_minor(self) -> int:
        """The debits less the credits."""
        return -sum(entry.signed_minor for entry in self.entries)

    @property
    def payouts(self) -> list[Payout]:
        """Everything that the debits have paid."""
        return self.parts + self.named

    @property
    def is_done(self) -> bool:
        """Whether the request has nothing left to do."""
        return all(map(is_paid, self.payouts)) and not any(entry.is_open for entry in self.entries)

    def money(self, amount_minor: int) -> str:
        """Format an amount in the entries' currency."""
        return format_money(amount_minor, self.entries[0].currency)


async def read_explanation(engine: PaymentEngine, request: pb.ResolveDebitsRequest) -> Explanation:
    """Return what a request refers to, without checking whether it is possible. Raises `RpcError`."""
    parse_reason(request.reason)
    entry_ids, payout_ids = sorted({*request.entry_ids}), sorted({*request.payout_ids})
    check_field("entry_ids", 0 < len(entry_ids) <= ENTRIES_MAX, f"must be 1 to {ENTRIES_MAX:,} entries")
    is_few = len(payout_ids) + len(request.withdrawals) <= PAYOUTS_MAX
    check_field("withdrawals", is_few, f"must be at most {PAYOUTS_MAX:,}, together with the payouts")
    check_field("loss_minor", request.loss_minor >= 0, "must not be negative")
    items = await find_items(engine, entry_ids)
    entries = sorted(
        (it.transfer for it in items.values() if it.transfer), key=lambda it: (it.booking_date, it.id)
    )
    if len(entries) < len(entry_ids):
        raise NotFound("no imported statement contains one of these entries")
    if not all(text.isascii() and text.isprintable() for text in payout_ids):
        raise NotFound("there is no payout with such an ID")
    truncations = await engine.read(lambda state: state.store.tables.truncations())
    # A payout uses up the requests that preceded it, and a member may have asked again since the recovery.
    made_at_us = truncations[-1].recovered_at_us if truncations else _start_of(entries[0].booking_date)
    seed = " ".join(entry_ids)
    drafts = [_draft_part(part, seed, entries[-1], made_at_us) for part in request.withdrawals]
    draft_ids = {draft.id for draft in drafts}
    check_field("withdrawals", len(draft_ids) == len(drafts), "must not repeat an account")
    check_field("payout_ids", draft_ids.isdisjoint(payout_ids), "must not repeat a withdrawal")
    stored = await engine.read(lambda state: state.store.tables.payouts.load_many([*draft_ids, *payout_ids]))
    if not stored.keys() >= {*payout_ids}:
        raise NotFound("one of these payouts does not exist: list the payouts again")
    parts = [stored.get(draft.id, draft) for draft in drafts]
    for draft, part in zip(drafts, parts, strict=True):
        if part.amount_minor != draft.amount_minor:
            amount = format_money(part.amount_minor, entries[0].currency)
            raise FailedPrecondition(
                f"an earlier request has recorded that these debits paid {amount} to {part.account}"
            )
    new_parts = [part for part in parts if part.id not in stored]
    return Explanation(entries, parts, new_parts, [stored[key] for key in payout_ids], request.loss_minor)


def _draft_part(part: pb.DebitPart, seed: str, last: BankTransfer, made_at_us: int) -> Payout:
    """Return the payout for a withdrawal. A repeat derives the same ID from ``seed``, and so finds it."""
    user, bank = split_account(part.account) or ("", "")
    check_field(
        "withdrawals", bank == last.bank, f"must be from accounts at {last.bank}, written user@{last.bank}"
    )
    check_field("withdrawals", 0 < part.amount_minor <= PAYMENT_MAX, f"must have amounts from 1 to {PAYMENT_MAX}")
    payout_id = new_payout_id(sha256(f"{user}@{bank} {seed}".encode()).digest())
    terms = user, bank, part.amount_minor, made_at_us
    return Payout(payout_id, "", *terms, sent_date=last.booking_date, is_in_doubt=True)


async def check_explanation(engine: PaymentEngine, found: Explanation) -> None:
    """Raise `RpcError` unless a request explains its entries, and can be carried out."""
    _check_amounts(found)
    if found.is_done:
        return
    _check_entries(found)
    await _check_named(engine, found)
    await _check_wallets(engine, found)
    await _check_loss(engine, found)


def _check_amounts(found: Explanation) -> None:
    is_uniform = len({(entry.bank, entry.currency) for entry in found.entries}) == 1
    check_field("entry_ids", is_uniform, "must be entries of one bank, in one currency")
    paid_minor = sum(payout.amount_minor for payout in found.payouts)
    rest_minor = found.total_minor - paid_minor
    if found.loss_minor != rest_minor:
        remedy = f"name whom the rest has paid, or state a loss of {found.money(rest_minor)}"
        if rest_minor <= 0:
            remedy = "that is too much" if rest_minor else "there is no loss"
        raise InvalidArgument(
            f"the entries come to {found.money(found.total_minor)}, and the withdrawals and payouts to"
            f" {found.money(paid_minor)}: {remedy}",
            [("loss_minor", "must be the entries less the withdrawals and the payouts")],
        )


def _check_entries(found: Explanation) -> None:
    for entry in found.entries:
        if not entry.is_open:
            raise FailedPrecondition(f"{describe_entry(entry)} needs no decision, or has already been resolved")
        if (
            entry.is_foreign
            or rules.may_recall_top_up(entry)
            or (entry.is_credit and not rules.may_offset_debit(entry))
        ):
            raise FailedPrecondition(
                f"{describe_entry(entry)} cannot be resolved with debits: open it under Top-ups"
            )
    payments = [it for it in found.entries if rules.is_unexplained_payment(it)]
    payments = [entry for entry in payments if entry.payout_state != State.PAYOUT_DIVERTED]
    if sum(payout.amount_minor for payout in found.payouts) > sum(entry.amount_minor for entry in payments):
        raise FailedPrecondition(
            "a reversal, or a debit to the wrong IBAN, has paid no account: state its amount as a loss"
        )
    payees = {entry.account for entry in payments}
    for payout in found.payouts:
        if "" not in payees and payout.account not in payees:
            raise FailedPrecondition(f"the statement shows that none of these debits has paid {payout.account}")


async def _check_named(engine: PaymentEngine, found: Explanation) -> None:
    runs = {run.id: run for run in await engine.read(lambda state: state.store.tables.payouts.runs())}
    problems = {}
    for payout in found.named:
        run = runs.get(payout.run_id)
        if payout.bank != found.entries[0].bank:
            problems[payout] = "it belongs to another bank"
        elif not rules.may_explain_debit(payout):
            problems[payout] = "it is neither owed, nor paid by a transfer that no statement shows"
        elif is_paid(payout):
            continue
        elif not payout.withdrawal_id:
            problems[payout] = "its money is still in its wallet: first record under Payouts that it was paid"
        elif obstacle := find_obstacle(payout, run, resolution_as_paid(payout, run)):
            problems[payout] = obstacle
    if problems:
        raise FailedPrecondition(explain_problems(problems))


async def _check_wallets(engine: PaymentEngine, found: Explanation) -> None:
    own = {payout.id for payout in found.payouts}
    for other in await wallets.read_other_payouts(engine, found.new_parts):
        if state_of(other) is PayoutState.IN_DOUBT and other.id not in own:
            raise FailedPrecondition(
                f"the payout {other.id} of {other.account} is in doubt, and may be the same money: resolve it"
                " first, or name it instead of a withdrawal"
            )
    balances = await wallets.read_balances(engine, found.new_parts)
    for part in found.new_parts:
        balance = balances.get(part.account)
        if balance is None:
            raise FailedPrecondition(
                f"{part.account} is closed or does not exist: name the payout that it is owed, or state a loss"
            )
        if balance.status != ACCOUNT_STATUS_ACTIVE:
            raise FailedPrecondition(f"{part.account} is frozen: unfreeze it first")
        if balance.available_minor < part.amount_minor:
            raise FailedPrecondition(
                f"{part.account} has only {found.money(max(0, balance.available_minor))}: withdraw that much, and"
                " state the rest as a loss"
            )


async def _check_loss(engine: PaymentEngine, found: Explanation) -> None:
    """Refuse to write off a debit to somebody who would then be paid the same amount again."""
    if not found.loss_minor:
        return
    paid = {payout.account for payout in found.payouts}
    written_off = {
        (entry.account, entry.amount_minor)
        for entry in found.entries
        if rules.is_unexplained_payment(entry) and entry.payout_state != State.PAYOUT_DIVERTED
        if entry.account not in paid
    }
    waiting = PayoutState.OWED, PayoutState.RETURNED, PayoutState.IN_DOUBT
    for payout in await engine.read(lambda state: state.store.tables.payouts.in_states(waiting)):
        if (payout.account, payout.amount_minor) in written_off:
            raise FailedPrecondition(
                f"a debit has paid {payout.account} exactly the amount of the payout {payout.id}, so it is no"
                " loss: name that payout"
            )


async def resolve_debits(
    resolver: Resolver, audit: PaymentAuditLog, request: pb.ResolveDebitsRequest
) -> pb.ResolveDebitsResponse:
    """Do whatever is left of a request. Raises `RpcError`, as payout.proto describes."""

    async def store_parts(state: GatewayState) -> None:
        await state.store.commit(save_payouts(found.new_parts))

    engine, caller = resolver.engine, current_caller()
    request.actor = parse_actor(actor_of(caller, request.actor))
    async with resolver.lock:
        found = await read_explanation(engine, request)
        await check_explanation(engine, found)
        if not found.is_done:
            entry_ids = [entry.id for entry in found.entries]
            facts = {
                "entries": entry_ids,
                "payouts": [it.id for it in found.payouts],
                "loss_minor": found.loss_minor,
            }
            audit.record(caller, "resolve_debits", actor=request.actor, reason=request.reason, **facts)
            if found.new_parts:
                await engine.query(store_parts)
            with after_first_commit():
                if problems := await resolver.record_paid(
                    [it for it in found.payouts if not is_paid(it)], request
                ):
                    raise FailedPrecondition(explain_problems(problems))
                await resolver.statements.close_explained(entry_ids)
                await match_recorded_entries(engine)
                found = await read_explanation(engine, request)
    return pb.ResolveDebitsResponse(payouts=[payout_to_proto(payout) for payout in found.payouts])
