"""Attacks on identity, tokens and roles, from outside and with misused certificates.

Each is rejected with the code in its row, reveals no internals, and changes no ledger. Attacks that take more than
one call follow the table. Revocation is tested in tests/integration/nodes, and the interceptors one by one in
tests/unit/nodes/rpc.
"""

import hmac
import signal
import ssl
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from interbank.names import PeerKind
from interbank.v1 import bank_pb2, checkout_pb2, payment_pb2, payout_pb2, registry_pb2
from nodes.core.models import DecisionMessage
from tests.integration.security.target import (
    CODE,
    AttackTarget,
    CallResult,
    bearer,
    credentials,
    result_of,
    transact_request,
    votes_from_proto,
)
from tests.support.credentials import CLUSTER, Authority, encode_part, read_token, sign_token
from tests.support.logs import read_lines
from tests.support.prepares import altered, make_prepare
from tests.support.raw_http2 import (
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RawConnection,
    call_headers,
    frame,
)
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LOGIN = "PaymentService/Login"
PAY = "PaymentService/Pay"
BALANCE = "PaymentService/GetBalance"
ENROL = "CustomerService/EnrolCustomers"
CHECKOUT = [
    f"CheckoutService/{each.name}" for each in checkout_pb2.DESCRIPTOR.services_by_name["CheckoutService"].methods
]


# -- failed TLS handshakes -----------------------------------------------------


def no_certificate(target: AttackTarget) -> CallResult:
    return dial(target, grpc.ssl_channel_credentials(target.authority.ca.read_bytes()))


def certificate_of_another_authority(target: AttackTarget) -> CallResult:
    other = Authority(target.nodes.folder / "other")
    files = other.leaf(other.identity(PeerKind.CLIENT, "shell"))
    files = type(files)(target.authority.ca, files.certificate, files.key)
    return dial(target, credentials(files))


def custom_certificate(**wrong: Any) -> Callable[[AttackTarget], CallResult]:
    return lambda target: dial(target, credentials(target.custom_leaf(**wrong)))


def no_tls(target: AttackTarget) -> CallResult:
    return dial(target, None)


def old_tls(target: AttackTarget) -> CallResult:
    """Offer TLS 1.1 at most: the handshake must fail, although the same connection with TLS 1.2 succeeds."""
    with target.tls_socket("gateway") as tls:
        assert tls.version() in ("TLSv1.2", "TLSv1.3")
    context = target.tls_context()
    context.set_ciphers("ALL:@SECLEVEL=0")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    try:
        with target.tls_socket("gateway", context):
            return CallResult(CODE.OK, "", [])
    except ssl.SSLError, ConnectionError:
        return CallResult(CODE.UNAVAILABLE, "", [])


def dial(target: AttackTarget, tls: Any) -> CallResult:
    with target.open_channel("gateway", tls) as channel:
        request = payment_pb2.LoginRequest(user="alice", password="alice123").SerializeToString()
        try:
            channel.unary_unary(f"/interbank.v1.{LOGIN}")(request, timeout=10)
        except grpc.RpcError as error:
            return result_of(error)
        return CallResult(CODE.OK, "", [])


# -- misused certificates of this cluster --------------------------------------


def bank_as_another(target: AttackTarget) -> CallResult:
    request = registry_pb2.RegisterBankRequest(name="SBI", address="localhost:1")
    return target.call("RegistryService/RegisterBank", request, files=target.leaf(PeerKind.BANK, "HDFC"))


def call(
    rpc: str, kind: PeerKind, name: str = "", *, node: str = "gateway"
) -> Callable[[AttackTarget], CallResult]:
    return lambda target: target.call(rpc, files=target.leaf(kind, name), node=node)


def call_as(rpc: str, user: str) -> Callable[[AttackTarget], CallResult]:
    return lambda target: target.call(rpc, metadata=target.as_user(user))


def transact_as(kind: PeerKind, name: str) -> Callable[[AttackTarget], CallResult]:
    request = transact_request(decisions=[DecisionMessage(bytes(16), "alice", 1, commit=True)])
    return lambda target: target.stream(
        "BankService/Transact", [request], node="SBI", files=target.leaf(kind, name)
    )


def gateway_of_another_name(target: AttackTarget) -> CallResult:
    files = target.custom_leaf(uris=[f"spiffe://{CLUSTER}/gateway/other"])
    return target.stream("BankService/Transact", [bank_pb2.TransactRequest(epoch=99)], node="SBI", files=files)


def gateway_of_another_cluster(target: AttackTarget) -> CallResult:
    files = target.custom_leaf(uris=["spiffe://elsewhere.test/gateway"])
    return target.stream("BankService/Transact", [bank_pb2.TransactRequest(epoch=99)], node="SBI", files=files)


# -- tokens --------------------------------------------------------------------


def with_another_certificate(target: AttackTarget) -> CallResult:
    return target.call(BALANCE, files=target.leaf(PeerKind.CLIENT, "other"), metadata=target.as_user("alice"))


def pay_from_anothers_account(target: AttackTarget) -> CallResult:
    return target.call(PAY, pay(payer="bob@HDFC", payee="alice@ICICI"), metadata=target.as_user("alice"))


def forged(
    make: Callable[[AttackTarget, dict[str, Any], dict[str, Any]], str],
) -> Callable[[AttackTarget], CallResult]:
    """Return an attack that calls with a token made from the header and claims of a valid one."""

    def attack(target: AttackTarget) -> CallResult:
        return target.call(BALANCE, metadata=bearer(make(target, *read_token(target.token("alice")))))

    return attack


def signed(**change: Any) -> Callable[[AttackTarget], CallResult]:
    """Return an attack with changed claims and a valid signature, as if the key had been stolen."""
    return forged(lambda target, header, claims: sign_token(header, claims | change, target.token_key))


def unsigned(target: AttackTarget, header: dict[str, Any], claims: dict[str, Any]) -> str:
    return f"{encode_part(header | {'alg': 'none'})}.{encode_part(claims)}."


def keyed_with_public_data(target: AttackTarget, header: dict[str, Any], claims: dict[str, Any]) -> str:
    public = target.token_key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    text = f"{encode_part(header | {'alg': 'HS256'})}.{encode_part(claims)}"
    return f"{text}.{encode_part(hmac.digest(public, text.encode(), 'sha256'))}"


def signed_with_another_key(target: AttackTarget, header: dict[str, Any], claims: dict[str, Any]) -> str:
    return sign_token(header, claims, ec.generate_private_key(ec.SECP256R1()))


# -- debug services, paths and log injection -----------------------------------


def unknown(rpc: str) -> Callable[[AttackTarget], CallResult]:
    return lambda target: target.call(rpc, files=target.operator)


def reflect(**wrong: Any) -> Callable[[AttackTarget], CallResult]:
    def attack(target: AttackTarget) -> CallResult:
        rpc = "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
        request = ServerReflectionRequest(list_services="")
        assert target.call(rpc, request).code is CODE.OK
        return target.call(rpc, request, files=target.custom_leaf(**wrong))

    return attack


def traversing_name(target: AttackTarget) -> CallResult:
    files = target.custom_leaf(uris=[f"spiffe://{CLUSTER}/bank/..%2f..%2fgateway"])
    request = registry_pb2.RegisterBankRequest(name="../../gateway", address="localhost:1")
    return target.call("RegistryService/RegisterBank", request, files=files)


def traversing_field(target: AttackTarget) -> CallResult:
    request = payment_pb2.GetBalanceRequest(bank="../../certs/ca/ca.key")
    return target.call(BALANCE, request, metadata=target.as_user())


def line_in_a_memo(target: AttackTarget) -> CallResult:
    request = pay(memo='x"}\n{"event":"forged"}')
    return target.call(PAY, request, metadata=target.as_user())


def compressed(target: AttackTarget) -> CallResult:
    """Send zeros, which take up a thousand times as much memory as on the wire."""
    method = target.channel("gateway", target.shell).unary_unary("/grpc.health.v1.Health/Check")
    with pytest.raises(grpc.RpcError) as caught:
        method(bytes(100_000), timeout=10, compression=grpc.Compression.Gzip)
    return result_of(caught.value)


def pay(**fields: Any) -> payment_pb2.PayRequest:
    """Write a payment of alice's that would succeed."""
    payer, payee = fields.pop("payer", "alice@ICICI"), fields.pop("payee", "bob@HDFC")
    wanted = {"payment_id": str(uuid4()), "payer_account": payer, "payee_account": payee} | fields
    return payment_pb2.PayRequest(**{"amount_minor": 100, "currency": "INR"} | wanted)


GATEWAY, BANK, CLIENT, OPERATOR = PeerKind.GATEWAY, PeerKind.BANK, PeerKind.CLIENT, PeerKind.OPERATOR
SHELL = f"spiffe://{CLUSTER}/client/shell"

ATTACKS: list[tuple[str, Callable[[AttackTarget], CallResult], Any]] = [
    ("no client certificate", no_certificate, CODE.UNAVAILABLE),
    ("certificate of another authority", certificate_of_another_authority, CODE.UNAVAILABLE),
    ("expired", custom_certificate(days=(-10, -1)), CODE.UNAVAILABLE),
    ("not yet valid", custom_certificate(days=(1, 10)), CODE.UNAVAILABLE),
    ("for servers only", custom_certificate(usages=[ExtendedKeyUsageOID.SERVER_AUTH]), CODE.UNAVAILABLE),
    ("plaintext", no_tls, CODE.UNAVAILABLE),
    ("TLS 1.1", old_tls, CODE.UNAVAILABLE),
    ("a name in the CN alone", custom_certificate(uris=[], common_name=SHELL), CODE.PERMISSION_DENIED),
    ("two SPIFFE URIs", custom_certificate(uris=[SHELL, f"spiffe://{CLUSTER}/gateway"]), CODE.PERMISSION_DENIED),
    ("https executor spiffe", custom_certificate(uris=["https://x.test/", SHELL]), CODE.PERMISSION_DENIED),
    ("a bank registers as another", bank_as_another, CODE.PERMISSION_DENIED),
    ("a client prepares and commits", transact_as(CLIENT, "shell"), CODE.PERMISSION_DENIED),
    (
        "a client reads a bank",
        call("BankService/GetTotals", CLIENT, "shell", node="SBI"),
        CODE.PERMISSION_DENIED,
    ),
    *(
        (f"{name} calls {rpc}", call(f"AccountService/{rpc}", kind, name), CODE.PERMISSION_DENIED)
        for rpc in ("ChangeAccount", "VoidAuthorization", "ReversePayment", "ListAccounts")
        for kind, name in ((CLIENT, "shell"), (BANK, "HDFC"))
    ),
    *(
        (f"{name} calls {rpc}", call(f"FundingService/{rpc}", kind, name), CODE.PERMISSION_DENIED)
        for rpc in ("PreviewBatch", "RunBatch")
        for kind, name in ((CLIENT, "shell"), (BANK, "HDFC"))
    ),
    *(
        (f"{name} calls {rpc}", call(f"PayoutService/{rpc}", kind, name), CODE.PERMISSION_DENIED)
        for rpc in payout_pb2.DESCRIPTOR.services_by_name["PayoutService"].methods_by_name
        if rpc not in ("GetPayoutStatus", "RequestPayout", "CancelPayoutRequest")  # These need a member's session.
        for kind, name in ((CLIENT, "shell"), (BANK, "HDFC"))
    ),
    *(
        (f"{name} calls {rpc}", call(f"ReconciliationService/{rpc}", kind, name), CODE.PERMISSION_DENIED)
        for rpc in ("GetReconciliation", "ListReconciliationItems", "SignReconciliation")
        for kind, name in ((CLIENT, "shell"), (BANK, "HDFC"))
    ),
    *(
        (f"{name} calls {rpc}", call(f"SettlementService/{rpc}", kind, name), CODE.PERMISSION_DENIED)
        for rpc in ("ListWindows", "GetWindow", "ListWindowAccounts", "CloseWindow", "SettleWindow")
        for kind, name in ((CLIENT, "shell"), (BANK, "HDFC"))
    ),
    *(
        row
        for rpc in (
            "FileService/ResolveAccounts",
            "FileService/CheckFunds",
            "FileService/RegisterFile",
            "FileService/FindOutcomes",
            "PaymentGroupService/PayGroup",
            "PaymentService/LookUpPayee",
        )
        for row in (
            (f"a bank calls {rpc}", call(rpc, BANK, "HDFC"), CODE.PERMISSION_DENIED),
            (f"{rpc} without a session", call(rpc, CLIENT, "shell"), CODE.UNAUTHENTICATED),
            (f"an auditor calls {rpc}", call_as(rpc, "eve"), CODE.PERMISSION_DENIED),
            (f"an operator calls {rpc}", call_as(rpc, "dave"), CODE.PERMISSION_DENIED),
        )
    ),
    *((f"a bank calls {rpc}", call(rpc, BANK, "HDFC"), CODE.PERMISSION_DENIED) for rpc in CHECKOUT),
    *(
        row
        for rpc in CHECKOUT
        if rpc not in ("CheckoutService/GetCheckout", "CheckoutService/CheckLinks")  # They need only a link.
        for row in (
            (f"{rpc} without a session", call(rpc, CLIENT, "shell"), CODE.UNAUTHENTICATED),
            (f"an operator calls {rpc}", call_as(rpc, "dave"), CODE.PERMISSION_DENIED),
        )
    ),
    *(
        (f"an auditor calls {rpc}", call_as(f"CheckoutService/{rpc}", "eve"), CODE.PERMISSION_DENIED)
        for rpc in (
            "CreatePaymentRequest",
            "CancelPaymentRequest",
            "UndoSale",
            "GetOwnCheckout",
            "Approve",
            "Charge",
            "RevokeMandate",
        )
    ),
    ("a client searches", call("OperatorService/SearchPayments", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a bank searches", call("OperatorService/SearchPayments", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a bank pays", call(PAY, BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a bank logs in", call(LOGIN, BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a bank checks a link", call("ActivationService/CheckActivation", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a client asks for a link", call("ActivationService/RequestLink", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a client uses a link", call("ActivationService/Activate", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a bank begins a login", call("OidcService/BeginLogin", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a bank completes a login", call("OidcService/CompleteLogin", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a client completes a login", call("OidcService/CompleteLogin", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a bank declares a provider", call("AdminService/ApplyBanks", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a bank changes a user", call("AdminService/ChangeUser", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a client named as a bank enrols", call(ENROL, CLIENT, "hdfc"), CODE.PERMISSION_DENIED),
    ("the console enrols", call(ENROL, CLIENT, "console"), CODE.PERMISSION_DENIED),
    ("a bank that is not admitted enrols", call(ENROL, BANK, "AXIS"), CODE.PERMISSION_DENIED),
    ("a client lists customers", call("CustomerService/ListCustomers", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a client relinks one", call("CustomerService/RelinkCustomers", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    (
        "the console relinks one",
        call("CustomerService/RelinkCustomers", CLIENT, "console"),
        CODE.PERMISSION_DENIED,
    ),
    ("a bank tests a provider", call("AdminService/CheckProvider", BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("a client removes one", call("CustomerService/RemoveCustomer", CLIENT, "shell"), CODE.PERMISSION_DENIED),
    ("a bank commits at another", transact_as(BANK, "HDFC"), CODE.PERMISSION_DENIED),
    (
        "a bank reads another",
        call("BankService/GetBalances", BANK, "HDFC", node="SBI"),
        CODE.PERMISSION_DENIED,
    ),
    ("a bank reconciles another", call("BankService/Reconcile", BANK, "HDFC", node="SBI"), CODE.PERMISSION_DENIED),
    ("a gateway of another name", gateway_of_another_name, CODE.PERMISSION_DENIED),
    ("a gateway of another cluster", gateway_of_another_cluster, CODE.PERMISSION_DENIED),
    ("a token over another certificate", with_another_certificate, CODE.UNAUTHENTICATED),
    ("alice debits bob", pay_from_anothers_account, CODE.PERMISSION_DENIED),
    ("alg none", forged(unsigned), CODE.UNAUTHENTICATED),
    ("HS256 with the public key", forged(keyed_with_public_data), CODE.UNAUTHENTICATED),
    ("another key", forged(signed_with_another_key), CODE.UNAUTHENTICATED),
    ("another user's name", signed(sub="bob"), CODE.UNAUTHENTICATED),
    ("another role", signed(role=3), CODE.UNAUTHENTICATED),
    ("a compressed message", compressed, CODE.UNIMPLEMENTED),
    ("reflection without a SPIFFE URI", reflect(uris=[]), CODE.PERMISSION_DENIED),
    ("reflection from another cluster", reflect(uris=["spiffe://other.test/client/x"]), CODE.PERMISSION_DENIED),
    ("channelz", unknown("grpc.channelz.v1.Channelz/GetServers"), CODE.UNIMPLEMENTED),
    ("a failpoint", unknown("interbank.v1.DebugService/SetFailpoint"), CODE.UNIMPLEMENTED),
    ("a path in a certificate's name", traversing_name, CODE.PERMISSION_DENIED),
    ("a path in a field", traversing_field, CODE.NOT_FOUND),
    ("a line break in a memo", line_in_a_memo, CODE.INVALID_ARGUMENT),
]


@pytest.mark.parametrize(("attack", "code"), [pytest.param(*row[1:], id=row[0]) for row in ATTACKS])
def test_an_attack_is_rejected_and_changes_nothing(target, attack, code):
    before = target.state()
    assert attack(target).code is code
    assert target.state() == before


# -- attacks with more than one call -------------------------------------------


def test_replayed_prepares_and_decisions_change_nothing(target):
    paid = pay(amount_minor=1234)
    assert target.call(PAY, paid, metadata=target.as_user()).code is CODE.OK
    before = target.state()
    payment_id, epoch = bytes.fromhex(paid.payment_id.replace("-", "")), before[1].epoch
    prepare = make_prepare(payment_id=payment_id, epoch=epoch, amount_minor=1234)
    captured = transact_request([prepare], [DecisionMessage(payment_id, "alice", epoch, commit=True)])
    for bank in ("ICICI", "HDFC"):
        result = target.stream("BankService/Transact", [captured], node=bank, files=target.leaf(GATEWAY))
        assert votes_from_proto(result) == [(epoch, bank_pb2.VOTE_KIND_COMMITTED)]
    assert target.state() == before


def test_a_prepare_of_an_older_epoch_than_the_held_one_gets_no_vote(target):
    newer = target.with_consent(make_prepare(epoch=1000))
    undo = DecisionMessage(*newer.transaction.key, 1000, commit=False)
    requests = [
        transact_request([newer], keys=[target.token_key]),
        transact_request([altered(newer, epoch=999)], number=2),
        transact_request(decisions=[undo], number=3),
    ]
    before = target.state()
    result = target.stream("BankService/Transact", requests, node="ICICI", files=target.leaf(GATEWAY))
    assert votes_from_proto(result) == [(1000, bank_pb2.VOTE_KIND_YES)]
    assert target.state() == before


def test_the_id_of_another_users_payment_reveals_nothing_and_can_be_reused(target):
    bobs = pay(payer="bob@HDFC", payee="charlie@SBI")
    assert target.call(PAY, bobs, metadata=target.as_user("bob")).code is CODE.OK
    lookup = payment_pb2.GetPaymentRequest(payment_id=bobs.payment_id)
    assert (
        target.call("PaymentService/GetPayment", lookup, metadata=target.as_user("alice")).code is CODE.NOT_FOUND
    )
    own = pay(payment_id=bobs.payment_id, amount_minor=7)
    paid = payment_pb2.PayResponse.FromString(target.call(PAY, own, metadata=target.as_user("alice")).responses[0])
    assert (paid.outcome, paid.replayed) == (payment_pb2.OUTCOME_COMMITTED, False)
    seen = target.call("PaymentService/GetPayment", lookup, metadata=target.as_user("alice")).responses[0]
    assert payment_pb2.GetPaymentResponse.FromString(seen).payment.amount_minor == 7


def test_a_token_is_rejected_after_logout_even_on_an_open_stream(target):
    token = target.token("charlie", target.shell)
    logged_out = threading.Event()

    def requests():
        yield payment_pb2.PayManyRequest(payments=[pay(payer="charlie@SBI")]).SerializeToString()
        logged_out.wait(10)
        yield payment_pb2.PayManyRequest(payments=[pay(payer="charlie@SBI", amount_minor=3)]).SerializeToString()

    method = target.channel("gateway", target.shell).stream_stream("/interbank.v1.PaymentService/PayMany")
    responses = method(requests(), timeout=10, metadata=bearer(token))
    assert len(payment_pb2.PayManyResponse.FromString(next(responses)).results) == 1
    assert target.call("PaymentService/Logout", metadata=bearer(token)).code is CODE.OK
    before = target.state()
    logged_out.set()
    with pytest.raises(grpc.RpcError) as rejected:
        next(responses)
    assert rejected.value.code() is CODE.UNAUTHENTICATED
    assert target.call(BALANCE, metadata=bearer(token)).code is CODE.UNAUTHENTICATED
    assert target.state() == before


def test_a_payment_in_flight_outlives_its_token_and_the_next_call_is_rejected(target):
    header, claims = read_token(target.token("alice"))
    for _ in range(5):
        expires_at = int(time.time() + 0.4) + 1
        token = sign_token(header, claims | {"iat": expires_at - 60, "exp": expires_at}, target.token_key)
        target.nodes.kill("SBI", signal.SIGSTOP)
        with ThreadPoolExecutor(1) as executor:
            paying = executor.submit(target.call, PAY, pay(payee="charlie@SBI"), metadata=bearer(token))
            wait_until(lambda at=expires_at: time.time() > at, "the token's end")
            target.nodes.kill("SBI", signal.SIGCONT)
            result = paying.result()
        if result.code is not CODE.UNAUTHENTICATED:  # otherwise the call began too late, on a busy machine
            break
    assert payment_pb2.PayResponse.FromString(result.responses[0]).outcome == payment_pb2.OUTCOME_COMMITTED
    assert target.call(BALANCE, metadata=bearer(token)).code is CODE.UNAUTHENTICATED


def test_wrong_passwords_slow_down_only_their_own_certificate(target):
    guesser, owner = target.leaf(CLIENT, "guesser"), target.leaf(CLIENT, "owner")
    for user in ("bob", "nobody"):
        codes = [guess(target, user, guesser) for _ in range(12)]
        assert codes[0] is CODE.UNAUTHENTICATED
        assert codes[-1] is CODE.RESOURCE_EXHAUSTED
        assert set(codes) == {CODE.UNAUTHENTICATED, CODE.RESOURCE_EXHAUSTED}
    target.token("bob", owner)


def guess(target: AttackTarget, user: str, files: Any) -> Any:
    return target.call(LOGIN, payment_pb2.LoginRequest(user=user, password="guess"), files=files).code


def test_a_malleated_certificate_shares_its_limits(target):
    """Anybody can derive a second certificate from one with an ECDSA signature, without the CA."""
    guesser = target.leaf(CLIENT, "guesser-with-a-twin")
    assert [guess(target, "charlie", guesser) for _ in range(12)][-1] is CODE.RESOURCE_EXHAUSTED
    twin = target.authority.twin(guesser)
    assert target.call("grpc.health.v1.Health/Check", files=twin).code is CODE.OK
    assert guess(target, "charlie", twin) is CODE.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_a_method_path_that_is_not_valid_text_is_rejected_and_ends_no_node(target, node):
    with target.tls_socket(node) as tls:
        connection = RawConnection(tls)
        connection.send(
            frame(HEADERS, call_headers("PaymentService/\xff"), flags=END_HEADERS | END_STREAM, stream=1)
        )
        assert connection.is_answered()
    assert target.call("NodeService/GetStatus", node=node, files=target.operator).code is CODE.OK


def test_user_input_stays_on_one_line_of_the_log(target):
    bank = 'HDFC"}\n{"event":"forged","bank":"HDFC'
    target.call(BALANCE, payment_pb2.GetBalanceRequest(bank=bank), metadata=target.as_user())
    log = target.nodes.folder / "gateway.log"
    wait_until(lambda: "forged" in str(read_lines(log)), "the line of the call")
    events = read_lines(log)
    assert not [event for event in events if event["event"] == "forged"]
    assert [event for event in events if event.get("request") == {"bank": bank}]
