"""Stages, audits and installs the ledger of one bank."""

import time
from collections.abc import Mapping

from msgspec import Struct

from nodes.audit.checks import audit
from nodes.audit.reconcile import summarize_findings
from nodes.core.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.records import (
    GATEWAY,
    GatewayRecords,
    Recovery,
    encode_checkpoints,
    last_gateway_recovery,
)
from nodes.storage.copy import copy_bank
from nodes.storage.errors import DatabaseError, SchemaVersionError
from nodes.storage.interface import Database, GatewayStore
from orchestrator.recovery.bank import RolledLedger, explain_staleness, roll_forward
from orchestrator.recovery.bank_history import BankHistory
from orchestrator.recovery.gateway import record_recovery
from orchestrator.recovery.rules import RecoveryError

_DISCARD_OLD_COPY = (
    "move the bank's database away and retry, which rebuilds its ledger from the gateway's decisions alone"
)


class LostBank(Struct):
    """The bank to recover. Its ``database`` is either missing or an old copy."""

    name: str
    database: Database
    has_own_ledger: bool | None = None
    """Whether the bank has its own ledger.

    If this is None, the answer is inferred from the old copy or, failing that, from the bank's past votes.
    """


async def recover_bank(
    bank: LostBank,
    gateway: Database,
    others: Mapping[str, Database],
    actor: str,
    reason: str,
    *,
    dry_run: bool = False,
) -> RolledLedger:
    """Replace the bank's database with a database rebuilt from the decisions in ``gateway``.

    ``others`` contains the databases of the other banks, which need not exist. They are used only to detect that
    the gateway's database is itself an old copy. Raises `RecoveryError` if the ledger cannot be rebuilt, and
    `DatabaseError` if a database cannot be used.
    """
    if not gateway.exists():
        raise RecoveryError(
            f"there is no database {gateway}: a bank's ledger is rebuilt from the gateway's decisions, so it"
            " cannot be recovered while the gateway's database is also missing"
        )
    async with await gateway.open_gateway() as decisions:
        await _require_current_gateway(decisions, {**others, bank.name: bank.database})
        checkpoint = await decisions.newest_checkpoint(bank.name)
    with bank.database.staging() as staged:
        async with await gateway.open_gateway() as decisions, await staged.open_bank(bank.name) as store:
            history = BankHistory(decisions, bank.name)
            if bank.database.exists():
                with bank.database.read_bank(bank.name) as old:
                    await copy_bank(old, store)
            if not await explain_staleness(store, history):
                raise RecoveryError(
                    f"{bank.name}'s database is up to date with the gateway: there is nothing to recover"
                )
            result = await roll_forward(store, history, bank.has_own_ledger)
        with gateway.read_gateway() as records:
            _audit_result(bank.name, staged, records)
        if dry_run:
            return result
        bank.database.replace_with(staged)
    async with await gateway.open_gateway() as decisions:
        follows, superseded = (await decisions.chain_head()).number, encode_checkpoints(filter(None, [checkpoint]))
        recovery = Recovery(follows + 1, follows, actor, reason, time.time_ns() // 1000, superseded, bank.name)
        await record_recovery(decisions, recovery, {bank.name: result.head})
    return result


async def _require_current_gateway(gateway: GatewayStore, banks: Mapping[str, Database]) -> None:
    """Reject a gateway database that is older than any bank's checkpoint of it, because it lacks decisions."""
    recovery = last_gateway_recovery(await gateway.recoveries())
    superseded = recovery.superseded() if recovery else {}
    for bank, database in banks.items():
        checkpoint = await _last_checkpoint(bank, database)
        if checkpoint is None or (bank in superseded and checkpoint.number <= superseded[bank].number):
            continue
        if error := check_checkpoint(checkpoint, await gateway.chain_entry(checkpoint.number), bank):
            raise RecoveryError(
                f"the gateway's database is an old copy, or the wrong database: {error}; replace it with the"
                " newest copy, or run `cluster recover gateway --reason WHY` first"
            )


async def _last_checkpoint(bank: str, database: Database) -> PeerCheckpoint | None:
    """Return a bank's last checkpoint of the gateway's chain, or None if its database is unreadable."""
    if database.exists():
        try:
            async with await database.open_bank(bank) as store:
                return await store.newest_checkpoint(GATEWAY)
        except SchemaVersionError:
            raise  # The database is intact, and may contradict the gateway.
        except DatabaseError:
            pass
    return None


def _audit_result(bank: str, staged: Database, gateway: GatewayRecords) -> None:
    """Audit the new ledger. Money cannot add up at one bank alone, and its new chain has no checkpoint yet."""
    with staged.read_bank(bank) as ledger:
        findings = [
            finding
            for finding in audit(gateway, [ledger]).findings
            if finding.check != "money" and (finding.check, finding.node) != ("checkpoint", bank)
        ]
    if findings:
        raise RecoveryError(
            f"{bank}'s database contradicts the gateway's decisions: {summarize_findings(findings)}; if you are"
            f" sure that the gateway's database is the newest copy, {_DISCARD_OLD_COPY}"
        )
