"""The limits of cluster.yaml reach the gateway, and `status` and `metrics` show what they reject."""

import asyncio

import pytest

from interbank import AsyncClient, PaymentOrder, ResourceExhausted, new_payment_id
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from tests.support.running_cluster import RunningCluster, with_setting
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


async def pay_until_rejected(cluster):
    certs = cluster.folder / "certs"
    files = TlsFiles(certs / "ca/ca.crt", certs / "client/shell.crt", certs / "client/shell.key")
    async with AsyncClient(f"localhost:{cluster.gateway_port}", load_tls(files, kind=PeerKind.CLIENT)) as client:
        await client.login("alice", "alice123")
        payments = [PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR") for _ in range(200)]
        results = await asyncio.gather(*map(client.send, payments), return_exceptions=True)
        await client.logout()
    return [result for result in results if isinstance(result, ResourceExhausted)]


def test_a_client_over_its_rate_limit_is_told_when_to_retry_and_the_operator_sees_it(tmp_path):
    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        config = tmp_path / "cluster.yaml"
        config.write_text(with_setting(config.read_text(), "gateway", "limits: {rate_limit: 5}"))
        cluster.run("up")
        rejected = asyncio.run(pay_until_rejected(cluster))
        assert 195 <= len(rejected) < 200
        assert all(0 < error.retry_after_s <= 1 for error in rejected)
        line = f"client/shell: {len(rejected)} requests rejected by rate_limit"
        wait_until(lambda: line in cluster.run("status").stdout, "the rejection in the status")
        sample = (
            "interbank_rejected_requests_total"
            f'{{identity="client/shell",limit="rate_limit",node="gateway"}} {len(rejected)}.0'
        )
        assert sample in cluster.run("metrics").stdout
