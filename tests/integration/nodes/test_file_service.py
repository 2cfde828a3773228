"""What the gateway provides for payment files: their hashes, IBANs and BICs, and end-to-end ids."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import grpc
import pytest

from interbank import IdempotencyConflict, MandateTerms, PaymentOrder
from interbank.names import PeerKind
from interbank.v1 import feed_pb2, feed_pb2_grpc, file_pb2, file_pb2_grpc, payment_pb2, payment_pb2_grpc
from nodes.core.users.banks import Bank
from tests.support.logs import read_lines
from tests.support.running_nodes import DEADLINE_S, connect

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def token_of(nodes, user):
    with nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
        request = payment_pb2.LoginRequest(user=user, password=f"{user}123")
        token = payment_pb2_grpc.PaymentServiceStub(channel).Login(request, timeout=DEADLINE_S).token
    return [("authorization", f"Bearer {token}")]


def call_files(nodes, token, request):
    with nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
        method = getattr(file_pb2_grpc.FileServiceStub(channel), type(request).__name__.removesuffix("Request"))
        return method(request, metadata=token, timeout=DEADLINE_S)


def test_an_end_to_end_id_is_recorded_shown_to_the_payee_and_part_of_a_retry(nodes):
    terms, reference = ("alice@ICICI", "bob@HDFC", "1", "INR"), "é" * 35
    request = PaymentOrder.create(*terms, end_to_end_id=reference)
    with connect(nodes) as alice, connect(nodes) as bob:
        alice.login("alice", "alice123")
        bob.login("bob", "bob123")
        assert not alice.pay(*terms, idempotency_key=request.payment_id, end_to_end_id=reference).replayed
        assert alice.pay_many([request])[0].replayed
        other = replace(request, end_to_end_id="other")
        [conflict] = alice.pay_many([other])
        assert isinstance(conflict, IdempotencyConflict)
        assert "end_to_end_id differs" in str(conflict)
        seen = bob.payment(request.payment_id, payer="alice")
    assert (seen.end_to_end_id, seen.fulfills(request), seen.fulfills(other)) == (reference, True, False)
    assert replace(seen, end_to_end_id="").fulfills(request)  # as after a recovery
    assert read_lines(nodes.folder / "transactions.json")[-1]["end_to_end_id"] == reference


def test_of_concurrent_files_with_the_same_payments_one_is_registered_and_the_others_name_it(nodes):
    def register(name, payments=b"p" * 32, content=b"s" * 32, **options):
        request = file_pb2.RegisterFileRequest(name=name, sha256=content, payments_sha256=payments, **options)
        try:
            response = call_files(nodes, token, request)
        except grpc.RpcError as error:
            return error.details()
        return "replayed" if response.replayed else "new"

    token, names = token_of(nodes, "alice"), "abcdefgh"
    with ThreadPoolExecutor(8) as threads:
        answers = list(threads.map(register, names))
    winner = names[answers.index("new")]
    assert sum(f"submitted as {winner!r}" in each for each in answers) == 7
    assert [register("z", force=True), register("z"), register(winner)] == ["new", "replayed", "replayed"]
    assert "submitted as 'z'" in register("copy", b""), "the same bytes, from a client that sends one hash"
    other = b"o" * 32
    assert [register("old", b"", other), register("old", content=other)] == ["new", "replayed"]
    assert "submitted as 'old'" in register("renamed", b"", other)


def test_accounts_resolve_by_an_applied_iban_and_by_bic_within_the_rate_limit(nodes):
    def resolve(*accounts):
        response = call_files(nodes, token, file_pb2.ResolveAccountsRequest(accounts=accounts))
        assert (response.currency, response.local_time[-6:]) == ("INR", "+05:30")
        return [each.account or each.error for each in response.results]

    nodes.kill("gateway")
    nodes.spawn("gateway", "--rate-limit=200", "--time-zone=Asia/Kolkata")
    nodes.wait_ready("gateway")
    nodes.banks["HDFC"] = Bank("HDFC", bic="HDFCINBBXXX")
    nodes.apply()
    token, iban = token_of(nodes, "bob"), "DE89370400440532013000"
    assert resolve(f"iban:{iban}") == [f"no account has the IBAN {iban}"]
    assert call_files(nodes, token, file_pb2.ResolveAccountsRequest()).bics["HDFC"] == "HDFCINBB"
    nodes.declare("bob", ibans={"HDFC": iban})
    nodes.apply()
    assert resolve(f"iban:{iban.lower()}") == ["bob@HDFC"]
    assert resolve("Bob@hdfc", "bob@bic:HDFCINBB", "bob@BIC:hdfcinbbxxx") == ["bob@HDFC"] * 3
    assert resolve("bob@SBI", "zed@HDFC", "bob@bic:HDFCINBB123", "iban:DE88370400440532013000") == [
        "there is no account bob@SBI",
        "there is no account zed@HDFC",
        "no bank has the BIC HDFCINBB123",
        "the IBAN DE88370400440532013000 has wrong check digits: look for a typing error",
    ]
    with nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
        read = partial(feed_pb2_grpc.FeedServiceStub(channel).GetStatements, metadata=token, timeout=DEADLINE_S)
        identifiers = {(part.account, part.iban, part.bic) for part in read(feed_pb2.GetStatementsRequest())}
    assert identifiers == {("bob@HDFC", iban, "HDFCINBB"), ("bob@ICICI", "", "")}
    # The other services of this gateway have the same time zone.
    nodes.change_user("bob", merchant={"name": "Bob's Teas"})
    with connect(nodes) as bob:
        bob.login("bob", "bob123")
        terms = MandateTerms(per_charge_minor=1, per_period_minor=1, period="day")
        assert (
            bob.create_payment_request("bob@HDFC", "1", "INR", mandate=terms).mandate.time_zone == "Asia/Kolkata"
        )
        assert bob.statements()[0].time_zone == "Asia/Kolkata"
    assert 1 < len(resolve(*["bob@HDFC"] * 1000)) <= 201
