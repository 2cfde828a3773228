"""Finds out whether the wallets can cover the withdrawals that a resolution must make again.

What a wallet lacks is a loss only if nothing can still make it up: no bank transfer that waits for staff, no
statement that is missing since the recovery, and no other payout that may be put back.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from interbank.money import format_money
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED, Balance
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payouts import Payout, PayoutResolution
from nodes.core.models import BY_OPERATOR
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bank_statements.outcomes import Item, page_open_items
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payout_evidence.coverage import find_missing_since_recovery
from nodes.gateway.services.payouts.freezes import find_frozen_out
from nodes.gateway.services.payouts.selection import Selection
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, Unavailable
from nodes.storage.copy import pages

PAGE = 100
_WAITING_STATES = State.MATCHED, State.DECLINED, State.LISTED


class Shortfalls(NamedTuple):
    """The payouts that their wallets cannot cover."""

    losses: dict[Payout, int]
    """What is lacking for good, in minor units."""
    refused: dict[Payout, str]
    """Why the payout must stay in doubt, although it is no loss yet."""
    deferred: list[Payout]
    """The payouts that wait for the resolution of another payout of their account."""

    @property
    def loss_minor(self) -> int:
        """The sum of the losses."""
        return sum(self.losses.values())


class Forecast(NamedTuple):
    """What a resolution would do to the wallets of its payouts in doubt."""

    credits: list[BankTransfer]
    """The transfers that it credits, because the freeze of a doubt has declined them."""
    shortfalls: Shortfalls
    balances: dict[str, Balance]

    def require_loss(self, loss_minor: int, currency: str) -> None:
        """Raise `FailedPrecondition` if a request states a loss, and the wallets lack another amount."""
        if loss_minor and loss_minor != self.shortfalls.loss_minor:
            found, stated = (format_money(it, currency) for it in (self.shortfalls.loss_minor, loss_minor))
            remedy = next(iter(self.shortfalls.refused.values()), "state that amount")
            raise FailedPrecondition(f"the loss is {found}, and not {stated}: {remedy}")


async def forecast(engine: PaymentEngine, selection: Selection, currency: str) -> Forecast:
    """Return what resolving the payouts that are left would do now. Raises `Unavailable`."""
    left, resolution = selection.left, selection.resolution
    doubts = [payout for payout in left if payout.is_in_doubt]
    balances = await read_balances(engine, doubts)
    transfers = await find_frozen_out(engine, await read_open_transfers(engine, doubts))
    funds = Counter({account: balance.available_minor for account, balance in balances.items()})
    for transfer in transfers:
        funds[transfer.account] += transfer.amount_minor
    ordered = set[str]()
    for page in pages([payout for payout in doubts if payout.pending_resolution], PAGE):
        ordered |= await engine.query(partial(find_ordered, page))
    lacking = rules.find_lacking([payout for payout in doubts if payout.id not in ordered], resolution, funds)
    settled = {transfer.id for transfer in transfers}
    settled |= {payout.id for payout in left if not rules.stays_returned(payout, resolution)}
    return Forecast(transfers, await judge_shortfalls(engine, lacking, currency, settled), balances)


async def judge_shortfalls(
    engine: PaymentEngine, lacking: Mapping[Payout, int], currency: str, settled: Collection[str] = ()
) -> Shortfalls:
    """Sort the payouts whose wallets lack some minor units.

    ``settled`` has the IDs of the transfers and the payouts that will have been dealt with by then.
    """
    others = await read_other_payouts(engine, lacking)
    may_be_refilled = {it.account for it in others if rules.may_add_money(it) and it.id not in settled}
    have_transfers = {
        item.account
        for item in await read_open_transfers(engine, lacking)
        if item.transfer and item.transfer.id not in settled and item.state in _WAITING_STATES
    }
    banks = {payout.bank for payout in lacking}
    missing = {bank: await engine.query(partial(find_missing_since_recovery, bank)) for bank in banks}
    found = Shortfalls({}, {}, [])
    for payout, lack_minor in lacking.items():
        problem = f"its wallet lacks {format_money(lack_minor, currency)}"
        if payout.account in may_be_refilled:
            found.deferred.append(payout)
        elif payout.account in have_transfers:
            found.refused[payout] = f"{problem}: credit or dismiss its waiting bank transfer first"
        elif missing[payout.bank]:
            found.refused[payout] = (
                f"{problem}: once {missing[payout.bank]} has ended, first upload the statements through that day,"
                " or confirm the account under Payouts"
            )
        else:
            found.losses[payout] = lack_minor
    return found


def explain_losses(losses: Mapping[Payout, int], total_minor: int, currency: str) -> dict[Payout, str]:
    """Return why payouts stay in doubt, if their losses have not been accepted."""
    remedy = f"deposit what is missing, or accept a loss of {format_money(total_minor, currency)} in total"
    return {
        payout: f"its wallet lacks {format_money(minor, currency)}: {remedy}" for payout, minor in losses.items()
    }


async def read_balances(engine: PaymentEngine, payouts: Iterable[Payout]) -> dict[str, Balance]:
    """Return the balance of each of the payouts' accounts that is not closed or missing. Raises `Unavailable`."""
    found = {}
    for page in pages({payout.account: payout for payout in payouts}.values(), PAGE):
        try:
            connections = [engine.banks.connections[payout.bank] for payout in page]
            responses = await asyncio.gather(
                *(bank.get_balances(payout.user) for bank, payout in zip(connections, page, strict=True))
            )
        except KeyError, ConnectionError:  # A bank has no connection until it has registered.
            raise Unavailable("a payout's bank is unavailable", retry_after_s=RETRY_AFTER_S) from None
        for payout, response in zip(page, responses, strict=True):
            if response.balances and response.balances[0].status != ACCOUNT_STATUS_CLOSED:
                found[payout.account] = response.balances[0]
    return found


async def read_open_transfers(engine: PaymentEngine, payouts: Iterable[Payout]) -> list[Item]:
    """Return the open bank transfers of the accounts whose payouts have been in doubt. Some may be credited."""
    if not (accounts := {payout.account for payout in payouts if payout.is_in_doubt}):
        return []
    return [item async for page in page_open_items(engine) for item in page if item.account in accounts]


async def read_other_payouts(engine: PaymentEngine, payouts: Collection[Payout]) -> list[Payout]:
    """Return the other payouts of the same accounts."""

    async def read(users: list[str], state: ReadState) -> list[Payout]:
        return await state.store.tables.payouts.of_users(users)

    accounts, ids, found = {it.account for it in payouts}, {it.id for it in payouts}, []
    for page in pages(sorted({payout.user for payout in payouts}), PAGE):
        found += await engine.read(partial(read, page))
    return [payout for payout in found if payout.account in accounts and payout.id not in ids]


async def read_deferred(engine: PaymentEngine, selection: Selection) -> list[Payout]:
    """Return the payouts whose answers have waited for the resolution of the selected ones."""
    may_have_waited = [it for it in selection.payouts if it.withdrawal_id]
    selected = {payout.id for payout in selection.payouts}
    others = await read_other_payouts(engine, may_have_waited)
    paid = PayoutResolution.BANK_PAID, PayoutResolution.PAID_BY_HAND
    return [
        it for it in others if not it.withdrawal_id and it.pending_resolution in paid and it.id not in selected
    ]


async def find_ordered(payouts: Sequence[Payout], state: GatewayState) -> set[str]:
    """Return the payouts whose pending resolutions have a transaction that has committed, or still may."""
    undecided, found = [*state.coordinator.in_flight, *state.coordinator.contradicted], set()
    for payout in payouts:
        if payout.pending_resolution and (kind := rules.transaction_for(payout, payout.pending_resolution)):
            series = Series.of_payout(payout.id, kind)
            await load_series(state.store, [series])
            is_undecided = any(by == BY_OPERATOR and key.startswith(series.prefix) for key, by in undecided)
            if is_undecided or any(decision.is_committed for decision in series.attempts()):
                found.add(payout.id)
    return found
