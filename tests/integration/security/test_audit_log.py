"""Every change of state, and every denial, can be traced to its caller."""

import pytest

from interbank.names import PeerKind
from interbank.v1 import payment_pb2
from tests.integration.security.target import CODE, transact_request
from tests.support.logs import read_lines
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def read(target, name):
    return read_lines(target.nodes.folder / name)


def test_each_decision_has_a_line_with_its_payer_and_the_certificate_that_called(target):
    before = {name: len(read(target, name)) for name in ("transactions.json", "audit.log")}
    with target.nodes.client("alice") as alice, target.nodes.client("bob") as bob:
        alice.pay("bob@HDFC", 5)
        alice.pay("bob@HDFC", 10**9)
        many = [bob.request("charlie@SBI", 1, payer="bob@HDFC") for _ in range(50)]
        requests = iter([payment_pb2.PayManyRequest(payments=many)])
        list(bob.stub.PayMany(requests, timeout=20, metadata=bob.metadata))
    decided, recorded = (read(target, name)[count:] for name, count in before.items())
    decided = {line["payment_id"]: line for line in decided}
    requested = {line["payment_id"]: line for line in recorded if line["action"] == "pay"}
    assert len(decided) == 52
    assert decided.keys() == requested.keys()
    for payment_id, line in requested.items():
        assert line["user"] == decided[payment_id]["payer"].partition("@")[0]
        assert line["payer"] == decided[payment_id]["payer"]
        assert line["certificate"] == "payments.test/client/shell"
        assert line["thumbprint"]
        assert line["host"] in ("127.0.0.1", "::1")


def test_an_auditors_read_of_another_users_accounts_is_logged(target):
    before = len(read(target, "audit.log"))
    request = payment_pb2.GetBalanceRequest(user="alice")
    assert target.call("PaymentService/GetBalance", request, metadata=target.as_user("eve")).code is CODE.OK
    assert target.call("PaymentService/GetBalance", metadata=target.as_user("alice")).code is CODE.OK
    found = [
        (line["user"], line["about_user"])
        for line in read(target, "audit.log")[before:]
        if line["action"] == "read"
    ]
    assert found == [("eve", "alice")]


def test_denials_name_certificate_user_and_payment(target):
    before = len(denials(target))
    with target.nodes.client("alice") as alice:
        theft = alice.request("alice@ICICI", 5, payer="bob@HDFC")
        result = target.call("PaymentService/Pay", theft, metadata=target.as_user())
        assert result.code is CODE.PERMISSION_DENIED
        among = alice.request("alice@ICICI", 6, payer="bob@HDFC")
        requests = iter([payment_pb2.PayManyRequest(payments=[among])])
        list(alice.stub.PayMany(requests, timeout=20, metadata=alice.metadata))
    guesser = target.leaf(PeerKind.CLIENT, "who-guesses-once")
    target.call("PaymentService/Login", payment_pb2.LoginRequest(user="bob", password="guess"), files=guesser)
    target.call("PaymentService/Pay", files=target.leaf(PeerKind.BANK, "HDFC"))
    wait_until(lambda: len(denials(target)) >= before + 4, "four denials")
    denied = denials(target)[before:]
    thefts = [line for line in denied if line["details"] == "alice may not pay from bob@HDFC"]
    assert {line.get("request", line)["payment_id"] for line in thefts} == {theft.payment_id, among.payment_id}
    assert {line["host"] for line in thefts} <= {"127.0.0.1", "::1"}
    by_certificate = {line["certificate"]: line for line in denied}
    guess = by_certificate["payments.test/client/who-guesses-once"]
    assert guess["user"] == "bob"
    assert guess["host"] in ("127.0.0.1", "::1")
    assert by_certificate["payments.test/bank/HDFC"]["details"] == "the certificate of bank/HDFC may not call Pay"


def test_a_denial_is_logged_under_the_caller_and_no_user_named_in_the_request(target):
    before = len(denials(target))
    request = payment_pb2.GetBalanceRequest(user="alice")
    target.call("PaymentService/GetBalance", request, metadata=target.as_user("bob"))
    target.call("PaymentService/GetBalance", request, metadata=target.as_user("dave"))
    target.call("PaymentService/GetBalance", request, metadata=target.as_user("charlie"), files=target.operator)
    target.call("PaymentService/GetBalance", request, metadata=[("authorization", "Bearer x")])
    wait_until(lambda: len(denials(target)) >= before + 4, "four denials")
    found = [(line.get("user"), line["request"]["user"], line["details"]) for line in denials(target)[before:]]
    assert found == [
        ("bob", "alice", "bob may not read other users' accounts"),
        ("dave", "alice", "GetBalance requires the role auditor or customer, but dave has the role operator"),
        (
            "charlie",
            "alice",
            "the token was issued to another certificate: log in again with the certificate that you are using",
        ),
        (None, "alice", "the token is not valid: log in again"),
    ]


def test_a_customer_cannot_record_a_change_of_a_webhook_endpoint_without_the_api(target):
    result = target.call("WebhookService/AuthorizeEndpointChange", metadata=target.as_user())
    assert result.code is CODE.PERMISSION_DENIED
    assert "change-webhook-endpoint" not in {line["action"] for line in read(target, "audit.log")}


def denials(target, name="audit.log"):
    return [line for line in read(target, name) if line["action"] == "denied"]


def test_a_bank_logs_what_it_denied_and_to_whom(target):
    before = {bank: len(denials(target, f"{bank}.audit.log")) for bank in ("HDFC", "SBI")}
    mallory = target.leaf(PeerKind.CLIENT, "mallory")
    target.call("BankService/GetTotals", node="SBI", files=mallory)
    target.call("BankService/GetBalances", node="SBI", files=target.leaf(PeerKind.BANK, "HDFC"))
    target.stream("BankService/Transact", [transact_request()], node="SBI", files=mallory)
    wait_until(lambda: len(denials(target, "SBI.audit.log")) >= before["SBI"] + 3, "three denials")
    found = [
        (line["rpc"], line["certificate"], line["code"])
        for line in denials(target, "SBI.audit.log")[before["SBI"] :]
    ]
    assert found == [
        ("GetTotals", "payments.test/client/mallory", "PERMISSION_DENIED"),
        ("GetBalances", "payments.test/bank/HDFC", "PERMISSION_DENIED"),
        ("Transact", "payments.test/client/mallory", "PERMISSION_DENIED"),
    ]
    assert len(denials(target, "HDFC.audit.log")) == before["HDFC"]


def test_logins_logouts_and_registrations_are_logged(target):
    token = target.token("charlie", target.shell)
    target.call("PaymentService/Logout", metadata=[("authorization", f"Bearer {token}")])
    found = read(target, "audit.log")
    assert {line["host"] for line in found if line["action"] == "login"} <= {"127.0.0.1", "::1"}
    [*_, ended] = [line["session"] for line in found if line["action"] == "logout" and line["user"] == "charlie"]
    assert [line["user"] for line in found if line["action"] == "login" and line["session"] == ended] == [
        "charlie"
    ]
    registered = {line["certificate"]: line["address"] for line in found if line["action"] == "register"}
    addresses = {f"payments.test/bank/{bank}": target.nodes.addresses[bank] for bank in ("HDFC", "ICICI", "SBI")}
    assert registered == addresses
