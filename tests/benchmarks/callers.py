"""The callers that the load generator of `cluster bench` cannot provide: those with mixed batches, and DBOS's."""

import asyncio
import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from interbank.names import Identity, PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.errors import CommandError
from orchestrator.lab.bench.generator import GeneratorConfig, Samples
from tests.benchmarks.batches import COMMITTED, DECLINED, Batch, WrongOutcome, make_batches
from tests.benchmarks.postgres_2pc import Banks
from tests.benchmarks.slices import OVERDRAFT

_ROOT = Path(__file__).parents[2]
_DBOS_PYTHON = _ROOT / ".venv-dbos/bin/python"
_DBOS_PROCESSES = min(4, os.cpu_count() or 1)
_TIMEOUT_S = 60
_OUTCOMES = {
    (pb.OUTCOME_COMMITTED, pb.DECLINE_REASON_UNSPECIFIED): COMMITTED,
    (pb.OUTCOME_DECLINED, pb.DECLINE_REASON_INSUFFICIENT_FUNDS): DECLINED,
}


class BatchCallers:
    """Sends each payer's batches to a gRPC service, on one stream each, and checks every outcome."""

    def __init__(self, config: GeneratorConfig) -> None:
        self._config = config
        self._payees = [[f"payee-{number}@{bank}" for number in range(config.payees)] for bank in config.banks]
        self._payers: list[tuple[str, str, Iterator[Batch]]] = []

    async def connect(self) -> None:
        """Log all payers in."""
        config = self._config
        tls = load_tls(config.tls_files, kind=PeerKind.CLIENT)
        self._channel = dial(config.address, tls, Identity(tls.identity.cluster, PeerKind.GATEWAY))
        self._stub = payment_pb2_grpc.PaymentServiceStub(self._channel)
        for number, payer in enumerate(config.payers):
            login = pb.LoginRequest(user=payer, password=config.password)
            token = (await self._stub.Login(login, timeout=_TIMEOUT_S)).token
            self._payers.append((payer, token, make_batches(number, config.payees, config.batch)))

    async def close(self) -> None:
        """Close the connection."""
        await self._channel.close()

    async def pay(self, for_s: float) -> Samples:
        """Pay for this long, then wait for the batches in flight."""
        samples = Samples()
        await asyncio.gather(*(self._call(*payer, for_s, samples) for payer in self._payers))
        return samples

    async def _call(
        self, payer: str, token: str, batches: Iterator[Batch], for_s: float, samples: Samples
    ) -> None:
        accounts, currency = [f"{payer}@{bank}" for bank in self._config.banks], self._config.currency
        stream = self._stub.PayMany(metadata=[("authorization", f"Bearer {token}")], timeout=for_s + _TIMEOUT_S)
        until_s = time.monotonic() + for_s
        while time.monotonic() < until_s:
            batch, request = next(batches), pb.PayManyRequest()
            add_payment = request.payments.add
            for key, bank, payee, amount in batch.orders:
                add_payment(
                    payment_id=key,
                    payer_account=accounts[bank],
                    payee_account=self._payees[1 - bank][payee],
                    amount_minor=amount,
                    currency=currency,
                )
            sent_s, results = time.monotonic(), list[pb.PayResult]()
            await stream.write(request)
            while len(results) < len(batch.orders) and isinstance(
                reply := await stream.read(), pb.PayManyResponse
            ):
                results += reply.results
            try:
                batch.check(
                    (result.payment_id, _OUTCOMES.get((result.outcome, result.reason)) or str(result))
                    for result in results
                )
            except WrongOutcome as error:
                samples.record(f"failed: {error}", sent_s)
                break
            samples.record(COMMITTED, sent_s, batch.commits)
            samples.record(OVERDRAFT, sent_s, batch.declines)
        await stream.done_writing()


def read_dbos_version() -> str:
    """Return the version of DBOS. Raises `CommandError` if its environment is missing."""
    if not _DBOS_PYTHON.exists():
        raise CommandError("DBOS is not installed: run `make .venv-dbos/.stamp`")
    program = "from importlib.metadata import version; print(version('dbos'))"
    return subprocess.check_output([_DBOS_PYTHON, "-c", program], text=True).strip()


class DbosWorkers:
    """The processes of dbos_worker.py, which run until ``stack`` is closed. Raises `CommandError` if one fails.

    A single process would be limited by Python's global interpreter lock, so several share the callers and lanes.
    """

    def __init__(self, stack: ExitStack, banks: Banks, system_database_url: str) -> None:
        self._workers: list[subprocess.Popen[str]] = []
        command = [str(_DBOS_PYTHON), "-u", "-m", "tests.benchmarks.dbos_worker"]
        settings = {
            "banks": [server.connection_string for server in banks.servers.values()],
            "system_database": system_database_url,
        }
        for number in range(_DBOS_PROCESSES):
            worker = subprocess.Popen(command, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self._workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
            _send(worker, **settings, lanes=list(range(number, banks.lanes, _DBOS_PROCESSES)))
            _receive(worker)
        self.pids = [worker.pid for worker in self._workers]

    def pay(self, config: GeneratorConfig, for_s: float) -> Samples:
        """Pay for this long, then wait for the workflows in flight."""
        for number, worker in enumerate(self._workers):
            _send(
                worker,
                callers=list(range(number, config.callers, _DBOS_PROCESSES)),
                payers=len(config.payers),
                payees=config.payees,
                size=config.batch,
                per_s=config.arrivals_per_s / config.callers,
                until_s=time.monotonic() + for_s,
            )
        samples = Samples()
        for worker in self._workers:
            for latency_s, commits, declines in _receive(worker):
                sent_s = time.monotonic() - latency_s
                samples.record(COMMITTED, sent_s, commits)
                samples.record(OVERDRAFT, sent_s, declines)
        return samples


def _send(worker: subprocess.Popen[str], **message: object) -> None:
    print(json.dumps(message), file=worker.stdin, flush=True)


def _receive(worker: subprocess.Popen[str]) -> Any:
    assert worker.stdout is not None
    if line := worker.stdout.readline():
        return json.loads(line)
    raise CommandError("a process of DBOS has exited with the error above")
