"""A leaver's claim, which is the payout that her departure withdraws, and that a later run replaces with its own.

A claim is stored before its withdrawal is ordered, and updated afterwards. `load_payouts` completes the stored
records from the decisions, so it also finds a withdrawal that a crash has separated from its record, and one that
release 3.1 has made without a record.
"""

from collections.abc import Collection, Iterable
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.closed_loop.payouts import LeftOut, Payout, PayoutState, state_of
from nodes.core.funding.payout_ids import new_payout_id
from nodes.core.models import Decision
from nodes.core.users.registry import Fingerprint, Task, User
from nodes.core.validation import format_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.payments.attempts import Series, load_outcomes, load_series
from nodes.storage.gateway_tables import save_payouts
from nodes.storage.interface import GatewayStore


def withdrawal_row_id(fingerprint: Fingerprint, account: str) -> str:
    """Return the row ID that identifies one request's withdrawal of the last balance of an account."""
    return f"offboard {fingerprint.key} {account}"


def claim_id(row_id: str) -> str:
    """Return the ID of the claim to a departure's withdrawal. The derivation must never change."""
    return new_payout_id(sha256(row_id.encode()).digest())


def is_cashier(user: User) -> bool:
    """Return whether a user's balance is a float, to which she has no claim."""
    return bool(user.merchant and user.merchant.is_cashier)


async def load_withdrawals(store: GatewayStore, row_ids: Collection[str]) -> dict[str, Decision]:
    """Like `load_outcomes`, for departures. Floats, and release 3.1's withdrawals, use the row ID's own series."""
    outcomes = await load_outcomes(store, row_ids)
    series = {row_id: Series.of_payout(claim_id(row_id)) for row_id in row_ids}
    await load_series(store, series.values())
    for row_id, one in series.items():
        if (outcome := one.outcome()) and not (row_id in outcomes and outcomes[row_id].is_committed):
            outcomes[row_id] = outcome
    return outcomes


def list_unrecorded(user: User) -> set[str]:
    """Return the row IDs of the withdrawals that the user may be owed, although no claim has been stored."""
    row_ids = {*user.unpaid_withdrawals}
    begun = user.fingerprint
    if begun and begun.task is Task.OFFBOARD and begun.is_partial and not is_cashier(user):
        row_ids |= {withdrawal_row_id(begun, f"{user.name}@{account.bank}") for account in user.accounts}
    return row_ids


def _with_outcome(claim: Payout, outcome: Decision) -> Payout:
    if not outcome.is_committed:
        return replace(claim, left_out=LeftOut.DECLINED)
    return replace(
        claim,
        amount_minor=outcome.transaction.amount_minor,
        left_out=LeftOut.NONE,
        withdrawal_id=format_payment_id(outcome.transaction.payment_id),
        withdrawn_sequence=outcome.sequence,
        withdrawn_at_us=outcome.decided_at_us,
    )


async def _complete(store: GatewayStore, users: Collection[User]) -> tuple[list[Payout], list[Payout]]:
    """Return the stored payouts of some users, and the claims that are missing from them or out of date."""
    stored = await store.tables.payouts.of_users([user.name for user in users])
    waiting = {
        it: Series.of_payout(it.id) for it in stored if not (it.run_id or it.withdrawal_id or it.is_in_doubt)
    }
    await load_series(store, waiting.values())
    claims = [_with_outcome(claim, outcome) for claim, one in waiting.items() if (outcome := one.outcome())]
    ids, withdrawals = {payout.id for payout in stored}, {payout.withdrawal_id for payout in stored}
    rows = {row: user.name for user in users for row in list_unrecorded(user) if claim_id(row) not in ids}
    for row_id, outcome in (await load_withdrawals(store, rows)).items():
        made = outcome.transaction
        claim = Payout(
            claim_id(row_id), "", rows[row_id], made.payer_bank, made.amount_minor, outcome.decided_at_us
        )
        # A step back can keep the payout that has replaced a claim, although it loses the claim.
        if outcome.is_committed and format_payment_id(made.payment_id) not in withdrawals:
            claims.append(_with_outcome(claim, outcome))
    return stored, [claim for claim in claims if claim not in waiting]


def _by_user(users: Iterable[User], stored: list[Payout], claims: list[Payout]) -> dict[str, list[Payout]]:
    found: dict[str, list[Payout]] = {user.name: [] for user in users}
    for payout in {payout.id: payout for payout in (*stored, *claims)}.values():
        found[payout.user].append(payout)
    return found


async def load_payouts(store: GatewayStore, users: Collection[User]) -> dict[str, list[Payout]]:
    """Return all payouts of each user, by user name, with the claims as the decisions show them."""
    return _by_user(users, *await _complete(store, users))


async def record_claims(state: GatewayState, users: Collection[User]) -> dict[str, list[Payout]]:
    """Like `load_payouts`, but also store the claims that it has completed."""
    stored, claims = await _complete(state.store, users)
    if claims:
        await state.store.commit(save_payouts(claims))
    return _by_user(users, stored, claims)


def sum_owed(payouts: Iterable[Payout]) -> int:
    """Return the money that has left a wallet, and that is in no file for the bank, in minor units."""
    return sum(payout.amount_minor for payout in payouts if state_of(payout) is PayoutState.OWED)
