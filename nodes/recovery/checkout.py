"""Repeats, from the transaction logs, the records of requests and mandates that no bank has.

A revoked mandate must not become active again, nor a cancelled request open. So both a restore and a recovery
repeat each revocation, cancellation and expiry whose mandate or request they find still in force.

A recovery also brings back the requests that were lost. The log has neither their links nor their texts, so they
cannot be paid, and those that no bank shows as paid expire at once. Their merchants learn that from an event.
"""

import time
from collections.abc import Sequence

from msgspec.structs import replace

from nodes.core.hash_chain import HashChain
from nodes.core.kinds import GATEWAY_ONLY
from nodes.core.models import Decision, Kind, Transaction
from nodes.core.payment_requests import is_approval_of
from nodes.recovery.logs import GatewayLogs
from nodes.storage.copy import pages
from nodes.storage.interface import GatewayChanges, GatewayStore


async def restore_checkout(store: GatewayStore, logs: GatewayLogs, *, with_requests: bool) -> int:
    """Append the logged decisions that ``store`` lacks and that still apply, and return their number."""
    hash_chain, epoch, count = HashChain(await store.chain_head()), 0, 0
    for page in pages(logs.decisions(gateway_only=True)):
        if missing := await _select(store, page, with_requests):
            epoch = epoch or await store.begin_epoch()
            numbered = enumerate(missing, hash_chain.head.last_sequence + 1)
            decisions = [replace(each, sequence=sequence, epoch=epoch) for sequence, each in numbered]
            hash_chain.append(decisions, time.time_ns() // 1000)
            await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
            count += len(decisions)
    return count


async def _select(store: GatewayStore, page: Sequence[Decision], with_requests: bool) -> list[Decision]:
    """Return the decisions to append. Each replica has logged them, so one may appear several times."""
    transactions = [each.transaction for each in page]
    references = {each.reference or each.key for each in transactions}
    keys = {key for each in transactions for key in (each.key, each.mandate or each.reference) if key}
    known = await store.load_decisions(keys)
    ended, missing = set(await store.load_followups(references)), []
    for decision in page:
        transaction, reference = decision.transaction, decision.transaction.reference
        if transaction.key in known or transaction.kind not in GATEWAY_ONLY or not decision.is_committed:
            continue
        if reference is None:
            # A bank may have forged the approval, and a restore may have freed the key for another request.
            approvals = await store.read_followups(transaction.key, 1) if transaction.key in ended else []
            if not with_requests or not all(is_approval_of(each.transaction, transaction) for each in approvals):
                continue
            deadline_us = 0 if transaction.key in ended else decision.created_at_us
            transaction = replace(transaction, expires_at_us=deadline_us)
        elif reference in ended or not _applies_to(transaction, known.get(transaction.mandate or reference)):
            continue
        else:
            ended.add(reference)
        known[transaction.key] = replace(decision, transaction=transaction)
        missing.append(known[transaction.key])
    return missing


def _applies_to(ending: Transaction, found: Decision | None) -> bool:
    """After a restore, the key of a request or a mandate may have been used for something else."""
    if found is None or not found.is_committed:
        return False
    original = found.transaction
    is_right_kind = original.kind is Kind.REQUEST
    if ending.kind is Kind.REVOCATION:
        is_right_kind = original.request_key is not None and original.mandate_terms is not None
    return is_right_kind and _accounts(original) == _accounts(ending)


def _accounts(transaction: Transaction) -> tuple[str, str, str, str]:
    return transaction.payer, transaction.payer_bank, transaction.payee, transaction.payee_bank
