"""Every change of state, and every denial, can be traced to whoever caused it (I14)."""

import json

import pytest

from interbank.names import PeerKind
from interbank.v1 import payment_pb2
from tests.integration.security.site import CODE, write_transact
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


def read(site, name):
    return [json.loads(line) for line in (site.nodes.folder / name).read_text().splitlines()]


def test_each_decision_has_a_line_with_its_payer_and_the_certificate_that_called(site):
    before = {name: len(read(site, name)) for name in ("transactions.json", "audit.log")}
    with site.nodes.client("alice") as alice, site.nodes.client("bob") as bob:
        alice.pay("bob@HDFC", 5)
        alice.pay("bob@HDFC", 10**9)
        many = [bob.request("charlie@SBI", 1, payer="bob@HDFC") for _ in range(50)]
        requests = iter([payment_pb2.PayManyRequest(payments=many)])
        list(bob.stub.PayMany(requests, timeout=20, metadata=bob.metadata))
    decided, noted = (read(site, name)[count:] for name, count in before.items())
    decided = {line["payment_id"]: line for line in decided}
    asked = {line["payment_id"]: line for line in noted if line["action"] == "pay"}
    assert len(decided) == 52
    assert decided.keys() == asked.keys()
    for payment_id, line in asked.items():
        assert line["user"] == decided[payment_id]["payer"].partition("@")[0]
        assert line["payer"] == decided[payment_id]["payer"]
        assert line["certificate"] == "payments.test/client/shell"
        assert line["thumbprint"]


def test_a_look_at_the_accounts_of_others_is_logged(site):
    before = len(read(site, "audit.log"))
    request = payment_pb2.GetBalanceRequest(user="alice")
    assert site.call("PaymentService/GetBalance", request, metadata=site.as_user("eve")).code is CODE.OK
    assert site.call("PaymentService/GetBalance", metadata=site.as_user("alice")).code is CODE.OK
    found = [
        (line["user"], line["about_user"]) for line in read(site, "audit.log")[before:] if line["action"] == "read"
    ]
    assert found == [("eve", "alice")]


def test_denials_name_certificate_user_and_payment(site):
    before = len(denials(site))
    with site.nodes.client("alice") as alice:
        theft = alice.request("alice@ICICI", 5, payer="bob@HDFC")
        end = site.call("PaymentService/Pay", theft, metadata=site.as_user())
        assert end.code is CODE.PERMISSION_DENIED
        among = alice.request("alice@ICICI", 6, payer="bob@HDFC")
        requests = iter([payment_pb2.PayManyRequest(payments=[among])])
        list(alice.stub.PayMany(requests, timeout=20, metadata=alice.metadata))
    guesser = site.leaf(PeerKind.CLIENT, "who-guesses-once")
    site.call("PaymentService/Login", payment_pb2.LoginRequest(user="bob", password="guess"), files=guesser)
    site.call("PaymentService/Pay", files=site.leaf(PeerKind.BANK, "HDFC"))
    wait_until(lambda: len(denials(site)) >= before + 4, "four denials")
    denied = denials(site)[before:]
    thefts = [line for line in denied if line["details"] == "alice may not pay from bob@HDFC"]
    assert {line["payment_id"] for line in thefts} == {theft.payment_id, among.payment_id}
    by_certificate = {line["certificate"]: line for line in denied}
    guess = by_certificate["payments.test/client/who-guesses-once"]
    assert guess["user"] == "bob"
    assert guess["host"] in ("127.0.0.1", "::1")
    assert by_certificate["payments.test/bank/HDFC"]["details"] == "the certificate of bank/HDFC may not call Pay"


def test_a_denial_is_logged_under_the_caller_and_no_user_named_in_the_request(site):
    before = len(denials(site))
    request = payment_pb2.GetBalanceRequest(user="alice")
    site.call("PaymentService/GetBalance", request, metadata=site.as_user("bob"))
    site.call("PaymentService/GetBalance", request, metadata=site.as_user("dave"))
    site.call("PaymentService/GetBalance", request, metadata=site.as_user("charlie"), files=site.operator)
    site.call("PaymentService/GetBalance", request, metadata=[("authorization", "Bearer x")])
    wait_until(lambda: len(denials(site)) >= before + 4, "four denials")
    found = [(line.get("user"), line["about_user"], line["details"]) for line in denials(site)[before:]]
    assert found == [
        ("bob", "alice", "bob may not look at anyone else's accounts"),
        ("dave", "alice", "GetBalance needs the role auditor or customer; dave has the role operator"),
        ("charlie", "alice", "the token was issued to another certificate: log in with this one"),
        (None, "alice", "the token is not valid: log in again"),
    ]


def denials(site, name="audit.log"):
    return [line for line in read(site, name) if line["action"] == "denied"]


def test_a_bank_logs_what_it_denied_and_to_whom(site):
    before = {bank: len(denials(site, f"{bank}.audit.log")) for bank in ("HDFC", "SBI")}
    mallory = site.leaf(PeerKind.CLIENT, "mallory")
    site.call("BankService/GetTotals", node="SBI", files=mallory)
    site.call("BankService/GetBalances", node="SBI", files=site.leaf(PeerKind.BANK, "HDFC"))
    site.stream("BankService/Transact", [write_transact()], node="SBI", files=mallory)
    wait_until(lambda: len(denials(site, "SBI.audit.log")) >= before["SBI"] + 3, "three denials")
    found = [
        (line["rpc"], line["certificate"], line["code"])
        for line in denials(site, "SBI.audit.log")[before["SBI"] :]
    ]
    assert found == [
        ("GetTotals", "payments.test/client/mallory", "PERMISSION_DENIED"),
        ("GetBalances", "payments.test/bank/HDFC", "PERMISSION_DENIED"),
        ("Transact", "payments.test/client/mallory", "PERMISSION_DENIED"),
    ]
    assert len(denials(site, "HDFC.audit.log")) == before["HDFC"]


def test_logins_logouts_and_registrations_are_logged(site):
    token = site.token("charlie", site.shell)
    site.call("PaymentService/Logout", metadata=[("authorization", f"Bearer {token}")])
    found = read(site, "audit.log")
    assert {line["host"] for line in found if line["action"] == "login"} <= {"127.0.0.1", "::1"}
    [*_, ended] = [line["login"] for line in found if line["action"] == "logout" and line["user"] == "charlie"]
    assert [line["user"] for line in found if line["action"] == "login" and line["login"] == ended] == ["charlie"]
    registered = {line["certificate"]: line["address"] for line in found if line["action"] == "register"}
    addresses = {f"payments.test/bank/{bank}": site.nodes.addresses[bank] for bank in ("HDFC", "ICICI", "SBI")}
    assert registered == addresses
