"""Payments in doubt: what each bank holds, what the gateway says about it, and how an operator settles it."""

from collections.abc import Sequence

from interbank import NotFound, OutcomeUnknown, Unavailable
from interbank.v1 import bank_pb2, operator_pb2
from nodes.core.validation import parse_payment_id
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.ops.admin_client import connect_bank, connect_gateway, query_banks
from orchestrator.output.errors import CommandError

Held = tuple[str, bank_pb2.HoldRecord, str]
"""(bank, held transaction, the gateway's answer about it)."""


def list_in_doubt(config: ClusterConfig) -> tuple[list[Held], dict[str, str]]:
    """Return everything that banks hold in doubt, and the banks that cannot be asked, with the reason."""
    found, silent = query_banks(config, lambda bank: bank.list_in_doubt())
    held = [(name, hold) for name, holds in found.items() for hold in holds]
    return [(bank, hold, said) for (bank, hold), said in zip(held, _judge(config, held), strict=True)], silent


def _judge(config: ClusterConfig, held: Sequence[tuple[str, bank_pb2.HoldRecord]]) -> list[str]:
    if not held:
        return []
    try:
        with connect_gateway(config) as gateway:
            return gateway.describe_in_doubt([hold.key for _, hold in held])
    except (Unavailable, OutcomeUnknown) as error:
        return [f"cannot be asked: {error}"] * len(held)


def ask_gateway(config: ClusterConfig, banks: Sequence[str]) -> tuple[dict[str, tuple[int, int]], dict[str, str]]:
    """Make banks ask the gateway now, all if none is named.

    Return how many transactions each asked about and got answered, and why other banks could not be reached.
    """
    for name in banks:
        _require_bank(config, name)
    return query_banks(config, lambda bank: bank.retry_in_doubt(), banks)


def resolve_in_doubt(
    config: ClusterConfig, bank: str, payment_id: str, *, is_commit: bool, who: str, why: str
) -> list[str]:
    """Settle what ``bank`` holds under a payment id; return the payers.

    Raises `interbank.ClientError` with the reason if that is not allowed.
    """
    _require_bank(config, bank)
    wanted = parse_payment_id(payment_id)
    with connect_bank(config, bank) as holder, connect_gateway(config) as gateway:
        keys = [hold.key for hold in holder.list_in_doubt() if hold.key.payment_id == wanted]
        if not keys:
            raise NotFound(f"{bank} holds no payment {payment_id} in doubt")
        for key in keys:
            gateway.resolve_in_doubt(
                operator_pb2.ResolveInDoubtRequest(
                    bank=bank, transaction=key, commit=is_commit, actor=who, reason=why
                )
            )
        holder.retry_in_doubt()
    return [key.payer for key in keys]


def _require_bank(config: ClusterConfig, name: str) -> None:
    if name not in config.banks:
        raise CommandError(f"there is no bank {name}; known banks: {', '.join(config.banks)}")
