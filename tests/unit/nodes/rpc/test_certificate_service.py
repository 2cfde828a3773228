"""The exchange of revocation lists is as prompt under a long payment timeout as under the default."""

import asyncio
import math
from contextlib import nullcontext

import grpc
import pytest

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S, scale_deadlines
from interbank.names import Identity, PeerKind
from interbank.v1 import certificate_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.rpc import certificate_service
from tests.support.credentials import CLUSTER
from tests.support.stored_certificates import StoredCertificates
from tests.support.timing import until

TILL, SHOP = (Identity(CLUSTER, PeerKind.CLIENT, name) for name in ("till", "shop"))


class StalledReplica:
    """A channel to a gateway replica that leaves one call unanswered, and has ``newer_list`` from then on."""

    def __init__(self, stalled_method, newer_list):
        self.waited_s = 0.0
        """How long the caller would have waited. No real time passes."""
        self._stalled_method, self._newer_list, self._lists = stalled_method, newer_list, []

    def unary_unary(self, method, **_):
        async def call(_, **options):
            if method.endswith(f"/{self._stalled_method}") and not self._lists:
                self._lists = [self._newer_list]
                self.waited_s = options.get("timeout") or math.inf
                raise grpc.aio.AioRpcError(
                    grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata(), grpc.aio.Metadata()
                )
            return pb.GetCertificateResponse(revocation_lists=self._lists)

        return call

    def get_state(self):
        return grpc.ChannelConnectivity.READY

    async def close(self):
        pass


@pytest.mark.parametrize("payment_timeout_s", [DEFAULT_PAYMENT_TIMEOUT_S, 3600])
@pytest.mark.parametrize("stalled_method", ["GetCertificate", "UpdateRevocations"])
async def test_a_stalled_exchange_delays_a_revocation_by_5_s_whatever_the_payment_timeout(
    tmp_path, monkeypatch, stalled_method, payment_timeout_s
):
    scale_deadlines(payment_timeout_s)
    bank = StoredCertificates(tmp_path)
    older = pb.UpdateRevocationsRequest(revocation_list=bank.authority.revocation_list(1, {SHOP: 5}))
    await bank.service.UpdateRevocations(older, None)  # so that the bank has a list to send
    replica = StalledReplica(stalled_method, bank.authority.revocation_list(2, {SHOP: 5, TILL: 7}))
    monkeypatch.setattr(certificate_service, "dial", lambda *_, **__: nullcontext(replica))
    monkeypatch.setattr(certificate_service, "_EXCHANGE_INTERVAL_S", 0.001)
    exchanging = asyncio.create_task(bank.service.exchange_revocations(lambda: ["localhost:1"]))
    await until(lambda: TILL in bank.tls.revoked or exchanging.done())
    await cancel_all(exchanging)
    assert (bank.tls.revoked, replica.waited_s) == ({SHOP: 5, TILL: 7}, 5)
