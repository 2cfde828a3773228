"""Tells staff which new accounts a bank would refuse, or has refused (`nodes.gateway.registry.opening`)."""

from collections.abc import Iterable
from operator import itemgetter

from interbank.money import format_money
from interbank.v1.proposal_pb2 import STEP_STATE_DECLINED, ProposalStep
from nodes.core.users.registry import User, UserAccount
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.opening import find_refusal
from nodes.presentation.declines import explain_decline
from nodes.presentation.users import describe_refusal

NewAccount = tuple[str, str, int]
"""A user, a bank, and the opening balance in minor units."""


async def predict_refusals(accounts: Iterable[NewAccount], engine: PaymentEngine, currency: str) -> dict[str, str]:
    """Return a warning for each account that does not fit under its bank's ceiling, by ``user@BANK``."""
    funded = sorted(filter(itemgetter(2), accounts))  # A bank opens the accounts in the order of their names.
    banks = {bank for _, bank, _ in funded}

    async def read_room(connection: BankConnection) -> int | None:
        facts = await connection.get_balances("nobody")
        return facts.ceiling_room_minor if facts.HasField("ceiling_room_minor") else None

    asked = [connection for connection in engine.banks.sorted_connections() if connection.name in banks]
    rooms_minor, _ = await fan_out(asked, read_room)
    warnings = {}
    for name, bank, opening_minor in funded:
        if (room_minor := rooms_minor.get(bank)) is None:
            continue
        if opening_minor <= room_minor:
            rooms_minor[bank] = room_minor - opening_minor
        else:
            room = format_money(max(0, room_minor), currency)
            warnings[f"{name}@{bank}"] = f"the ceiling of {bank} leaves room for only {room}"
    return warnings


async def explain_refusal(name: str, account: UserAccount, state: GatewayState, after: int = 0) -> str:
    """Return why a bank has refused to open an account with its opening balance, or an empty string."""
    reason = await find_refusal(name, account, state, after)
    return explain_decline(reason) if reason else ""


async def load_refusals(user: User, state: GatewayState) -> dict[str, str]:
    """Return why each of a user's accounts that its bank has refused is not open, by bank."""
    pending = (await state.store.registry.load_pending([user.name])).get(user.name, ())
    return {
        account.bank: refusal
        for account in user.accounts
        if account.bank in pending and (refusal := await explain_refusal(user.name, account, state))
    }


async def list_refused_steps(
    name: str, accounts: Iterable[UserAccount], after: int, state: GatewayState
) -> list[ProposalStep]:
    """Return a declined step for each of a request's accounts that was refused after the sequence ``after``."""
    return [
        ProposalStep(
            action="Open the account",
            account=f"{name}@{account.bank}",
            amount_minor=account.opening_minor,
            note=describe_refusal(refusal),
            state=STEP_STATE_DECLINED,
        )
        for account in accounts
        if (refusal := await explain_refusal(name, account, state, after))
    ]
