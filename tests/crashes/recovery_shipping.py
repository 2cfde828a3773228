"""The rounds of ``make torture-recovery`` in which only a shipped copy of the commit log survives.

`Shipment.record_truth` reads the databases before the disaster. The client's receipts can then be divided exactly
into those that must survive and those that must be lost, once the recovery has said when its history ends.
"""

import csv
import shutil
import time
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path

from interbank.names import format_transaction_id, transaction_id_from_key
from interbank.v1.bank_pb2 import ListInDoubtRequest
from nodes.core.groups import group_of
from nodes.core.models import IdempotencyKey, Outcome
from nodes.core.process_names import GATEWAY
from nodes.core.validation import format_payment_id
from nodes.storage import database_at
from orchestrator.admin.client import connect_bank
from orchestrator.admin.money.in_doubt import resolve_in_doubt
from orchestrator.config.paths import COMMIT_LOG
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.supervisor.lifecycle import postgres
from tests.crashes.recovery_load import Receipt


class Shipment:
    """A copy of the running cluster's commit logs. ``survivors`` are the banks that will keep their ledgers."""

    def __init__(self, cluster: ClusterHandle, survivors: Sequence[str]) -> None:
        self.survivors, self.started_at_us = survivors, time.time_ns() // 1000
        self._cluster, self._copy = cluster, cluster.folder.root / "shipped"
        self._decided_at_us: dict[str, int] = {}
        self._recorded: set[str] = set()
        self._posted: set[tuple[str, str]] = set()
        shutil.copytree(cluster.folder.root / COMMIT_LOG, self._copy, ignore=shutil.ignore_patterns(".*.part"))

    def record_truth(self) -> None:
        """Note when the stopped gateway decided each transaction, and what the surviving ledgers contain."""
        config = self._cluster.config
        with postgres.running(config):
            with database_at(config.database(GATEWAY)).read_gateway() as records:
                for decision in chain.from_iterable(records.decisions()):
                    self._decided_at_us[format_transaction_id(*decision.transaction.key)] = decision.decided_at_us
            for bank in self.survivors:
                with database_at(config.database(bank)).read_bank(bank) as ledger:
                    for entry in (entry for page in ledger.entries() for entry in page if entry.payment_id):
                        self._recorded.add(name := format_transaction_id(*entry.key))
                        if entry.outcome is Outcome.COMMITTED:
                            self._posted.add((bank, name))

    def replace_original(self) -> None:
        """Put the copy in place of the commit logs, and lose the second head files, which are never shipped."""
        root = self._cluster.folder.root
        shutil.rmtree(lost := root / "lost", ignore_errors=True)
        lost.mkdir()
        for folder in (root / COMMIT_LOG, self._cluster.folder.logs):
            folder.rename(lost / folder.name)
        self._copy.rename(root / COMMIT_LOG)

    def abort(self, unknown: Sequence[str]) -> None:
        """Resolve the holds that the recovery has listed as ``unknown``, as an operator would."""
        config, aborted = self._cluster.config, set[IdempotencyKey]()
        for bank in self.survivors:
            with connect_bank(config, bank) as client:
                keys = [(hold.key.payment_id, hold.key.payer) for hold in client.call(ListInDoubtRequest()).holds]
            for payment_id, initiator in keys:
                name, group = format_transaction_id(payment_id, initiator), group_of((payment_id, initiator))
                line = f"payment {format_payment_id(payment_id)} of {initiator}:"
                if group not in aborted and any(listed.startswith(line) for listed in unknown):
                    resolve_in_doubt(
                        config, bank, name, commit=False, actor="torture", reason="its decision was lost"
                    )
                    aborted.add(group)

    def is_after(self, receipt: Receipt, ends_at_us: int) -> bool:
        """Return whether the receipt's transaction was decided after the end of the recovered history."""
        return self._decided_at_us[receipt.transaction_id] > ends_at_us

    def check_end(self, receipts: Sequence[Receipt], lost: Collection[str], ends_at_us: int) -> Iterator[str]:
        """Yield a finding unless the ``lost`` receipts are those after the end that no ledger could rescue."""
        for receipt in receipts:
            name, is_later = receipt.transaction_id, self.is_after(receipt, ends_at_us)
            # Only the payee's bank records both accounts of a payment.
            orders = receipt.group.legs if receipt.group else [receipt.order] if receipt.order else []
            banks = {
                transaction_id_from_key(it.payment_id, receipt.user): it.payee_account.partition("@")[2]
                for it in orders
            }
            is_proven = {*banks.values()} <= {*self.survivors} and any(
                (bank, leg) in self._posted for leg, bank in banks.items()
            )
            if is_later and receipt.answered_at_us < self.started_at_us:
                yield f"{name} ({receipt.kind}) was answered before the log was shipped, but is after the end"
            elif name not in lost:
                if is_later and self._recorded.isdisjoint({name, *banks}):
                    yield f"{name} ({receipt.kind}) is after the end and in no ledger, but has survived"
            elif not is_later:
                yield f"{name} ({receipt.kind}) is before the end, but was lost"
            elif is_proven:
                yield f"{name} ({receipt.kind}) was posted by a payee's bank, but was not rescued"

    def check_list(self, receipts: Sequence[Receipt], lost: Collection[str], file: str | None) -> Iterator[str]:
        """Yield a finding unless ``file`` lists just what the survivors had posted of the ``lost`` receipts."""
        rows = csv.DictReader(Path(file).read_text(encoding="utf-8").splitlines() if file else [])
        known = {receipt.transaction_id for receipt in receipts}
        listed = {(row["bank"], row["transaction_id"]) for row in rows if row["transaction_id"] in known}
        dropped = {(bank, name) for bank, name in self._posted if name in lost}
        yield from (
            f"{bank}'s posting of {name} was dropped, but is not listed" for bank, name in dropped - listed
        )
        yield from (
            f"{bank}'s posting of {name} is listed, but was not dropped" for bank, name in listed - dropped
        )
