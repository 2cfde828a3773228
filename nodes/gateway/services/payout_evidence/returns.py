"""Checks that a payout's money is really there, and has not reached its owner, before she receives it again.

Anybody can send a credit that quotes an end-to-end ID, and can later have their bank recall it. A recovery can
lose the run, or the payment by hand, that has repaid a payout. See `nodes.core.closed_loop.payout_evidence`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import takewhile

from interbank.money import format_money
from interbank.v1.payout_pb2 import ResolvePayoutsRequest
from nodes.core.closed_loop import payout_evidence as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer
from nodes.core.closed_loop.payout_resolutions import UNPAID
from nodes.core.closed_loop.payouts import Payout, PayoutResolution
from nodes.core.funding.batches import limit, shorten
from nodes.gateway.batch import ReadState
from nodes.gateway.services.payout_evidence.stops import describe_entry, read_recalls
from nodes.rpc.errors import FailedPrecondition

_VIOLATIONS_MAX = 20
"""The details of an error must fit into the metadata of a response."""


class _Debits:
    """A bank's debits that have marked no payout as sent, indexed for checking thousands of payouts."""

    def __init__(self, debits: Iterable[BankTransfer], known_ids: Collection[str]) -> None:
        self.known_ids = known_ids
        self._by_reference = defaultdict[str, list[BankTransfer]](list)
        self._by_amount = defaultdict[int, list[BankTransfer]](list)
        self._of_lost_runs: list[BankTransfer] = []
        for debit in debits:
            if debit.payout_reference in known_ids:
                self._by_reference[debit.payout_reference].append(debit)
                continue
            self._by_amount[debit.amount_minor].append(debit)
            if rules.is_unexplained_payment(debit):
                self._of_lost_runs.append(debit)
        self._of_lost_runs.sort(key=lambda debit: -debit.amount_minor)

    @classmethod
    async def read(cls, payouts: Sequence[Payout], state: ReadState) -> _Debits:
        """Read the debits that may concern some payouts of one bank."""
        tables, bank = state.store.tables, payouts[0].bank
        named = [it for it in await tables.bank_transfers.read_payout_problems(bank) if not it.is_credit]
        unnamed = await tables.bank_transfers.read_other_debits(
            bank, min(map(rules.first_day_of_payment, payouts))
        )
        known = await tables.payouts.load_many({debit.payout_reference for debit in named})
        return cls([*named, *unnamed], {*known, *(run.id for run in await tables.payouts.runs())})

    def near(self, payout: Payout, amount_minor: int) -> list[BankTransfer]:
        """Return the debits that name a payout or its run, have an amount, or are larger and of a lost run."""
        named = self._by_reference[payout.id] + self._by_reference[payout.run_id]
        larger = takewhile(lambda debit: debit.amount_minor > amount_minor, self._of_lost_runs)
        return [*named, *self._by_amount[amount_minor], *larger]


async def check_evidence(request: ResolvePayoutsRequest, payouts: Sequence[Payout], state: ReadState) -> list[str]:
    """Raise `FailedPrecondition` if the statements speak against a resolution. Return the approver's warnings."""
    by_bank, warnings = defaultdict[str, list[Payout]](list), []
    for payout in payouts:
        if not payout.pending_resolution:  # One that has begun may have moved its money, so it must finish.
            by_bank[payout.bank].append(payout)
    for group in by_bank.values():
        debits = await _Debits.read(group, state)
        warnings += await _check_returns([it for it in group if it.return_entry_id], debits, state)
        if PayoutResolution(request.resolution) in UNPAID:
            warnings += await _check_unpaid(group, debits, {*request.unrelated_debit_ids}, state)
        elif PayoutResolution(request.resolution) is PayoutResolution.PAID_BY_HAND:
            # The answer for a payout in doubt describes the past, and pays nobody.
            await require_no_recall([payout for payout in group if not payout.is_in_doubt], state)
    return warnings


async def require_no_recall(payouts: Collection[Payout], state: ReadState) -> None:
    """Raise `FailedPrecondition` if an open reversal may have recalled a top-up of a payout's account."""
    for bank in {payout.bank for payout in payouts}:
        recalls = await read_recalls(bank, state)
        for payout in payouts:
            if payout.bank == bank and (recall := recalls.get(payout.account) or recalls.get("")):
                raise FailedPrecondition(
                    f"{describe_entry(recall)} may have recalled a top-up of {payout.account}: resolve it"
                    " under Top-ups before you pay by hand",
                    reason="PAYOUTS_STOPPED",
                )


async def _check_returns(payouts: Sequence[Payout], debits: _Debits, state: ReadState) -> list[str]:
    found = await state.store.tables.bank_transfers.load_many({payout.return_entry_id for payout in payouts})
    returns = {entry.id: entry for entry in found}
    fees, unmarked, contested = [], [], []
    for payout in payouts:
        credit = returns.get(payout.return_entry_id)  # A recovery may have lost it.
        returned_minor = credit.amount_minor if credit else payout.amount_minor
        near = debits.near(payout, returned_minor)
        recalls = [debit for debit in near if rules.may_have_recalled_return(debit, payout, returned_minor)]
        if recall := next((debit for debit in recalls if debit.is_open), None):
            raise FailedPrecondition(
                f"{describe_entry(recall)} may have recalled the returned payout of {payout.account}",
                advice="ask the bank, and dismiss that reversal under Top-ups if it concerns something else",
                reason="PAYOUTS_STOPPED",
            )
        if recalls:
            contested.append(payout.account)
        if not (credit and credit.is_reversal):
            unmarked.append(payout.account)
        if credit and credit.amount_minor < payout.amount_minor:
            back, whole = (format_money(it.amount_minor, credit.currency) for it in (credit, payout))
            fees.append(f"Only {back} of the {whole} for {payout.account} has come back. You bear the difference.")
    warnings = limit(fees)
    if unmarked:
        warnings.append(
            f"No statement marks the credit for {shorten(unmarked)} as a return. It may be an ordinary transfer,"
            " which its sender can still recall."
        )
    if contested:
        warnings.append(
            f"A dismissed reversal may have recalled the return of {shorten(contested)}. Ask the bank."
        )
    return warnings


async def _check_unpaid(
    payouts: Sequence[Payout], debits: _Debits, unrelated_ids: Collection[str], state: ReadState
) -> list[str]:
    truncations = await state.store.tables.truncations()
    recovered_at_us = truncations[-1].recovered_at_us if truncations else 0
    suspects: dict[BankTransfer, Payout] = {}
    for payout in payouts:
        for debit in debits.near(payout, payout.amount_minor):
            if rules.may_have_paid(debit, payout, debits.known_ids, recovered_at_us):
                suspects.setdefault(debit, payout)
    if unchecked := {debit: payout for debit, payout in suspects.items() if debit.id not in unrelated_ids}:
        raise _explain_suspects(unchecked)
    return limit(
        [
            f"The proposer says that {describe_entry(debit)} has not paid {payout.account}. If it has, she is PAID"
            " TWICE. Look it up at the real bank."
            for debit, payout in suspects.items()
        ]
    )


def _explain_suspects(suspects: Mapping[BankTransfer, Payout]) -> FailedPrecondition:
    texts = [f"{describe_entry(debit)} ({debit.id}) may have paid {it.account}" for debit, it in suspects.items()]
    return FailedPrecondition(
        shorten(texts),
        [("unrelated_debit_ids", debit.id) for debit in [*suspects][:_VIOLATIONS_MAX]],
        advice="look it up at the real bank, and then either record the payout as paid by hand, or state that the"
        " debit is unrelated",
        reason="MAYBE_PAID",
    )
