"""The limits of cluster.yaml reach the gateway, and `status` and `metrics` show what they reject."""

import asyncio
import re

import pytest

from interbank import AsyncClient, Overloaded, PaymentRequest, new_payment_id
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster


async def pay_until_rejected(cluster):
    certs = cluster.folder / "certs"
    files = TlsFiles(certs / "ca/ca.crt", certs / "client/shell.crt", certs / "client/shell.key")
    async with AsyncClient(f"localhost:{cluster.gateway_port}", load_tls(files, kind=PeerKind.CLIENT)) as client:
        await client.log_in("alice", "alice123")
        # One message on a stream uses up the limit for 100 seconds.
        payments = [PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR") for _ in range(200)]
        assert {result.outcome for result in await asyncio.gather(*map(client.pay, payments))} == {"committed"}
        with pytest.raises(Overloaded) as rejected:
            await client.pay(PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR"))
    return rejected.value


def test_a_client_over_its_rate_limit_is_told_when_to_retry_and_the_operator_sees_it(tmp_path):
    with RunningCluster(tmp_path) as cluster:
        config = tmp_path / "cluster.yaml"
        config.write_text(re.sub("# limits: .*", "limits: {rate_limit: 2}", config.read_text()))
        cluster.run("up")
        assert asyncio.run(pay_until_rejected(cluster)).retry_after_s > 30
        line = "client/shell: 1 request rejected by rate_limit"
        wait_until(lambda: line in cluster.run("status").stdout, "the rejection in the status")
        sample = 'interbank_rejected_requests_total{identity="client/shell",limit="rate_limit"} 1.0'
        assert sample in cluster.run("metrics").stdout
