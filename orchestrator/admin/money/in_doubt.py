"""Lists in-doubt transactions, retries their inquiries, and records heuristic decisions."""

from collections.abc import Sequence
from itertools import batched
from typing import NamedTuple

from interbank import InvalidArgument, NotFound, OutcomeUnknown, Unavailable
from interbank.deadlines import deadlines
from interbank.names import format_transaction_id
from interbank.v1 import bank_pb2, operator_pb2
from nodes.core.models import IdempotencyKey, Kind
from nodes.core.validation import INQUIRY_MAX, format_payment_id
from orchestrator.admin.client import AdminClient, connect_bank, connect_gateway, query_banks
from orchestrator.admin.money.audit import require_known_banks
from orchestrator.config.topology import ClusterConfig


class InDoubtTransaction(NamedTuple):
    """A transaction that a bank has prepared without knowing the decision."""

    bank: str
    transaction_id: str
    payment_id: str
    payer: str
    """The initiator of the transaction: the payer, the payee, ``@operator`` or ``@gateway``."""
    kind: str
    epoch: int
    at_us: int
    amount_minor: int
    currency: str
    debit_account: str
    credit_account: str
    gateway: str
    """The status that the gateway reports for the transaction, or the reason why it could not be queried."""


def list_in_doubt(config: ClusterConfig) -> tuple[list[InDoubtTransaction], dict[str, str]]:
    """Return the in-doubt transactions of all banks, and the error of each bank that could not be queried."""
    results, errors = query_banks(config, lambda bank: bank.call(bank_pb2.ListInDoubtRequest()).holds)
    holds = [(bank, hold) for bank, of_bank in results.items() for hold in of_bank]
    statuses = _query_gateway(config, [hold.key for _, hold in holds])
    transactions = [
        InDoubtTransaction(
            bank=bank,
            transaction_id=format_transaction_id(hold.key.payment_id, hold.key.payer),
            payment_id=format_payment_id(hold.key.payment_id),
            payer=hold.key.payer,
            kind=Kind(hold.kind).name.lower(),
            epoch=hold.key.epoch,
            at_us=hold.at_us,
            amount_minor=hold.amount_minor,
            currency=hold.currency,
            debit_account=hold.debit_account,
            credit_account=hold.credit_account,
            gateway=status,
        )
        for (bank, hold), status in zip(holds, statuses, strict=True)
    ]
    return transactions, errors


def describe_in_doubt(gateway: AdminClient, keys: Sequence[bank_pb2.TransactionKey]) -> list[str]:
    """Return the gateway's status of each in-doubt transaction, as one line of text."""
    statuses: list[str] = []
    for page in batched(keys, INQUIRY_MAX):
        request = operator_pb2.GetInDoubtStatusRequest(transactions=page)
        statuses += gateway.call(request).statuses
    return statuses


def _query_gateway(config: ClusterConfig, keys: Sequence[bank_pb2.TransactionKey]) -> list[str]:
    try:
        with connect_gateway(config) as gateway:
            return describe_in_doubt(gateway, keys)
    except (Unavailable, OutcomeUnknown) as error:
        return [f"cannot be queried: {error}"] * len(keys)


def retry_in_doubt(
    config: ClusterConfig, banks: Sequence[str]
) -> tuple[dict[str, tuple[int, int]], dict[str, str]]:
    """Make ``banks`` ask the gateway about their in-doubt transactions now. If it is empty, all banks ask.

    Returns two dictionaries, keyed by bank. The first contains how many transactions each bank asked about, and
    how many decisions it received. The second contains the error for each bank that could not be queried.
    """
    require_known_banks(config, banks)
    responses, errors = query_banks(config, lambda bank: bank.call(bank_pb2.SendInquiryRequest()), banks)
    return {bank: (response.requested, response.decided) for bank, response in responses.items()}, errors


def resolve_in_doubt(
    config: ClusterConfig, bank: str, payment_id: str, *, commit: bool, actor: str, reason: str
) -> IdempotencyKey:
    """Record a heuristic decision for a transaction that is in doubt at ``bank``, and return its key.

    ``payment_id`` may be a payment ID or a transaction ID. Raises `interbank.ClientError` if the ID does not match
    exactly one in-doubt transaction, or if the gateway rejects the decision.
    """
    require_known_banks(config, [bank])
    with connect_bank(config, bank) as participant, connect_gateway(config) as gateway:
        held = {
            format_transaction_id(hold.key.payment_id, hold.key.payer): hold.key
            for hold in participant.call(bank_pb2.ListInDoubtRequest()).holds
        }
        found = [name for name, key in held.items() if payment_id in (name, format_payment_id(key.payment_id))]
        if not found:
            raise NotFound(f"payment {payment_id} is not in doubt at {bank}")
        if len(found) > 1:
            candidates = ", ".join(f"{name} of {held[name].payer}" for name in found)
            raise InvalidArgument(
                f"several payments with this ID are in doubt at {bank}; specify one of these transaction IDs:"
                f" {candidates}"
            )
        key = held[found[0]]
        request = operator_pb2.ResolveInDoubtRequest(
            bank=bank, transaction=key, commit=commit, actor=actor, reason=reason
        )
        gateway.call(request, deadlines.slow_call_s)
        participant.call(bank_pb2.SendInquiryRequest())
    return key.payment_id, key.payer
