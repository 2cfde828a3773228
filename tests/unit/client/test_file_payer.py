"""Paying a file, in the cases that a real cluster does not produce on demand."""

import asyncio

from interbank import IdempotencyConflict, PaymentResult, ResourceExhausted
from interbank.file_payer import FilePayer
from interbank.v1 import file_pb2
from tests.support.payment_files import csv_file


def pay(send, *, is_replayed=False, error=""):
    async def call(method, request):
        if method == "RegisterFile":
            return file_pb2.RegisterFileResponse(replayed=is_replayed)
        results = [{"account": each, "error": error} for each in request.accounts[:1]]
        return file_pb2.ResolveAccountsResponse(results=results, currency="INR")

    payer = FilePayer("alice", call, send, lambda _: asyncio.sleep(0), asyncio.to_thread, timeout=0.5)
    return asyncio.run(payer.pay(csv_file("alice@SBI", [("bob@HDFC", "1")] * 4), "key", dry_run=False))


def test_a_rate_limit_may_stretch_a_batch_beyond_the_timeout(monkeypatch):
    sent = []
    monkeypatch.setattr("interbank.file_payer.time", type("Clock", (), {"monotonic": lambda: len(sent)}))

    async def send(batch):
        sent.append(batch[0].payment_id)
        return [PaymentResult(sent[-1], "committed", "", False), *[ResourceExhausted("", 1.0)] * (len(batch) - 1)]

    assert [each.payment_id for each in pay(send).outcomes] == sent


def test_what_an_earlier_run_may_have_paid_is_not_reported_as_rejected():
    async def send(batch):
        return [IdempotencyConflict("the payee differs")] * len(batch)

    assert pay(send).rejected == 4
    assert pay(send, is_replayed=True, error="the account was removed").pending == 4
