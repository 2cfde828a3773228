"""What the parts of `cluster demo` share: they pause nodes, wait for each step, and report it."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from interbank.money import format_money
from interbank.v1 import bank_pb2
from nodes.common.errors import CommandError
from nodes.common.waiting import TIMEOUT_S
from nodes.control.client import describe_unready, stream_command
from nodes.core.validation import parse_payment_id
from orchestrator.admin.client import AdminClient
from orchestrator.lab.harness.cluster import ClusterHandle


class DemoSteps:
    """A part of the demo on a running cluster. ``log`` is called with a line for each step as it happens."""

    def __init__(self, cluster: ClusterHandle, log: Callable[[str], None], started_s: float) -> None:
        self._cluster = cluster
        self._log = log
        self._currency = cluster.config.currency
        self._started_s = started_s

    @contextmanager
    def _paused(self, process: str) -> Iterator[None]:
        """Pause a process. It resumes when the connection closes, even if this process is killed."""
        pause = {"do": "pause", "node": process, "for_s": TIMEOUT_S}
        with closing(stream_command(self._cluster.folder.control_socket, pause)) as paused:
            next(paused, None)
            yield

    def _await(self, condition: Callable[[], bool], description: str) -> None:
        if not self._cluster.poll(condition):
            unready = describe_unready(list(self._cluster.nodes().values()))
            hint = f"these nodes are not serving: {unready}" if unready else "see `cluster logs`"
            raise CommandError(f'the cluster makes no progress towards the step "{description}"; {hint}')
        self._step(description)

    def _step(self, description: str) -> None:
        self._log(f"{time.monotonic() - self._started_s:6.2f} s  {description}")

    def _format(self, amount_minor: int) -> str:
        return format_money(amount_minor, self._currency)


def is_prepared(bank: AdminClient, payment_id: str) -> bool:
    """Return whether a bank has voted yes on a payment and has not received the decision."""
    found = bank.call(bank_pb2.GetTransactionsRequest(payment_id=parse_payment_id(payment_id)))
    return any(transaction.state == bank_pb2.TRANSACTION_STATE_PREPARED for transaction in found.transactions)
