"""A payment group is one item of the outbox: it is saved, sent, looked up and cancelled as a whole."""

import gzip
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest

from interbank import (
    CannotCancel,
    DeadlineExceeded,
    DeliveryError,
    GroupOrder,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    Outbox,
    OutboxSender,
    OutboxState,
    PaymentOrder,
    PermissionDenied,
)
from interbank.v1 import api_key_pb2, file_pb2
from interbank.v1 import payment_group_pb2 as pb
from tests.support.client_samples import client_with

BOB = PaymentOrder.create("alice@ICICI", "bob@HDFC", "1", "INR", memo="m", end_to_end_id="E", metadata={"a": "b"})
CAROL = PaymentOrder.create("alice@ICICI", "carol@SBI", "2", "INR", creditor_reference="R")
ORDER = GroupOrder.create([BOB, CAROL], idempotency_key="payroll")
OTHER = GroupOrder.create([BOB, CAROL, CAROL], idempotency_key="payroll")
DECLINE = {"outcome": "OUTCOME_DECLINED", "reason": "DECLINE_REASON_INSUFFICIENT_FUNDS", "failed_leg": 1}


@pytest.fixture
def outbox(tmp_path):
    return Outbox(tmp_path / "outbox.db")


def recorded(order=ORDER, **fields):
    names = "payment_id", "payer_account", "payee_account", "amount_minor", "currency"
    legs = [
        {"kind": "TRANSACTION_KIND_PAYMENT"} | {name: getattr(leg, name) for name in names} for leg in order.legs
    ]
    return {"outcome": "OUTCOME_COMMITTED", "legs": legs} | fields


def deliver_after_restart(outbox, *responses, client=None):
    """Make one attempt in a new process, and return the stored item and the messages that were sent."""
    client, reopened = client or client_with(*responses), Outbox(outbox.path)
    OutboxSender(reopened, client, "alice").deliver_all(patience_s=0)
    return reopened.find("alice", "payroll"), [call.args[1] for call in client._authorized.call_args_list]


def test_a_group_whose_response_was_lost_is_sent_again_unchanged_after_a_restart(outbox):
    outbox.save("alice", ORDER)
    lost, first = deliver_after_restart(outbox, DeadlineExceeded("x"))
    with pytest.raises(CannotCancel):
        outbox.cancel("alice", ORDER.group_id)
    declined, second = deliver_after_restart(outbox, pb.PayGroupResponse(group=recorded(**DECLINE)))
    assert first == second == [ORDER.to_proto()]
    assert (lost.state, declined.state) == (OutboxState.UNKNOWN, OutboxState.DECLINED)
    assert (declined.failed_leg, declined.reason) == (1, "insufficient_funds")


@pytest.mark.parametrize(
    ("found", "state", "failed_leg"),
    [
        (recorded(), OutboxState.COMMITTED, None),
        (recorded(**DECLINE), OutboxState.DECLINED, 1),
        (recorded(outcome="OUTCOME_PENDING"), OutboxState.UNKNOWN, None),
        (recorded(OTHER), OutboxState.REJECTED, None),
        (recorded(GroupOrder.create([BOB, BOB], idempotency_key="payroll")), OutboxState.REJECTED, None),
        (None, OutboxState.UNKNOWN, None),  # The first attempt may still arrive.
    ],
)
def test_a_rejection_after_a_lost_response_is_checked_against_the_recorded_group(outbox, found, state, failed_leg):
    outbox.mark_sent(outbox.save("alice", ORDER))
    answer = pb.GetPaymentGroupResponse(group=found) if found else NotFound("no")
    item, sent = deliver_after_restart(outbox, PermissionDenied("no"), answer)
    assert sent[1] == pb.GetPaymentGroupRequest(group_id=ORDER.group_id, user="alice")
    assert (item.state, item.failed_leg) == (state, failed_leg)


def test_a_group_whose_total_exceeds_the_limit_of_the_api_key_stays_queued(outbox):
    outbox.save("alice", ORDER)
    client = client_with(
        api_key_pb2.CheckScopeResponse(daily_limit_left_minor=299), file_pb2.FindOutcomesResponse(results=[{}])
    )
    client._session = Mock(current=Mock(api_key_id="key_1", user="alice"))
    with pytest.raises(DeliveryError):
        deliver_after_restart(outbox, client=client)
    assert client._authorized.call_args.args[1].payments[0].payment_id == ORDER.legs[0].payment_id
    assert outbox.find("alice", "payroll").state is OutboxState.NEVER_SENT


@pytest.mark.parametrize("name", ["payroll", ORDER.group_id])
def test_a_group_is_found_and_cancelled_whole_by_its_key_or_its_id(outbox, name):
    item = outbox.save("alice", ORDER)
    assert (outbox.find("alice", name), outbox.find("bob", name), item.request) == (item, None, ORDER)
    assert outbox.cancel("alice", name).state is OutboxState.CANCELLED
    assert deliver_after_restart(outbox)[1] == []


def test_a_key_names_one_group_and_an_invalid_group_is_not_stored(outbox):
    item = outbox.save("alice", ORDER)
    for other in OTHER, replace(BOB, payment_id="payroll"):
        with pytest.raises(IdempotencyConflict):
            outbox.save("alice", other)
    with pytest.raises(InvalidArgument):
        outbox.save("alice", replace(GroupOrder.create([BOB, CAROL]), legs=(BOB,)))
    assert outbox.all_items() == [item] == [outbox.save("alice", ORDER)]


def test_the_outbox_of_release_4_is_upgraded_whole_to_a_version_that_release_4_refuses(outbox):
    def read(query):
        with closing(apsw.Connection(str(outbox.path))) as connection:
            return connection.execute(query).fetchall()

    outbox.path.write_bytes(
        gzip.decompress((Path(__file__).parents[2] / "compatibility/4.0/outbox.db.gz").read_bytes())
    )
    version, rows = read("PRAGMA user_version"), read("SELECT * FROM item")
    group = outbox.save("alice", ORDER)
    *payments, last = outbox.all_items()
    assert (version, read("PRAGMA user_version"), last) == ([(6,)], [(7,)], group)
    assert [row[: len(rows[0])] for row in read("SELECT * FROM item")[:-1]] == rows
    assert [type(item.request) for item in payments] == [PaymentOrder] * len(rows)
