"""A call fails, and by now there is another certificate: which calls are repeated, and which must not be."""

import math
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.resources import files
from multiprocessing import get_context
from types import SimpleNamespace

import grpc
import pytest

from interbank import (
    AsyncClient,
    Client,
    InvalidArgument,
    OutcomeUnknown,
    PaymentOrder,
    PermissionDenied,
    Unavailable,
    connection,
    new_payment_id,
)
from interbank.errors import ClientClosed, DeadlineExceeded, Unauthenticated
from interbank.names import Identity, PeerKind
from interbank.session import Session
from interbank.v1 import payment_pb2 as pb
from tests.unit.client.failed import Failed

CODE = grpc.StatusCode
COMMITTED = pb.PayResponse(outcome=pb.OUTCOME_COMMITTED)


class Renewed(Client):
    """A client whose certificate was replaced after it was made; its calls get the given answers, in order."""

    def __init__(self, *answers, retry=False):
        super().__init__("nowhere:1", SimpleNamespace(identity=Identity("test", PeerKind.CLIENT)), retry=retry)
        self._session.current = Session("alice")
        self.answers = list(answers)
        self._stub = SimpleNamespace(
            **dict.fromkeys(("GetBalance", "Login", "Logout", "Pay", "Refund"), self._take)
        )
        self._channel_stubs = SimpleNamespace(payments=self._stub)

    def _connect(self):
        pass

    def _reload_certificate(self, failed):
        return True

    def _take(self, *_, **__):
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


def request(**fields):
    return PaymentOrder(
        **{
            "payment_id": new_payment_id(),
            "payer_account": "alice@ICICI",
            "payee_account": "bob@HDFC",
            "amount_minor": 5,
            "currency": "INR",
            **fields,
        }
    )


def test_a_payment_that_may_have_arrived_is_unknown_and_not_sent_again():
    client = Renewed(Failed(CODE.UNAVAILABLE, "Socket closed"), Failed(CODE.PERMISSION_DENIED, "revoked"))
    with pytest.raises(Unavailable):
        client.send(request())
    assert len(client.answers) == 1


@pytest.mark.parametrize(
    "first",
    [
        Failed(CODE.PERMISSION_DENIED, "revoked"),
        Failed(CODE.UNAVAILABLE, "failed to connect to all addresses; last error: SSL_ERROR_SSL"),
    ],
)
def test_a_payment_rejected_for_the_old_certificate_is_sent_again_with_the_new_one(first):
    assert Renewed(first, COMMITTED).send(request()).outcome == "committed"
    with pytest.raises(PermissionDenied):
        Renewed(first, Failed(CODE.PERMISSION_DENIED, "not yours")).send(request())


def test_a_refund_that_may_have_arrived_is_not_reported_as_rejected():
    client = Renewed(Failed(CODE.UNAVAILABLE, "Socket closed"), Failed(CODE.PERMISSION_DENIED, "revoked"))
    with pytest.raises(Unavailable):
        client.refund("order-1")


def test_a_call_that_moves_no_money_is_repeated_after_any_error():
    assert not Renewed(Failed(CODE.UNAVAILABLE, "Socket closed"), pb.GetBalanceResponse()).balances().balances


@pytest.mark.parametrize("wrong", [{"amount_minor": 10.5}, {"amount_minor": 2**70}, {"memo": "\ud800"}])
def test_values_that_no_message_can_hold_are_an_invalid_request(wrong):
    with pytest.raises(InvalidArgument):
        Renewed().send(request(**wrong))


@pytest.mark.parametrize(("timeout_s", "used_s"), [(1.5, 1.5), (math.inf, 1e9)])
def test_a_payment_waits_for_the_timeout_of_its_caller(timeout_s, used_s):
    """With an infinite timeout it was never sent."""
    client, waited = Renewed(COMMITTED), []
    answer = client._stub.Pay
    client._stub.Pay = lambda request, **options: waited.append(options["timeout"]) or answer(request)
    client.send(request(), timeout_s)
    assert waited == [used_s]


def test_the_packages_are_marked_as_typed():
    for package in ("nodes", "orchestrator", "interbank"):
        assert (files(package) / "py.typed").is_file()


def test_a_payment_of_one_user_is_not_sent_while_another_is_logged_in():
    client = Renewed(COMMITTED, COMMITTED)
    assert client.send(request(), as_user="alice").outcome == "committed"
    for other in (Session("bob"), Session()):
        client._session.current = other
        with pytest.raises(Unauthenticated, match="alice is not logged in"):
            client.send(request(), as_user="alice")
    assert client.answers == [COMMITTED]


def test_a_failed_login_still_ends_the_earlier_session():
    client = Renewed(Failed(CODE.UNAVAILABLE), Failed(CODE.UNAVAILABLE), COMMITTED)
    with pytest.raises(Unavailable):
        client.login("bob", "pw")
    with pytest.raises(Unauthenticated):
        client.send(request(), as_user="alice")


def test_a_failed_logout_can_be_repeated_with_the_same_token():
    client, tokens = Renewed(Failed(CODE.DEADLINE_EXCEEDED), pb.LogoutResponse()), []
    client._session.current = Session("alice", (("authorization", "Bearer of alice"),), "pw")
    client._stub.Logout = lambda _, metadata, **__: tokens.append(metadata) or client._take()
    with pytest.raises(DeadlineExceeded):
        client.logout()
    assert client._session.current.password == ""
    client.logout()
    assert tokens == [(("authorization", "Bearer of alice"),)] * 2
    assert client._session.current == Session()


def test_a_retry_is_not_sent_in_the_session_of_a_user_who_has_logged_in_meanwhile():
    client = Renewed(Failed(CODE.DEADLINE_EXCEEDED), COMMITTED, retry=True)

    def log_bob_in(*_, **__):
        client._session.current = Session("bob")
        return client._take()

    client._stub.Pay = log_bob_in
    with pytest.raises(OutcomeUnknown, match="alice is not logged in"):
        client.pay("alice@ICICI", "bob@HDFC", "1", "INR")
    assert client.answers == [COMMITTED]


def test_a_logout_does_not_end_the_session_that_another_thread_makes_meanwhile():
    client, of_bob = Renewed(), Session("bob", (("authorization", "Bearer of bob"),))

    def log_bob_in(*_, **__):
        client._session.current = of_bob

    client._stub.Logout = log_bob_in
    client.logout()
    assert client._session.current == of_bob


def test_a_password_change_that_may_have_succeeded_is_not_repeated():
    """The second call would be refused, because the first may already have changed the password."""
    client = Renewed(Failed(CODE.UNAVAILABLE, "Socket closed"), Failed(CODE.UNAUTHENTICATED, "wrong"))
    with pytest.raises(Unavailable):
        client.change_password("alice123", "violet ladder tuesday")
    assert len(client.answers) == 1


def test_an_empty_new_password_is_rejected():
    """In the request it would mean none: the gateway answered as if the password had been changed."""
    client = Renewed(pb.LoginResponse(user="alice"))
    with pytest.raises(InvalidArgument, match="new_password"):
        client.change_password("alice123", "")
    assert len(client.answers) == 1


def test_a_payment_interrupted_by_ctrl_c_does_not_block_later_ones():
    """Some interruptions left a lock of gRPC's taken: the next payment waited forever, whatever its timeout."""
    program = get_context("spawn").Process(target=_pay_through_interruptions, daemon=True)
    program.start()
    program.join(60)
    program.kill()
    assert program.exitcode == 0


def _pay_through_interruptions():
    answer = grpc.unary_unary_rpc_method_handler(lambda *_: COMMITTED, None, pb.PayResponse.SerializeToString)
    server = grpc.server(ThreadPoolExecutor(2))
    server.add_registered_method_handlers("interbank.v1.PaymentService", {"Pay": answer})
    address = f"localhost:{server.add_insecure_port('localhost:0')}"
    server.start()
    connection.dial_blocking = lambda *_, **__: grpc.insecure_channel(address)
    files = SimpleNamespace(revoked=None)
    client = Client(address, SimpleNamespace(identity=Identity("test", PeerKind.CLIENT), files=files))
    is_paying = False

    def interrupt(*_):
        if is_paying:
            raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, interrupt)
    for number in range(400):
        with suppress(KeyboardInterrupt):
            is_paying = True
            signal.setitimer(signal.ITIMER_REAL, 0.0002 + number % 100 * 0.00002)
            client.send(request())
            is_paying = False
    is_paying = False
    client.send(request())
    client.close()
    os._exit(0)


def test_a_closed_client_raises_client_closed():
    client = Renewed(COMMITTED)
    client._channel = SimpleNamespace(close=lambda: None)
    client.close()
    with pytest.raises(ClientClosed):
        client.send(request())


def test_a_call_whose_client_is_closed_by_another_thread_raises_client_closed():
    client = Renewed()
    client._channel = SimpleNamespace(close=lambda: None)

    def answer(*_, **__):
        client.close()
        raise ValueError("Cannot invoke RPC on closed channel!")

    client._stub.GetBalance = answer
    with pytest.raises(ClientClosed):
        client.balances()


@pytest.mark.parametrize("make", [Client, AsyncClient])
@pytest.mark.parametrize("address", ["http://localhost:50052", "localhost"])
def test_an_invalid_address_is_rejected_at_once_and_not_reported_as_unavailable(make, address):
    with pytest.raises(ValueError, match=r"is not host:port, such as localhost:50052"):
        make(address, None)


@pytest.mark.slow
def test_a_password_that_a_renewal_finds_wrong_is_not_tried_again():
    client = Renewed(*[Failed(CODE.UNAUTHENTICATED)] * 4)
    client._session.current = Session("alice", password="old")
    for _ in range(2):
        with pytest.raises(Unauthenticated):
            client.balances()
    assert len(client.answers) == 1
