"""A till undoes its own last sale, within two minutes and at most once, on real processes."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import UUID, uuid4

import grpc
import pytest

from interbank.api_key_format import api_key_id
from interbank.names import PeerKind, parse_transaction_id
from interbank.v1 import api_key_pb2, api_key_pb2_grpc, checkout_pb2, checkout_pb2_grpc, payment_pb2_grpc
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import ADVANCE_FILE_NAME, OFFSET_CACHED_US
from nodes.gateway.services.tills.undo import undo_id
from tests.support.failpoints import held_at
from tests.support.running_nodes import DEADLINE_S, RunningNodes, UserClient
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

SERVICES = (
    (checkout_pb2, checkout_pb2_grpc.CheckoutServiceStub),
    (api_key_pb2, api_key_pb2_grpc.ApiKeyServiceStub),
    (pb, payment_pb2_grpc.PaymentServiceStub),
)
REFUSED, NOT_FOUND = grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND


class Nodes(RunningNodes):
    def options(self, name):
        return [*super().options(name), f"--clock-fault={self.folder / f'{name}.clock'}"]


class Stall:
    """The stall of bob, at which alice pays. A caller is a session's token or a till's key."""

    def __init__(self, nodes, channel):
        self.nodes, self.channel = nodes, channel
        self.owner, self.alice = (
            dict(UserClient(channel, user).metadata)["authorization"].split()[1] for user in ("bob", "alice")
        )

    def call(self, caller, method, **fields):
        messages, stub = next(service for service in SERVICES if hasattr(service[1](self.channel), method))
        request, metadata = (
            getattr(messages, f"{method}Request")(**fields),
            [("authorization", f"Bearer {caller}")],
        )
        return getattr(stub(self.channel), method)(
            request, metadata=metadata, timeout=DEADLINE_S, wait_for_ready=True
        )

    def pair(self):
        code = {"name": "Lena", "scopes": ["SCOPE_PAIRING"], "expires_in": {"seconds": 600}, "password": "bob123"}
        return self.call(self.call(self.owner, "CreateApiKey", **code).secret, "PairTill").secret

    def ask(self, till):
        sale, terms = str(uuid4()), {"payee_account": "bob@HDFC", "amount_minor": 5, "currency": "INR"}
        return sale, self.call(till, "CreatePaymentRequest", request_id=sale, **terms).payment_request.url

    def approve(self, link):
        fields = {"payment_id": str(uuid4()), "payer_account": "alice@ICICI", "link": link}
        paid = self.call(self.alice, "Approve", **fields).payment
        assert paid.outcome == pb.OUTCOME_COMMITTED
        return paid.transaction_id

    def sell(self, till):
        sale, link = self.ask(till)
        return sale, self.approve(link)

    def undo(self, till, sale):
        """Return the response, or the status code of an error."""
        try:
            return self.call(till, "UndoSale", request_id=sale)
        except grpc.RpcError as error:
            return error.code()

    def read(self, transaction_id, caller=""):
        return self.call(caller or self.owner, "GetPayment", payment_id=transaction_id).payment

    def refunds(self, paid):
        return [self.read(refund).amount_minor for refund in self.read(paid).refund_transaction_ids]

    @contextmanager
    def shifted(self, seconds):
        def shift(seconds):
            (new := self.nodes.folder / "advance.new").write_text(str(seconds))
            new.replace(self.nodes.folder / ADVANCE_FILE_NAME)
            time.sleep(OFFSET_CACHED_US / 1e6)  # The banks notice it then, and their clocks cannot be read here.

        def now_s():
            terms = {"payee_account": "bob@HDFC", "amount_minor": 5, "currency": "INR"}
            created = self.call(self.owner, "CreatePaymentRequest", request_id=str(uuid4()), **terms)
            return created.payment_request.created_at.ToMicroseconds() / 1e6

        before_s = now_s()
        shift(seconds)
        wait_until(lambda: now_s() >= before_s + seconds, "the clock to advance")
        yield
        after_s = now_s()
        shift(0)
        wait_until(lambda: now_s() < after_s, "the clock to step back")


@pytest.fixture(scope="module")
def stall(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("nodes")) as nodes:
        nodes.start()
        nodes.change_user("bob", merchant={"name": "Bob's Teas"})
        with nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
            yield Stall(nodes, channel)
        assert nodes.audit().findings == []


@pytest.fixture
def till(stall):
    return stall.pair()


def test_many_taps_refund_the_payer_once_and_only_the_owner_sees_the_till_even_after_unpairing(stall, till):
    sale, paid = stall.sell(till)
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(lambda _: stall.undo(till, sale), range(4)))
    assert {answer.outcome for answer in answers} == {pb.OUTCOME_COMMITTED}
    stall.call(stall.owner, "RevokeApiKey", id=api_key_id(till))
    [refund_id] = stall.read(paid).refund_transaction_ids
    refund = stall.read(refund_id)
    assert (refund.kind, refund.amount_minor, refund.payee_account) == (
        pb.TRANSACTION_KIND_REFUND,
        5,
        "alice@ICICI",
    )
    assert dict(refund.metadata) == {"undone_at_till": "Lena"}
    assert "Lena" not in str(stall.read(refund_id, stall.alice))


def test_an_ordinary_refund_cannot_pass_for_the_undo_of_a_till(stall, till):
    _, paid = stall.sell(till)
    with pytest.raises(grpc.RpcError) as refusal:
        stall.call(
            stall.owner, "Refund", payment_id=str(uuid4()), original_id=paid, metadata={"undone_at_till": "Lena"}
        )
    assert (refusal.value.code(), stall.refunds(paid)) == (grpc.StatusCode.INVALID_ARGUMENT, [])


def test_only_the_last_paid_sale_can_be_undone_and_an_undo_does_not_uncover_the_one_before(stall, till):
    late, late_link = stall.ask(till)
    first, first_paid = stall.sell(till)
    stall.approve(late_link)
    unpaid, _ = stall.ask(till)
    stall.sell(stall.pair()), stall.sell(stall.owner)
    assert [stall.undo(till, sale) for sale in (first, unpaid)] == [REFUSED, REFUSED]
    assert stall.undo(till, late).outcome == pb.OUTCOME_COMMITTED
    assert (stall.undo(till, first), stall.refunds(first_paid)) == (REFUSED, [])


def test_a_newer_sale_is_found_behind_many_payments_to_the_stall(stall, till):
    sale, _ = stall.sell(till)
    accounts = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": 1, "currency": "INR"}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: stall.call(stall.alice, "Pay", payment_id=str(uuid4()), **accounts), range(210)))
    stall.sell(till)
    assert stall.undo(till, sale) == REFUSED


def test_a_sale_is_not_the_last_while_a_newer_one_is_being_paid(stall, till):
    (sale, paid), (_, link) = stall.sell(till), stall.ask(till)
    with (
        ThreadPoolExecutor() as pool,
        held_at(stall.nodes.failpoint_file("ICICI"), "bank.prepare.received") as held,
    ):
        pool.submit(stall.approve, link)
        wait_until(held, "the prepare")
        assert stall.undo(till, sale) == REFUSED
    assert stall.refunds(paid) == []


def test_a_till_reaches_no_other_sale_and_nothing_once_it_is_unpaired(stall, till):
    for seller in (stall.pair(), stall.owner):
        sale, paid = stall.sell(seller)
        stored = stall.read(paid)
        for name in (sale, stored.request_id, stored.request_transaction_id, paid):
            assert stall.undo(till, name) == NOT_FOUND
    sale, paid = stall.sell(till)
    stall.call(stall.owner, "RevokeApiKey", id=api_key_id(till))
    assert (stall.undo(till, sale), stall.refunds(paid)) == (grpc.StatusCode.UNAUTHENTICATED, [])


def test_after_two_minutes_an_undo_is_refused_but_a_retry_still_reports_its_refund(stall, till):
    (undone, undone_paid), (kept, kept_paid) = stall.sell(other := stall.pair()), stall.sell(till)
    with stall.shifted(90):
        assert not stall.undo(other, undone).replayed
    with stall.shifted(120):
        assert stall.undo(till, kept) == REFUSED
        stall.sell(other)
        assert stall.undo(other, undone).replayed
    assert (stall.refunds(undone_paid), stall.refunds(kept_paid)) == ([5], [])


def test_a_sale_whose_payment_lies_in_the_future_cannot_be_undone(stall, till):
    with stall.shifted(300):
        sale, _ = stall.sell(till)
    assert stall.undo(till, sale) == REFUSED


@pytest.mark.parametrize("amount_minor", [2, 5])
def test_a_sale_that_the_owner_has_refunded_is_left_to_the_owner(stall, till, amount_minor):
    sale, paid = stall.sell(till)
    stall.call(stall.owner, "Refund", payment_id=str(uuid4()), original_id=paid, amount_minor=amount_minor)
    assert (stall.undo(till, sale), stall.refunds(paid)) == (REFUSED, [amount_minor])


def test_a_declined_undo_can_be_repeated_and_the_owners_use_of_its_key_is_not_taken_for_it(stall, till):
    sale, paid = stall.sell(till)
    [funds] = stall.call(stall.owner, "GetBalance", bank="HDFC").balances
    spent = stall.call(
        stall.owner,
        "Pay",
        payment_id=str(UUID(bytes=undo_id(parse_transaction_id(paid), 0))),
        payer_account="bob@HDFC",
        payee_account="alice@ICICI",
        amount_minor=funds.available_minor,
        currency="INR",
    )
    assert stall.undo(till, sale).reason == pb.DECLINE_REASON_INSUFFICIENT_FUNDS
    stall.call(stall.alice, "Refund", payment_id=str(uuid4()), original_id=spent.transaction_id)
    assert (stall.undo(till, sale).outcome, stall.refunds(paid)) == (pb.OUTCOME_COMMITTED, [5])


@pytest.mark.parametrize("point", ["gateway.decision.before-commit", "gateway.decision.before-send"])
def test_an_undo_that_a_crash_interrupts_refunds_once_and_the_limits_survive(stall, till, point):
    (before, _), (sale, paid), nodes = stall.sell(till), stall.sell(till), stall.nodes
    with ThreadPoolExecutor() as pool, held_at(nodes.failpoint_file("gateway"), point) as is_held:
        interrupted = pool.submit(stall.undo, till, sale)
        wait_until(is_held, point)
        nodes.kill("gateway")
        assert interrupted.result() == grpc.StatusCode.UNAVAILABLE
    nodes.start("gateway")
    wait_until(lambda: getattr(stall.undo(till, sale), "outcome", 0) == pb.OUTCOME_COMMITTED, "the undo")
    assert (stall.refunds(paid), stall.undo(till, before)) == ([5], REFUSED)
