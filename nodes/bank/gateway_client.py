"""The bank's own calls to the gateway: it registers, and asks about what it holds in doubt.

While the gateway has no stream open, the bank registers again and again, which also makes a
restarted gateway dial at once. While transactions stay in doubt, the bank asks about them,
the oldest first; it never ends one on its own. Retries back off exponentially with full
jitter, so that many banks do not ask in step.
"""

import asyncio
import random
import time
from itertools import takewhile

import grpc

from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial
from interbank.v1 import registry_pb2 as pb
from interbank.v1 import registry_pb2_grpc
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.common.failpoints import failpoint
from nodes.common.retrying import double_wait
from nodes.core.ledger import Hold
from nodes.core.validation import INQUIRY_MAX
from nodes.rpc.client_calls import log_calls
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import EventLog
from nodes.wire.codec import key_to_proto

_WAIT_MIN_S = 0.1
_WAIT_MAX_S = 2.0
_CALL_TIMEOUT_S = 2.0
_DOUBT_AGE_S = 1.0
"""A transaction held for longer is asked about; a vote is usually decided in milliseconds."""


class GatewayClient:
    """Keeps this bank registered, and resolves what it holds in doubt as soon as possible."""

    def __init__(self, gateway: str, server: NodeServer, loop: BankEngine, log: EventLog) -> None:
        self.failure = "not registered yet"
        self._gateway = gateway
        self._server = server
        self._loop = loop
        self._log = log
        self._asked = 0
        """How many of the oldest holds were asked about in this round."""

    async def run(self, service: BankService, address: str) -> None:
        """Register the bank of ``service``, reached at ``address``, and keep asking, until cancelled."""
        while True:
            tls = self._server.tls
            gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
            async with log_calls(dial(self._gateway, tls, gateway), self._log, gateway) as channel:
                self._registry = registry_pb2_grpc.RegistryServiceStub(channel)
                await self._ask_on(tls, service, address)

    async def _ask_on(self, tls: Tls, service: BankService, address: str) -> None:
        """Register and ask until the node gets another certificate, which needs another channel."""
        failures = 0
        while self._server.tls is tls:
            try:
                if not service.streams:
                    await self._register(service.bank, address)
                await self._inquire()
                failures = 0
            except (grpc.aio.AioRpcError, ConnectionError) as error:
                failures += 1
                self._report(error)
            await self._pause(failures)

    async def _register(self, name: str, address: str) -> None:
        failpoint("bank.register.before-send")
        request = pb.RegisterBankRequest(name=name, address=address)
        response = await self._registry.RegisterBank(request, timeout=_CALL_TIMEOUT_S)
        failpoint("bank.register.after-response")
        self.failure = ""
        self._log.info("registered", epoch=response.epoch)

    async def ask_now(self) -> tuple[int, int]:
        """Ask about the oldest held transactions, however recent; return how many, and how many were answered."""
        return await self._inquire(older_than_s=0)

    async def _inquire(self, older_than_s: float = _DOUBT_AGE_S) -> tuple[int, int]:
        """Ask about the oldest transactions in doubt; the gateway leaves out those in flight.

        The next call goes on with newer ones, since those that only an operator can settle stay the oldest.
        """
        now_us = time.time_ns() // 1000

        def lingers(hold: Hold) -> bool:
            # A time in the future predates a clock that was set back, so the age of that hold is unknown.
            return not 0 <= now_us - hold.at_us < older_than_s * 1_000_000

        held = list(takewhile(lingers, self._loop.ledger.holds.values()))
        if not held:
            return 0, 0
        start = self._asked if self._asked < len(held) else 0
        lingering = [key_to_proto(hold[:3]) for hold in held[start : start + INQUIRY_MAX]]
        self._asked = start + len(lingering)
        failpoint("bank.inquiry.before-send")
        request = pb.GetDecisionsRequest(transactions=lingering)
        response = await self._registry.GetDecisions(request, timeout=_CALL_TIMEOUT_S)
        failpoint("bank.inquiry.after-response")
        try:
            self._loop.receive_decisions(response.decisions)
        except ValueError as error:
            self._log.warning("answer_refused", details=str(error))
            return len(lingering), 0
        decided = len(response.decisions.commits)
        self._log.info("inquired", asked=len(lingering), decided=decided)
        return len(lingering), decided

    def _report(self, error: grpc.aio.AioRpcError | ConnectionError) -> None:
        code, details = "", str(error)
        if isinstance(error, grpc.aio.AioRpcError):
            code, details = error.code().name, error.details() or ""
        failure = f"the gateway does not answer ({code or details})"
        if code == "PERMISSION_DENIED":
            failure = f"the gateway refuses this bank: {details}"
        if failure != self.failure:
            self._log.warning("gateway_away", code=code, details=details)
        self.failure = failure

    async def _pause(self, failures: int) -> None:
        """Wait for the next round: briefly after a first failure, longer after many, and never in step."""
        longest_s = double_wait(_WAIT_MIN_S, failures, _WAIT_MAX_S) if failures else 1.0
        await asyncio.sleep(random.uniform(0.05, longest_s))  # noqa: S311 - jitter, not a secret
