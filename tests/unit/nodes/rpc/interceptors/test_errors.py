"""What a caller learns of an error, and what goes only to the logs."""

import apsw
import pytest
from google.rpc.error_details_pb2 import BadRequest, RetryInfo
from google.rpc.status_pb2 import Status

from interbank.v1 import access_pb2
from nodes.rpc.errors import InvalidArgument
from nodes.rpc.interceptors import errors
from tests.support.credentials import CLUSTER
from tests.support.stub_gateway import BEARER, CODE, exchange, fails, login, open_stream, pay


async def test_the_text_of_an_internal_error_goes_to_the_log_and_not_to_the_caller(gateway):
    gateway.payments.error = RuntimeError("SELECT secret FROM vault")
    async with gateway.channel() as channel:
        failures = [await fails(login(channel)), await fails(exchange(open_stream(channel)))]
    for error, line in zip(failures, await gateway.lines("internal_error"), strict=True):
        assert (error.code(), error.details()) == (CODE.INTERNAL, f"internal error {line['error_id']}")
        assert "SELECT secret FROM vault" in line["exception"]


@pytest.mark.parametrize(
    ("error", "is_fatal"),
    [
        (apsw.FullError(), True),
        (apsw.IOError(), True),
        (apsw.CorruptError(), True),
        (apsw.ConstraintError(), False),
    ],
)
async def test_only_a_disk_failure_ends_the_process(gateway, monkeypatch, error, is_fatal):
    fatal = []
    monkeypatch.setattr(errors, "die", fatal.append)
    gateway.payments.error = error
    async with gateway.channel() as channel:
        assert (await fails(login(channel))).code() is CODE.INTERNAL
    assert fatal == [error] * is_fatal


async def test_an_error_carries_its_violations_and_retry_delay(gateway):
    gateway.payments.error = InvalidArgument("invalid", [("user", "is odd")], 0.25)
    async with gateway.channel() as channel:
        error = await fails(login(channel))
    assert (error.code(), error.details()) == (CODE.INVALID_ARGUMENT, "invalid")
    status = Status.FromString(error.trailing_metadata()["grpc-status-details-bin"])
    bad_request, retry_info = BadRequest(), RetryInfo()
    assert status.details[0].Unpack(bad_request)
    assert status.details[1].Unpack(retry_info)
    assert [(each.field, each.description) for each in bad_request.field_violations] == [("user", "is odd")]
    assert retry_info.retry_delay.ToMilliseconds() == 250


async def test_a_denial_is_reported_with_its_user_and_masked_request(gateway):
    gateway.role = access_pb2.ROLE_AUDITOR
    async with gateway.channel() as channel:
        await fails(pay(channel, BEARER, memo="private"))
    [denial] = gateway.denials
    assert (denial.peer, denial.code) == (f"{CLUSTER}/client/shell", "PERMISSION_DENIED")
    assert (denial.about["user"], denial.about["request"]) == ("alice", {"payment_id": "x", "memo": "***"})


async def test_a_call_that_orders_a_fault_is_refused_before_it_runs(gateway):
    async with gateway.channel() as channel:
        error = await fails(pay(channel, BEARER, ("test-fault", "response-lost")))
    assert (error.code(), gateway.payments.callers) == (CODE.INVALID_ARGUMENT, [])
