"""A thief who has the old password and a live session of a user with a passkey calls every method of the gateway.

The running gateway lists its methods. A method that the access rules open to the thief fails these tests until it
is classified here, and every other method must be denied.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_network
from types import SimpleNamespace
from urllib.parse import quote
from uuid import uuid4

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass
from google.rpc.status_pb2 import Status
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

import nodes.gateway.main  # noqa: F401 - it registers the descriptors of all services
from interbank.api_key_format import api_key_id
from interbank.deadlines import deadlines
from interbank.names import PeerKind, format_transaction_id
from interbank.v1 import checkout_pb2, feed_pb2, payment_pb2, replica_pb2
from interbank.v1.feed_pb2_grpc import FeedServiceStub
from nodes.core.roles import Role
from nodes.core.users.registry import Merchant
from nodes.rpc.context import FORWARDED_FOR_KEY, PASSKEY_CREDENTIAL_KEY
from nodes.rpc.errors import STATUS_KEY
from nodes.rpc.interceptors.access_control import load_access_rules
from nodes.rpc.interceptors.base import find_method
from tests.integration.security.target import CODE, AttackTarget, CallResult, bearer, result_of
from tests.support.authenticator import Authenticator, read_challenge
from tests.support.registry import banks_request, declare
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ORIGIN = "https://pay.example"
TERMS = {"per_charge_minor": 5, "per_period_minor": 50, "period": checkout_pb2.PERIOD_DAY}
CHALLENGED = "a challenge"
PAIR, WATCH, ASK = "ApiKeyService/PairTill", "FeedService/WatchTill", "CheckoutService/CreatePaymentRequest"
CANCEL, UNDO = "CheckoutService/CancelPaymentRequest", "CheckoutService/UndoSale"
PAYEE = {"iban": "DE02120300000000202051", "holder": "Mallory"}
NEW_CODE = {"name": "Lena", "scopes": ["SCOPE_PAIRING"], "expires_in": {"seconds": 600}}


def names(text):
    return set(text.split())


WITHOUT_SESSION = names("""
    Health/Check Health/List Health/Watch ServerReflection/ServerReflectionInfo NodeService/GetStatus
    ClockService/GetTime CertificateService/GetCertificate CertificateService/UpdateRevocations
    AdminService/MatchUsers CheckoutService/CheckLinks CheckoutService/GetCheckout PaymentService/Login
    OidcService/ListProviders OidcService/BeginLogin OidcService/CompleteLogin
    PasskeyService/BeginPasskeyLogin PasskeyService/CompletePasskeyLogin
    ActivationService/CheckActivation ActivationService/Activate ActivationService/RequestLink
""")
READS = names("""
    PaymentService/ListSessions PaymentService/GetPayment PaymentService/ListPayments PaymentService/GetBalance
    CheckoutService/GetPaymentRequest CheckoutService/ListPaymentRequests CheckoutService/GetOwnCheckout
    CheckoutService/GetMandate CheckoutService/ListMandates ApiKeyService/ListApiKeys ApiKeyService/CheckScope
    FeedService/ListEvents FeedService/WatchEvents FeedService/GetStatements FileService/ResolveAccounts
    FileService/CheckFunds FileService/FindOutcomes OperatorService/TracePayment PasskeyService/ListPasskeys
    ApiKeyService/GetCurrentApiKey FeedService/GetDailySales PaymentService/LookUpPayee
    CashService/ListDrawers PayoutService/GetPayoutStatus PaymentGroupService/GetPaymentGroup
""")
LOGOUT, ACCEPT = "PaymentService/Logout", "ProposalService/AcceptProposal"
PROTECTIVE = names("""
    OperatorService/RetryInDoubt OperatorService/AuthorizeChaos ProposalService/RejectProposal
    PayoutService/ConfirmAccount
    PayoutService/PlanPayoutRun PayoutService/DownloadPayoutFile PaymentRecallService/RejectPaymentRecall
""")
"""What an operator's session can do without the passkey."""
_WHY = {"reason": "why", "operator_password": "dave123"}
_DEPOSIT = {"kind": "TRANSACTION_KIND_DEPOSIT", "account": "bob@HDFC", "amount_minor": 5, "currency": "INR"}
CHANGE_ACCOUNT = "AccountService/ChangeAccount"
OPERATOR_CHANGES = {
    CHANGE_ACCOUNT: [{"payment_id": str(uuid4()), "memo": "why", **_DEPOSIT}],
    "CashService/HandInCash": [{"account": "bob@HDFC", "amount_minor": 5, "reason": "why"}],
    "CashService/MarkCash": [
        {"transaction_ids": [format_transaction_id(bytes(16), "@operator")], "reason": "why"}
    ],
    "CashService/ResizeFloat": [
        {"payment_id": str(uuid4()), "account": "bob@HDFC", "float_minor": 5, "reason": "why"}
    ],
    "SettlementService/SettleWindow": [{"number": 1, "reference": "RTGS"}],
    "SettlementService/SettleDebt": [{"number": 1, "debtor": "ICICI", "creditor": "HDFC", "reference": "RTGS"}],
    "PayoutService/SetPayoutDestination": [{"user": "bob", "reason": "why", **PAYEE}],
    "AdminService/AddUser": [
        {"name": "mallory", "role": role, "invite": True, **_WHY} for role in (Role.CUSTOMER, Role.OPERATOR)
    ],
    "AdminService/ImportUsers": [
        {"members": [{"name": "mole", "bank": "HDFC", "opening_minor": 1}], "reason": "why"}
    ],
    "AdminService/OffboardUsers": [{"leavers": [{"name": "bob"}], "reason": "why", "idempotency_key": "all"}],
    "AdminService/OffboardUser": [{"name": "bob", "reason": "why", "idempotency_key": "leave"}],
    "AdminService/ChangeUser": [
        {"name": "bob", **_WHY, **change}
        for change in (
            {"invite": True},
            {"name": "alice", "invite": True},
            {"name": "eve", "role": Role.OPERATOR},
            {"name": "eve", "accounts": [{"bank": "HDFC", "opening_minor": 5}]},
            {"is_disabled": False},
            {"remove_merchant": True},
            {"remove_per_payment_limit": True},
            {"limits": {"per_day_minor": 10**9}},
            {"merchant": {"name": "Other", "origins": ["https://evil.example"]}},
        )
    ],
}
"""Valid requests for the methods that validate a request before they ask for the passkey."""


class Gateway:
    """Calls the gateway with the console's certificate. A method is named ``Service/Method``."""

    def __init__(self, target):
        self.target, self.console = target, target.leaf(PeerKind.CLIENT, "console")
        self._channel = target.channel("gateway", self.console)
        self._hosts = ip_network("10.0.0.0/8").hosts()
        [listed] = ServerReflectionStub(self._channel).ServerReflectionInfo(
            iter([ServerReflectionRequest(list_services="")])
        )
        services = {service.name for service in listed.list_services_response.service}
        rules = load_access_rules(services | {"grpc.reflection.v1alpha.ServerReflection"})
        self._paths = {path.rpartition(".")[2]: path for path in rules}
        identity = target.authority.identity(PeerKind.CLIENT, "console")
        self.rules = {rpc: rules[path].for_identity(identity) for rpc, path in self._paths.items()}

    def open_to(self, role):
        return {
            rpc
            for rpc, rule in self.rules.items()
            if PeerKind.CLIENT in rule.peers
            and (role in rule.roles or not rule.roles)
            and not rule.only_through_api
        }

    def call(self, token, rpc, fields=(), credential=""):
        """Return the error or the first response. Any kind of method can be called as a stream."""
        method = find_method(self._paths[rpc])
        request = GetMessageClass(method.input_type)(**dict(fields)).SerializeToString()
        # Each call comes from another address, so that the limit on failed logins never answers instead.
        metadata = [
            *bearer(token),
            (PASSKEY_CREDENTIAL_KEY, credential),
            (FORWARDED_FOR_KEY, str(next(self._hosts))),
        ]
        call = self._channel.stream_stream(self._paths[rpc])(
            iter([request]), timeout=DEADLINE_S, metadata=metadata
        )
        try:
            return CallResult(CODE.OK, "", [GetMessageClass(method.output_type).FromString(next(call))])
        except grpc.RpcError as error:
            return result_of(error)
        finally:
            call.cancel()

    def ask(self, token, rpc, device=None, **fields):
        """Return the response of a call that must succeed, and that ``device`` confirms."""
        result = self.call(token, rpc, fields)
        if device:
            result = self.call(token, rpc, fields, device.sign(result.challenge))
        assert result.code is CODE.OK, (rpc, result)
        return result.responses[0]

    def log_in(self, user):
        return self.ask("", "PaymentService/Login", user=user, password=f"{user}123")

    def log_in_with(self, device):
        options = self.ask("", "PasskeyService/BeginPasskeyLogin", origin=ORIGIN).challenge.options
        return self.ask("", "PasskeyService/CompletePasskeyLogin", credential=device.sign(options)).login

    def add_passkey(self, token, known=None, password=""):
        device, fields = Authenticator(ORIGIN), {"origin": ORIGIN, "name": "Key", "password": password}
        begun = self.ask(token, "PasskeyService/BeginPasskeyRegistration", known, **fields)
        return device, self.ask(
            token, "PasskeyService/AddPasskey", credential=device.create(begun.options), name="Key"
        )


def outcome(result):
    return CHALLENGED if result.challenge else result.code


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with RunningNodes(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.banks = {"HDFC": cluster.banks["HDFC"]}
        del cluster.users["charlie"]
        cluster.users["priya"] = declare("priya", Role.OPERATOR)
        for name in ("alice", "bob"):
            cluster.declare(name, accounts={"HDFC": 1000}, merchant=Merchant(name))
        cluster.users["cafe"] = declare("cafe", Role.CUSTOMER)
        cluster.declare("cafe", accounts={"HDFC": 1000}, merchant=Merchant("cafe"))
        cluster.spawn("gateway", f"--console-origin={ORIGIN}", "--require-staff-passkeys")
        cluster.start("HDFC")
        cluster.wait_ready("gateway")
        target = AttackTarget(cluster)
        yield Gateway(target)
        target.close()


def new_id():
    return {"payment_id": str(uuid4())}


def payment(payer="alice", payee="bob"):
    accounts = {"payer_account": f"{payer}@HDFC", "payee_account": f"{payee}@HDFC"}
    return {**new_id(), **accounts, "amount_minor": 5, "currency": "INR"}


def payment_request(payee, **fields):
    return {
        "request_id": str(uuid4()),
        "payee_account": f"{payee}@HDFC",
        "amount_minor": 5,
        "currency": "INR",
        **fields,
    }


def approval(payer, link, **fields):
    return {**new_id(), "link": link, "payer_account": f"{payer}@HDFC", "password": f"{payer}123", **fields}


@pytest.fixture(scope="module")
def alice(gateway):
    """Give alice a payment, holds, mandates, an API key and two passkeys, and return the requests of her thief."""

    def link(token, payee, **fields):
        created = gateway.ask(token, "CheckoutService/CreatePaymentRequest", **payment_request(payee, **fields))
        return created.payment_request.url

    def grant(token, payer, url):
        fields = approval(payer, url, grants_mandate=True)
        return gateway.ask(token, "CheckoutService/Approve", **fields).payment.mandate_id

    bob, old = gateway.log_in("bob").token, gateway.log_in("alice").token
    paid = gateway.ask(bob, "PaymentService/Pay", **payment("bob", "alice")).transaction_id
    holds = [gateway.ask(bob, "PaymentService/Authorize", **payment("bob", "alice")).payment for _ in range(2)]
    received = grant(bob, "bob", link(old, "alice", mandate=TERMS))
    granted = grant(old, "alice", link(bob, "bob", mandate=TERMS))
    device, first = gateway.add_passkey(old, password="alice123")
    _, second = gateway.add_passkey(first.login.token, device)
    new_key = {"name": "Shop", "scopes": ["SCOPE_READ"], "password": "alice123"}
    key = gateway.ask(first.login.token, "ApiKeyService/CreateApiKey", device, **new_key).api_key
    own_request, sale = payment_request("alice"), gateway.ask(first.login.token, ASK, **payment_request("alice"))
    gateway.ask(bob, "CheckoutService/Approve", **approval("bob", sale.payment_request.url))
    return SimpleNamespace(
        login=first.login,
        old_token=old,
        device=device,
        needs_passkey=[
            ("PaymentService/Pay", payment()),
            ("PaymentService/Authorize", payment()),
            ("PaymentService/Refund", {**new_id(), "original_id": paid}),
            (UNDO, {"request_id": sale.payment_request.request_id}),
            ("PaymentService/Capture", {**new_id(), "original_id": holds[0].transaction_id}),
            ("PaymentService/Void", {**new_id(), "original_id": holds[1].transaction_id}),
            ("CheckoutService/Charge", {**new_id(), "mandate_id": received, "amount_minor": 5}),
            ("CheckoutService/Approve", approval("alice", link(bob, "bob"))),
            ("CheckoutService/Approve", approval("alice", link(bob, "bob", mandate=TERMS), grants_mandate=True)),
            ("ApiKeyService/CreateApiKey", new_key),
            ("ApiKeyService/CreateApiKey", NEW_CODE),
            ("WebhookService/ConfirmEndpointChange", {"change": "create", "password": "alice123"}),
            ("PasskeyService/BeginPasskeyRegistration", {"origin": ORIGIN, "name": "Key", "password": "alice123"}),
            ("PasskeyService/RemovePasskey", {"id": second.passkey.id}),
        ],
        # These move no money and give no access. The thief can only be a nuisance with them.
        session_suffices={
            "CheckoutService/CreatePaymentRequest": own_request,
            "CheckoutService/CancelPaymentRequest": {"request_id": own_request["request_id"]},
            "CheckoutService/RevokeMandate": {"mandate_id": granted},
            "ApiKeyService/RevokeApiKey": {"id": key.id},
            "PasskeyService/RenamePasskey": {"id": first.passkey.id, "name": "Other"},
            "FileService/RegisterFile": {"name": "salaries", "sha256": bytes(32)},
            "PayoutService/CancelPayoutRequest": {},
        },
    )


def holdings(gateway, token):
    """Return the balances with their holds, the mandates, the API keys and the passkeys."""
    methods = names("""
        PaymentService/GetBalance CheckoutService/ListMandates
        ApiKeyService/ListApiKeys PasskeyService/ListPasskeys
    """)
    return {rpc: gateway.ask(token, rpc) for rpc in methods}


def forward_payment(gateway, token, fields, credential=""):
    """Return the outcome of Pay in a batch of the HTTP API, where a payment usually skips the interceptors."""
    certificate = f'Cert="{quote(gateway.console.certificate.read_bytes())}"'
    metadata = [*bearer(token)[0], "x-forwarded-client-cert", certificate, PASSKEY_CREDENTIAL_KEY, credential]
    request = payment_pb2.PayRequest(**fields).SerializeToString()
    call = {"method": "/interbank.v1.PaymentService/Pay", "metadata": metadata, "request": request}
    batch, api = replica_pb2.ForwardRequest(calls=[call]), gateway.target.leaf(PeerKind.API)
    responses = gateway.target.stream("ReplicaService/Forward", [batch], files=api).responses
    [result] = replica_pb2.ForwardResponse.FromString(responses[-1]).results
    challenge = read_challenge([(STATUS_KEY, result.status)])
    code = next(code for code in CODE if code.value[0] == Status.FromString(result.status).code)
    return CallResult(code, "", [result.response], challenge)


@pytest.fixture(scope="module")
def cafe(gateway):
    return gateway.log_in("cafe").token


def new_code(gateway, cafe):
    return gateway.ask(cafe, "ApiKeyService/CreateApiKey", password="cafe123", **NEW_CODE).secret


def test_a_till_and_its_code_are_denied_every_other_method(gateway, cafe):
    till = gateway.ask(new_code(gateway, cafe), PAIR).secret
    for key, allowed in (new_code(gateway, cafe), {PAIR}), (till, {WATCH, ASK, CANCEL, UNDO}):
        for rpc in sorted(gateway.rules.keys() - WITHOUT_SESSION - allowed):
            assert (rpc, gateway.call(key, rpc).code) == (rpc, CODE.PERMISSION_DENIED)


def test_a_till_revokes_only_itself(gateway, cafe):
    till, other = (gateway.ask(new_code(gateway, cafe), PAIR).secret for _ in range(2))
    for key, code in (other, CODE.PERMISSION_DENIED), (till, CODE.OK):
        assert gateway.call(till, "ApiKeyService/RevokeApiKey", {"id": api_key_id(key)}).code is code
    assert [gateway.call(key, WATCH).code for key in (till, other)] == [CODE.UNAUTHENTICATED, CODE.OK]


def test_a_till_has_eight_streams_and_takes_none_from_another_till(gateway, cafe):
    till, other = (gateway.ask(new_code(gateway, cafe), PAIR).secret for _ in range(2))
    watch = gateway.target.channel("gateway", gateway.console).unary_stream(f"/interbank.v1.{WATCH}")
    with ExitStack() as streams:
        for _ in range(8):
            next(stream := watch(b"", timeout=DEADLINE_S, metadata=tuple(bearer(till))))
            streams.callback(stream.cancel)
        assert [gateway.call(key, WATCH).code for key in (till, other)] == [CODE.RESOURCE_EXHAUSTED, CODE.OK]
    wait_until(lambda: gateway.call(till, WATCH).code is CODE.OK, "a free stream")


def test_only_the_console_reads_names_on_a_statement_or_a_till(gateway, cafe):
    till = gateway.ask(new_code(gateway, cafe), PAIR).secret
    paid = gateway.ask(gateway.log_in("bob").token, "PaymentService/Pay", **payment("bob", "cafe"))
    assert gateway.ask(till, WATCH).payer_names == {paid.transaction_id: "bob"}
    feed = FeedServiceStub(gateway.target.channel("gateway", gateway.target.shell))
    view = next(feed.WatchTill(feed_pb2.WatchTillRequest(), timeout=DEADLINE_S, metadata=tuple(bearer(till))))
    assert (dict(view.payer_names), view.payments[0].payer_account) == ({}, "")
    key = gateway.ask(cafe, "ApiKeyService/CreateApiKey", password="cafe123", name="Books", scopes=["SCOPE_READ"])
    for has_names, code in (False, CODE.OK), (True, CODE.PERMISSION_DENIED):
        query = feed_pb2.GetStatementsRequest(include_person_names=has_names)
        assert (
            gateway.target.stream("FeedService/GetStatements", [query], metadata=bearer(key.secret)).code is code
        )


def test_a_code_is_short_lived_has_no_other_scope_and_pairs_one_till_in_a_race(gateway, cafe):
    for change in (
        {"expires_in": None},
        {"expires_in": {"seconds": 601}},
        {"scopes": ["SCOPE_TILL"]},
        {"scopes": ["SCOPE_PAIRING", "SCOPE_READ"]},
    ):
        assert gateway.call(cafe, "ApiKeyService/CreateApiKey", NEW_CODE | change).code is CODE.INVALID_ARGUMENT
    assert gateway.call(cafe, "ApiKeyService/CreateApiKey", NEW_CODE).code is CODE.PERMISSION_DENIED
    code = new_code(gateway, cafe)
    assert not gateway.ask(code, PAIR, validate_only=True).secret
    with ThreadPoolExecutor() as pool:
        outcomes = sorted(pool.map(lambda _: gateway.call(code, PAIR).code.name, range(4)))
    assert outcomes == ["OK", *3 * ["UNAUTHENTICATED"]]


def test_a_till_asks_only_for_an_amount_and_cannot_reach_the_requests_of_its_owner(gateway, cafe):
    till, sale = gateway.ask(new_code(gateway, cafe), PAIR).secret, payment_request("cafe")
    for change in (
        {"mandate": TERMS},
        {"return_url": ORIGIN},
        {"is_manual_capture": True},
        {"end_to_end_id": "order-1"},
        {"payee_account": "bob@HDFC"},
        {"expires_in": {"seconds": 3601}},
    ):
        assert gateway.call(till, ASK, sale | change).code is CODE.PERMISSION_DENIED, change
    owners = gateway.ask(cafe, ASK, **sale).payment_request
    assert not gateway.ask(till, WATCH, request_id=sale["request_id"]).HasField("sale")
    [url] = {gateway.ask(till, ASK, **sale).payment_request.url for _ in range(2)}
    assert gateway.ask(till, WATCH, request_id=sale["request_id"]).sale.url == url != owners.url


def test_a_till_cancels_only_its_own_requests_and_does_not_learn_who_paid_one(gateway, cafe):
    till, other = (gateway.ask(new_code(gateway, cafe), PAIR).secret for _ in range(2))
    sale, paid = payment_request("cafe"), payment_request("cafe")
    foreign = [gateway.ask(key, ASK, **sale).payment_request for key in (cafe, other)]
    for name in (name for request in foreign for name in (request.request_id, request.transaction_id)):
        assert gateway.call(till, CANCEL, {"request_id": name}).code is CODE.NOT_FOUND
    gateway.ask(till, ASK, **sale)
    ended = gateway.ask(till, CANCEL, request_id=sale["request_id"]).payment_request
    assert ended.status == checkout_pb2.PAYMENT_REQUEST_STATUS_CANCELLED
    for request in foreign:
        found = gateway.ask(cafe, "CheckoutService/GetPaymentRequest", request_id=request.request_id)
        assert found.payment_request.status == checkout_pb2.PAYMENT_REQUEST_STATUS_OPEN

    link = gateway.ask(till, ASK, **paid).payment_request.url
    gateway.ask(gateway.log_in("bob").token, "CheckoutService/Approve", **approval("bob", link))
    ended = gateway.ask(till, CANCEL, request_id=paid["request_id"]).payment_request
    assert (ended.status, ended.payer_account) == (checkout_pb2.PAYMENT_REQUEST_STATUS_PAID, "")
    assert ended == gateway.ask(till, WATCH, request_id=paid["request_id"]).sale


def test_a_till_that_repeats_a_paid_sale_learns_no_more_than_by_watching_it(gateway, cafe):
    till, sale = gateway.ask(new_code(gateway, cafe), PAIR).secret, payment_request("cafe")
    link = gateway.ask(till, ASK, **sale).payment_request.url
    gateway.ask(gateway.log_in("bob").token, "CheckoutService/Approve", **approval("bob", link))
    repeated = gateway.ask(till, ASK, **sale).payment_request
    assert repeated == gateway.ask(till, WATCH, request_id=sale["request_id"]).sale
    assert (repeated.captured_minor, repeated.payer_account) == (repeated.amount_minor, "")


def test_a_till_sees_only_what_its_stall_has_received_since_the_pairing(gateway, cafe):
    bob = gateway.log_in("bob").token
    gateway.ask(bob, "PaymentService/Pay", **payment("bob", "cafe"))
    till = gateway.ask(new_code(gateway, cafe), PAIR).secret
    spent = gateway.ask(cafe, "PaymentService/Pay", **payment("cafe", "bob")).transaction_id
    gateway.ask(bob, "PaymentService/Refund", **new_id(), original_id=spent)
    gateway.ask(bob, "PaymentService/Pay", **payment("bob", "alice"))
    private = {"description": "private", "end_to_end_id": "private", "metadata": {"note": "private"}}
    link = gateway.ask(cafe, ASK, **payment_request("cafe", **private)).payment_request.url
    paid = gateway.ask(bob, "CheckoutService/Approve", **approval("bob", link)).payment
    view = gateway.ask(till, WATCH, shift_started_at={"seconds": 1})
    assert [each.transaction_id for each in view.payments] == [paid.transaction_id]
    assert (view.shift.count, view.shift.amount_minor, "private" in str(view)) == (0, "0", False)
    assert not gateway.ask(till, WATCH, shift_started_at={"seconds": 2**62}).shift.count


def test_a_shift_counts_only_its_tills_sales_and_their_refunds(gateway, cafe):
    bob, tills = gateway.log_in("bob").token, [gateway.ask(new_code(gateway, cafe), PAIR).secret for _ in range(2)]
    for till, refund_minor in zip(tills, (1, 2), strict=True):
        link = gateway.ask(till, ASK, **payment_request("cafe")).payment_request.url
        paid = gateway.ask(bob, "CheckoutService/Approve", **approval("bob", link)).payment.transaction_id
        refund = {**new_id(), "original_id": paid, "amount_minor": refund_minor, "currency": "INR"}
        gateway.ask(cafe, "PaymentService/Refund", **refund)
    shifts = [gateway.ask(till, WATCH).shift for till in tills]
    assert [(shift.count, shift.amount_minor) for shift in shifts] == [(1, "4"), (1, "3")]


def test_an_old_password_and_a_live_session_move_no_money_and_create_no_access(gateway, alice):
    session, thief = alice.login.token, Authenticator(ORIGIN)
    thief.credential_id, thief.user_handle = alice.device.credential_id, alice.device.user_handle
    login_options = gateway.ask("", "PasskeyService/BeginPasskeyLogin", origin=ORIGIN).challenge.options
    own_options = gateway.ask(
        gateway.log_in("bob").token,
        "PasskeyService/BeginPasskeyRegistration",
        origin=ORIGIN,
        name="x",
        password="bob123",
    ).options
    old_password = {"user": "alice", "password": "alice123"}
    refused = [
        ("PaymentService/Login", old_password, CODE.UNAUTHENTICATED),
        ("PaymentService/Login", old_password | {"new_password": "a thief's own words"}, CODE.UNAUTHENTICATED),
        (PAIR, {}, CODE.PERMISSION_DENIED),
        (WATCH, {}, CODE.PERMISSION_DENIED),
        ("PayoutService/RequestPayout", PAYEE | {"password": "alice123"}, CODE.PERMISSION_DENIED),  # a merchant
        ("PaymentService/PayMany", {"payments": [payment()]}, CODE.PERMISSION_DENIED),
        ("PaymentGroupService/PayGroup", {"idempotency_key": "loot"}, CODE.PERMISSION_DENIED),
        ("PasskeyService/CompletePasskeyLogin", {"credential": thief.sign(login_options)}, CODE.PERMISSION_DENIED),
        (
            "PasskeyService/AddPasskey",
            {"credential": Authenticator(ORIGIN).create(own_options), "name": "x"},
            CODE.PERMISSION_DENIED,
        ),
    ]
    attacks = [*refused, *((rpc, fields, CHALLENGED) for rpc, fields in alice.needs_passkey)]
    classified = WITHOUT_SESSION | READS | {LOGOUT, *alice.session_suffices, *(rpc for rpc, _, _ in attacks)}
    assert gateway.open_to(Role.CUSTOMER) == classified
    before = holdings(gateway, session), gateway.target.state()

    for token in (session, alice.login.approval_token):
        for rpc in sorted(gateway.rules.keys() - classified):
            assert (rpc, gateway.call(token, rpc).code) == (rpc, CODE.PERMISSION_DENIED)
        for rpc in sorted(WITHOUT_SESSION | READS):
            gateway.call(token, rpc)
        for rpc, fields, expected in attacks:
            is_denied = token != session and gateway.rules[rpc].roles and rpc != "CheckoutService/Approve"
            result = gateway.call(token, rpc, fields)
            assert (rpc, outcome(result)) == (rpc, CODE.PERMISSION_DENIED if is_denied else expected)
            if result.challenge:
                # In another stolen session, so that the limit on failed confirmations never answers instead.
                login = gateway.log_in_with(alice.device)
                stolen = login.token if token == session else login.approval_token
                forged = gateway.call(stolen, rpc, fields, thief.sign(gateway.call(stolen, rpc, fields).challenge))
                gateway.ask(stolen, LOGOUT)
                assert "not accepted" in forged.details, (rpc, forged)
    for rpc, fields in alice.session_suffices.items():
        assert gateway.call(alice.login.approval_token, rpc, fields).code is CODE.PERMISSION_DENIED
    assert gateway.call(alice.old_token, "PaymentService/Pay", payment()).code is CODE.UNAUTHENTICATED
    assert outcome(forward_payment(gateway, session, payment())) == CHALLENGED
    assert outcome(forward_payment(gateway, alice.login.approval_token, payment())) is CODE.PERMISSION_DENIED
    assert (holdings(gateway, session), gateway.target.state()) == before

    for rpc, fields in alice.session_suffices.items():
        gateway.ask(session, rpc, **fields)
    # A retry needs no passkey, so the thief tries to pass a payment off as a retry of the payment request.
    known_id = alice.session_suffices["CheckoutService/CreatePaymentRequest"]["request_id"]
    assert gateway.call(session, "PaymentService/Pay", payment() | {"payment_id": known_id}).code is not CODE.OK
    assert gateway.ask(session, "PaymentService/GetBalance") == before[0]["PaymentService/GetBalance"]

    # Only the passkey was missing from the thief's requests. The last of them ends the session.
    fields = payment()
    signed = alice.device.sign(forward_payment(gateway, session, fields).challenge)
    [response] = forward_payment(gateway, session, fields, signed).responses
    assert payment_pb2.PayResponse.FromString(response).outcome == payment_pb2.OUTCOME_COMMITTED
    for rpc, fields in alice.needs_passkey:
        response = gateway.ask(session, rpc, alice.device, **fields)
        transaction = getattr(response, "payment", response)
        assert getattr(transaction, "outcome", payment_pb2.OUTCOME_COMMITTED) == payment_pb2.OUTCOME_COMMITTED


def propose_deposit(gateway):
    """Require a second approver from now on, and return the id of a proposal of the operator priya."""
    with gateway.target.nodes.admin() as admin:
        admin.call(
            banks_request(gateway.target.nodes._addressed_banks(), second_approver=True), deadlines.slow_call_s
        )
    device, added = gateway.add_passkey(gateway.log_in("priya").token, password="priya123")
    deposit = partial(gateway.call, added.login.token, CHANGE_ACCOUNT, *OPERATOR_CHANGES[CHANGE_ACCOUNT])
    deposit(device.sign(deposit().challenge))
    [proposal] = gateway.ask(added.login.token, "ProposalService/ListProposals").proposals
    return proposal.id


@pytest.mark.parametrize(("user", "role"), [("dave", Role.OPERATOR), ("eve", Role.AUDITOR)])
def test_staff_can_only_add_the_required_passkey_and_then_change_nothing_else_without_it(gateway, user, role):
    paid = gateway.ask(gateway.log_in("bob").token, "PaymentService/Pay", **payment("bob", "alice"))
    reversal = {**new_id(), "original_id": paid.transaction_id, "memo": "why"}
    requests = OPERATOR_CHANGES | {"AccountService/ReversePayment": [reversal]}
    login, before = gateway.log_in(user), gateway.target.state()[0]
    allowed = names("""
        PaymentService/Logout PaymentService/ListSessions
        PasskeyService/ListPasskeys PasskeyService/BeginPasskeyRegistration PasskeyService/AddPasskey
    """)
    assert {rpc for rpc, rule in gateway.rules.items() if rule.before_required_passkey} == allowed
    for rpc in sorted(gateway.rules.keys() - WITHOUT_SESSION - allowed):
        results = [gateway.call(token, rpc) for token in (login.token, login.approval_token)]
        assert (rpc, {result.code for result in results}) == (rpc, {CODE.PERMISSION_DENIED})
        assert rpc not in gateway.open_to(role) or "requires a passkey" in results[0].details
    assert gateway.ask(login.token, "PaymentService/ListSessions").must_add_passkey

    session = gateway.add_passkey(login.token, password=f"{user}123")[1].login.token
    assert gateway.ask(session, "AdminService/ListUsers").users
    changes = sorted(gateway.open_to(role) - gateway.open_to(Role.AUDITOR) - PROTECTIVE - {ACCEPT})
    for rpc in changes:
        for fields in requests.get(rpc, [{}]):
            assert (rpc, fields, outcome(gateway.call(session, rpc, fields))) == (rpc, fields, CHALLENGED)
    if changes:
        assert outcome(gateway.call(session, ACCEPT, {"id": propose_deposit(gateway)})) == CHALLENGED
        # Not even the lock, which needs no second approver, happens without the passkey.
        securing = gateway.call(session, "AdminService/SecureUser", {"name": "priya", "reason": "why"})
        [priya] = gateway.ask(session, "AdminService/ListUsers", prefix="priya").users
        assert (outcome(securing), priya.is_disabled, len(priya.passkeys)) == (CHALLENGED, False, 1)
    assert gateway.target.state()[0] == before
