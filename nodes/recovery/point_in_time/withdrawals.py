"""Records the later transactions that withdrew access again, so that going back cannot undo them."""

import time
from collections.abc import Collection

from msgspec.structs import replace

from nodes.core.history.hash_chain import HashChain
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.history.step_back import Repair
from nodes.core.kinds import CUSTOMER_TRANSFERS, FOLLOW_ONS, GATEWAY_ONLY, MANDATE_ENDINGS, STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind, new_gateway_id
from nodes.gateway.services.payments.committed import find_status_change
from nodes.recovery.point_in_time.effects import StepBack
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore

_ENDINGS = (GATEWAY_ONLY & FOLLOW_ONS) | MANDATE_ENDINGS | {Kind.VOID}
"""The kinds that withdraw somebody's right to be paid. An authorization that has expired will expire again."""


async def repeat_withdrawals(store: GatewayStore, latest: GatewayStore, after: int, result: StepBack) -> set[str]:
    """Record the later endings and freezes again.

    Returns the owners of the frozen or closed accounts that did not exist yet, and so cannot be frozen.
    """
    last, statuses, opened = (await latest.chain_head()).last_sequence, dict[str, Decision](), set[str]()
    for start in range(after, last, RECORDS_PAGE):
        endings: dict[IdempotencyKey, Decision] = {}
        for decision in await latest.read_decisions(start, min(start + RECORDS_PAGE, last)):
            transaction = decision.transaction
            if not decision.is_committed:
                continue
            result.payments += transaction.kind in CUSTOMER_TRANSFERS
            if transaction.kind in STATUS_CHANGES:
                statuses[f"{transaction.payer}@{transaction.payer_bank}"] = decision
            elif transaction.kind is Kind.OPEN:
                opened.add(f"{transaction.payee}@{transaction.payee_bank}")
            elif transaction.kind in _ENDINGS and transaction.reference:
                endings.setdefault(transaction.reference, decision)
        subjects = {key: ending.transaction.mandate or key for key, ending in endings.items()}
        known, ended = await store.load_decisions(set(subjects.values())), await store.load_follow_ons(endings)
        await record_again(
            store, [endings[key] for key in endings if subjects[key] in known and key not in ended], result
        )
    blocked = {
        account: found for account, found in statuses.items() if found.transaction.kind is not Kind.UNFREEZE
    }
    for account in statuses.keys() - opened:
        if account in blocked or await _is_frozen(store, *account.split("@")):
            is_closed = statuses[account].transaction.kind is Kind.CLOSE
            result.note(Repair.ACCOUNT_CLOSED if is_closed else Repair.ACCOUNT_FROZEN, account)
    await record_again(store, [found for account, found in blocked.items() if account not in opened], result)
    return {blocked[account].transaction.payer for account in blocked.keys() & opened}


async def _is_frozen(store: GatewayStore, user: str, bank: str) -> bool:
    last = await find_status_change(store, user, bank, (await store.chain_head()).last_sequence + 1)
    return bool(last and last.kind is Kind.FREEZE)


async def record_again(store: GatewayStore, withdrawals: Collection[Decision], result: StepBack) -> None:
    """Record decisions again, in a new epoch. The banks learn of them when their ledgers are rebuilt."""
    if not withdrawals:
        return
    hash_chain, epoch, decisions = HashChain(await store.chain_head()), await store.begin_epoch(), []
    in_order = sorted(withdrawals, key=lambda withdrawal: withdrawal.sequence)
    for sequence, withdrawal in enumerate(in_order, hash_chain.head.last_sequence + 1):
        transaction = withdrawal.transaction
        if transaction.kind is Kind.TERMINATION:  # A recovery has lost its revocation.
            transaction = replace(transaction, kind=Kind.REVOCATION, other_initiator=BY_OPERATOR, memo="")
        elif transaction.kind is Kind.CLOSE:  # Only an empty account can be closed, and its money may be back.
            payment_id = new_gateway_id(transaction.key, withdrawal.decided_at_us)
            transaction = replace(transaction, kind=Kind.FREEZE, payment_id=payment_id)
        if transaction.kind is Kind.REVOCATION:
            result.note(Repair.MANDATE, f"{transaction.payer} to {transaction.payee}")
        decisions.append(replace(withdrawal, sequence=sequence, epoch=epoch, transaction=transaction))
    hash_chain.append(decisions, time.time_ns() // 1000)
    await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
    result.endings += len(decisions)
