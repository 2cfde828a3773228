"""The documented results of a sandbox's faults, and the customers with whom tests check them."""

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import httpx
import pytest

from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.timing import wait_until
from tests.support.webhooks import receiving

FAULTS = {
    # The first status, the status of a retry, whether that is a replay, and the node that dies.
    "bank-crashes-before-vote": (402, 402, True, "HDFC"),
    "bank-crashes-after-vote": (201, 201, True, "HDFC"),
    "bank-times-out": (402, 402, True, None),
    "gateway-crashes-before-decision": (503, 201, False, "gateway"),
    "gateway-crashes-after-decision": (503, 201, True, "gateway"),
    "response-lost": (None, 201, True, None),
    "webhook-duplicated": (201, 201, True, None),
    "webhook-delayed": (201, 201, True, None),
}


class Payer:
    """A new customer with 1000 minor units at HDFC."""

    def __init__(self, http, payee="alice@SBI"):
        created = http.post("/v1/test/customers", json={"balance_minor": "1000", "bank": "HDFC"}).json()
        self.http, self.payee, self.account, self.api_key = http, payee, created["account"], created["api_key"]
        self.headers = {"Authorization": f"Bearer {self.api_key}"}

    def pay(self, key, fault=None, amount="1", **options):
        body = {
            "payer_account": self.account,
            "payee_account": self.payee,
            "amount_minor": amount,
            "currency": "INR",
        }
        headers = self.headers | {"Idempotency-Key": key} | ({"Test-Fault": fault} if fault else {})
        return self.http.post("/v1/payments", json=body, headers=headers, **options)

    def spent(self):
        [balance] = self.http.get("/v1/balances", headers=self.headers).json()["data"]
        assert balance["held_minor"] == "0"
        return 1000 - int(balance["posted_minor"])


class GroupPayer(Payer):
    """Pays groups with legs at three banks, the first within the payer's bank. `spent` counts whole groups."""

    def pay(self, key, fault=None, amount="1", **options):
        legs = [{"payee_account": payee, "amount_minor": "1"} for payee in ("bob@HDFC", "bob@ICICI")]
        legs += [{"payee_account": self.payee, "amount_minor": amount}]
        body = {"payer_account": self.account, "currency": "INR", "legs": legs}
        headers = self.headers | {"Idempotency-Key": key} | ({"Test-Fault": fault} if fault else {})
        return self.http.post("/v1/payment_groups", json=body, headers=headers, **options)

    def spent(self):
        return super().spent() / 3


def cluster_of(sandbox):
    return ClusterHandle(ClusterFolder(Path(sandbox["cluster_file"]).parent))


@contextmanager
def expecting_death(sandbox, victim):
    before = cluster_of(sandbox).nodes()
    yield
    replaced = [name for name, node in cluster_of(sandbox).nodes().items() if node.pid != before[name].pid]
    assert replaced == ([victim] if victim else [])


@contextmanager
def undisturbed_bystander(http):
    payer, stop = Payer(http), threading.Event()

    def keep_paying():
        for number in itertools.count():  # The first key is also that of the payment with the fault.
            assert payer.pay(f"order-{number}").status_code == 201
            if stop.wait(0.3):
                return

    with ThreadPoolExecutor() as pool:
        paying = pool.submit(keep_paying)
        try:
            yield
        finally:
            stop.set()
        paying.result()


def check_fault(payer, fault, tmp_path, legs=1):
    status, retry_status, is_replay, _ = FAULTS[fault]
    # This opens the API's stream to the gateway, on which payments take another path than single calls do.
    assert payer.pay("overdraft", amount="9999").status_code == 402
    with receiving(tmp_path / uuid4().hex) as receiver:
        if fault.startswith("webhook"):
            payer.http.post(
                "/v1/webhook_endpoints", json={"url": receiver.url}, headers=payer.headers
            ).raise_for_status()
        if status:
            first = payer.pay("order-0", fault)
            assert (first.status_code, first.headers.get("Test-Fault-Status")) == (status, "fired"), first.text
        else:
            with pytest.raises(httpx.RemoteProtocolError):
                payer.pay("order-0", fault)
        assert payer.spent() == (is_replay and retry_status == 201)
        retry = payer.pay("order-0", fault)
        assert (retry.status_code, retry.headers["Test-Fault-Status"]) == (retry_status, "already-fired")
        payment = retry.json().get("payment", retry.json())
        assert (payment["replayed"], payment["reason"]) == (
            is_replay,
            "bank_unavailable" if status == 402 else None,
        )
        assert payer.spent() == (retry_status == 201)
        if fault.startswith("webhook"):

            def attempts():
                return payer.http.get("/v1/webhook_attempts", headers=payer.headers).json()["data"]

            wait_until(lambda: len(receiver.requests()) and len(attempts()) == 2 * legs, "the second attempt")
            assert [each["status_code"] for each in attempts()] == [204] * legs + [None] * legs
            ids = Counter(each["headers"]["webhook-id"] for each in receiver.requests())
            assert list(ids.values()) == [2 if fault == "webhook-duplicated" else 1] * legs
