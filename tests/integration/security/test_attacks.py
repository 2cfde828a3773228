"""Attacks from outside, and with certificates used wrongly, one in each line.

Each is refused with the code of its row, reveals nothing internal, and leaves the books of all banks and the
gateway's tally unchanged. Attacks that need more than one call have their own tests below the table. Others are
elsewhere:

    A8        tests/unit/runtime/test_server.py: clients check the name in a server's certificate
    A20       tests/unit/gateway/test_tokens.py has all that may be wrong with a token; here is what anyone
would try
    A21, A33  tests/integration/nodes/test_revocation.py, tests/unit/gateway/test_logins.py
    A24       login_timing.py, by hand: `make login-timing`
    A25, A26  test_floods.py; how much each slows others: `make floods`
    A28       the control socket: test_control_socket.py
    A29       tests/unit/orchestrator/chaos/test_crash_profile.py
    A31       tests/unit/runtime/test_server_calls.py: nobody can cause an internal error from outside
    A32       tests/integration/nodes/test_altered_books.py
"""

import hmac
import json
import signal
import ssl
import subprocess
import sys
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

from interbank.names import PeerKind
from interbank.v1 import bank_pb2, payment_pb2, registry_pb2
from nodes.core.models import DecisionMessage, Prepare
from tests.integration.security.site import (
    CODE,
    End,
    Site,
    bearer,
    credentials,
    end_of,
    votes_from_proto,
    write_transact,
)
from tests.support.authority import CLUSTER, Authority
from tests.support.forged_tokens import encode_part, read_token, sign_token
from tests.support.raw_http2 import (
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RawConnection,
    call_headers,
    frame,
)
from tests.support.running_nodes import ROOT, read_lines
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster

LOGIN = "PaymentService/Login"
PAY = "PaymentService/Pay"
BALANCE = "PaymentService/GetBalance"


# -- A1 to A8: failed TLS handshakes ------------------------------------------


def no_certificate(site: Site) -> End:
    return dial(site, grpc.ssl_channel_credentials(site.authority.ca.read_bytes()))


def certificate_of_another_authority(site: Site) -> End:
    other = Authority(site.nodes.folder / "other")
    files = other.leaf(other.identity(PeerKind.CLIENT, "shell"))
    files = type(files)(site.authority.ca, files.certificate, files.key)
    return dial(site, credentials(files))


def odd_certificate(**wrong: Any) -> Callable[[Site], End]:
    return lambda site: dial(site, credentials(site.odd_leaf(**wrong)))


def no_tls(site: Site) -> End:
    return dial(site, None)


def old_tls(site: Site) -> End:
    """Offer TLS 1.1 at most: the handshake must fail, although the same connection with TLS 1.2 succeeds."""
    with site.tls_line("gateway") as line:
        assert line.version() in ("TLSv1.2", "TLSv1.3")
    context = site.tls_context()
    context.set_ciphers("ALL:@SECLEVEL=0")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    try:
        with site.tls_line("gateway", context):
            return End(CODE.OK, "", [])
    except (ssl.SSLError, ConnectionError):
        return End(CODE.UNAVAILABLE, "", [])


def dial(site: Site, tls: Any) -> End:
    with site.open_channel("gateway", tls) as channel:
        request = payment_pb2.LoginRequest(user="alice", password="alice123").SerializeToString()
        try:
            channel.unary_unary(f"/interbank.v1.{LOGIN}")(request, timeout=10)
        except grpc.RpcError as error:
            return end_of(error)
        return End(CODE.OK, "", [])


# -- A9 to A16: misused certificates of this cluster ---------------------------


def bank_as_another(site: Site) -> End:
    request = registry_pb2.RegisterBankRequest(name="SBI", address="localhost:1")
    return site.call("RegistryService/RegisterBank", request, files=site.leaf(PeerKind.BANK, "HDFC"))


def call(rpc: str, kind: PeerKind, name: str = "", *, node: str = "gateway") -> Callable[[Site], End]:
    return lambda site: site.call(rpc, files=site.leaf(kind, name), node=node)


def transact_as(kind: PeerKind, name: str) -> Callable[[Site], End]:
    request = write_transact(decides=[DecisionMessage(bytes(16), "alice", 1, commit=True)])
    return lambda site: site.stream("BankService/Transact", [request], node="SBI", files=site.leaf(kind, name))


def gateway_of_another_name(site: Site) -> End:
    files = site.odd_leaf(uris=[f"spiffe://{CLUSTER}/gateway/other"])
    return site.stream("BankService/Transact", [bank_pb2.TransactRequest(epoch=99)], node="SBI", files=files)


def gateway_of_another_cluster(site: Site) -> End:
    files = site.odd_leaf(uris=["spiffe://elsewhere.test/gateway"])
    return site.stream("BankService/Transact", [bank_pb2.TransactRequest(epoch=99)], node="SBI", files=files)


# -- A17 to A20: tokens --------------------------------------------------------


def with_another_certificate(site: Site) -> End:
    return site.call(BALANCE, files=site.leaf(PeerKind.CLIENT, "other"), metadata=site.as_user("alice"))


def pay_from_anothers_account(site: Site) -> End:
    return site.call(PAY, pay(payer="bob@HDFC", payee="alice@ICICI"), metadata=site.as_user("alice"))


def forged(make: Callable[[Site, dict[str, Any], dict[str, Any]], str]) -> Callable[[Site], End]:
    """Return an attack that calls with a token made from the header and claims of a valid one."""

    def attack(site: Site) -> End:
        return site.call(BALANCE, metadata=bearer(make(site, *read_token(site.token("alice")))))

    return attack


def signed(**change: Any) -> Callable[[Site], End]:
    """Return an attack with changed claims and a valid signature, as if the key had been stolen."""
    return forged(lambda site, header, claims: sign_token(header, claims | change, site.token_key))


def unsigned(site: Site, header: dict[str, Any], claims: dict[str, Any]) -> str:
    return f"{encode_part(header | {'alg': 'none'})}.{encode_part(claims)}."


def keyed_with_public_data(site: Site, header: dict[str, Any], claims: dict[str, Any]) -> str:
    public = site.token_key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    text = f"{encode_part(header | {'alg': 'HS256'})}.{encode_part(claims)}"
    return f"{text}.{encode_part(hmac.digest(public, text.encode(), 'sha256'))}"


def signed_with_another_key(site: Site, header: dict[str, Any], claims: dict[str, Any]) -> str:
    return sign_token(header, claims, ec.generate_private_key(ec.SECP256R1()))


# -- A27 to A30 ----------------------------------------------------------------


def unknown(rpc: str) -> Callable[[Site], End]:
    return lambda site: site.call(rpc, files=site.operator)


def traversing_name(site: Site) -> End:
    files = site.odd_leaf(uris=[f"spiffe://{CLUSTER}/bank/..%2f..%2fgateway"])
    request = registry_pb2.RegisterBankRequest(name="../../gateway", address="localhost:1")
    return site.call("RegistryService/RegisterBank", request, files=files)


def traversing_field(site: Site) -> End:
    request = payment_pb2.GetBalanceRequest(bank="../../certs/ca/ca.key")
    return site.call(BALANCE, request, metadata=site.as_user())


def line_in_a_memo(site: Site) -> End:
    request = pay(memo='x"}\n{"event":"forged"}')
    return site.call(PAY, request, metadata=site.as_user())


def compressed(site: Site) -> End:
    """Send zeros, which take up a thousand times as much memory as on the wire."""
    method = site.channel("gateway", site.shell).unary_unary("/grpc.health.v1.Health/Check")
    with pytest.raises(grpc.RpcError) as caught:
        method(bytes(100_000), timeout=10, compression=grpc.Compression.Gzip)
    return end_of(caught.value)


def pay(**fields: Any) -> payment_pb2.PayRequest:
    """Write a payment of alice's that would succeed."""
    payer, payee = fields.pop("payer", "alice@ICICI"), fields.pop("payee", "bob@HDFC")
    wanted = {"payment_id": str(uuid4()), "payer_account": payer, "payee_account": payee} | fields
    return payment_pb2.PayRequest(**{"amount_minor": 100, "currency": "INR"} | wanted)


GATEWAY, BANK, CLIENT, OPERATOR = PeerKind.GATEWAY, PeerKind.BANK, PeerKind.CLIENT, PeerKind.OPERATOR
SHELL = f"spiffe://{CLUSTER}/client/shell"

ATTACKS: list[tuple[str, Callable[[Site], End], Any]] = [
    ("A1 no client certificate", no_certificate, CODE.UNAVAILABLE),
    ("A2 certificate of another authority", certificate_of_another_authority, CODE.UNAVAILABLE),
    ("A3 expired", odd_certificate(days=(-10, -1)), CODE.UNAVAILABLE),
    ("A4 not yet valid", odd_certificate(days=(1, 10)), CODE.UNAVAILABLE),
    ("A5 for servers only", odd_certificate(usages=[ExtendedKeyUsageOID.SERVER_AUTH]), CODE.UNAVAILABLE),
    ("A6 plaintext", no_tls, CODE.UNAVAILABLE),
    ("A7 TLS 1.1", old_tls, CODE.UNAVAILABLE),
    ("A9 a name in the CN alone", odd_certificate(uris=[], common_name=SHELL), CODE.PERMISSION_DENIED),
    ("A10 two SPIFFE URIs", odd_certificate(uris=[SHELL, f"spiffe://{CLUSTER}/gateway"]), CODE.PERMISSION_DENIED),
    ("A10 https beside spiffe", odd_certificate(uris=["https://x.test/", SHELL]), CODE.PERMISSION_DENIED),
    ("A11 a bank registers as another", bank_as_another, CODE.PERMISSION_DENIED),
    ("A12 a client prepares and commits", transact_as(CLIENT, "shell"), CODE.PERMISSION_DENIED),
    (
        "A12 a client reads a bank",
        call("BankService/GetTotals", CLIENT, "shell", node="SBI"),
        CODE.PERMISSION_DENIED,
    ),
    ("A13 a bank pays", call(PAY, BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("A13 a bank logs in", call(LOGIN, BANK, "HDFC"), CODE.PERMISSION_DENIED),
    ("A14 a bank commits at another", transact_as(BANK, "HDFC"), CODE.PERMISSION_DENIED),
    (
        "A14 a bank reads another",
        call("BankService/GetBalances", BANK, "HDFC", node="SBI"),
        CODE.PERMISSION_DENIED,
    ),
    ("A16 a gateway of another name", gateway_of_another_name, CODE.PERMISSION_DENIED),
    ("A16 a gateway of another cluster", gateway_of_another_cluster, CODE.PERMISSION_DENIED),
    ("A17 a token over another certificate", with_another_certificate, CODE.UNAUTHENTICATED),
    ("A18 alice debits bob", pay_from_anothers_account, CODE.PERMISSION_DENIED),
    ("A20 alg none", forged(unsigned), CODE.UNAUTHENTICATED),
    ("A20 HS256 with the public key", forged(keyed_with_public_data), CODE.UNAUTHENTICATED),
    ("A20 another key", forged(signed_with_another_key), CODE.UNAUTHENTICATED),
    ("A20 another's name under the own stamp", signed(sub="bob"), CODE.UNAUTHENTICATED),
    ("A20 another role", signed(role=3), CODE.UNAUTHENTICATED),
    ("A25 a compressed message", compressed, CODE.UNIMPLEMENTED),
    ("A27 reflection v1", unknown("grpc.reflection.v1.ServerReflection/ServerReflectionInfo"), CODE.UNIMPLEMENTED),
    (
        "A27 reflection v1alpha",
        unknown("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"),
        CODE.UNIMPLEMENTED,
    ),
    ("A27 channelz", unknown("grpc.channelz.v1.Channelz/GetServers"), CODE.UNIMPLEMENTED),
    ("A27 a failpoint", unknown("interbank.v1.DebugService/SetFailpoint"), CODE.UNIMPLEMENTED),
    ("A28 a path in a certificate's name", traversing_name, CODE.PERMISSION_DENIED),
    ("A28 a path in a field", traversing_field, CODE.NOT_FOUND),
    ("A30 a line end in a memo", line_in_a_memo, CODE.INVALID_ARGUMENT),
]


@pytest.mark.parametrize(("attack", "code"), [pytest.param(*row[1:], id=row[0]) for row in ATTACKS])
def test_an_attack_is_refused_and_changes_nothing(site, attack, code):
    before = site.books()
    assert attack(site).code is code
    assert site.books() == before


def test_A1_to_A8_failed_handshakes_are_logged_with_their_reasons(site):
    no_certificate(site)
    odd_certificate(days=(-10, -1))(site)
    certificate_of_another_authority(site)
    no_tls(site)

    def reasons() -> set[str]:
        lines = read_lines(site.nodes.folder / "gateway.log")
        return {reason for line in lines if line["event"] == "handshakes_failed" for reason in line["reasons"]}

    expected = {
        "PEER_DID_NOT_RETURN_A_CERTIFICATE",
        "CERTIFICATE_VERIFY_FAILED: certificate has expired",
        "CERTIFICATE_VERIFY_FAILED: unable to get local issuer certificate",
        "WRONG_VERSION_NUMBER",
    }
    wait_until(lambda: expected <= reasons(), "a line for each reason")


# -- attacks with more than one call -------------------------------------------


def test_A15_replayed_prepares_and_decisions_change_nothing(site):
    paid = pay(amount_minor=1234)
    assert site.call(PAY, paid, metadata=site.as_user()).code is CODE.OK
    before = site.books()
    payment_id, epoch = bytes.fromhex(paid.payment_id.replace("-", "")), before[1].epoch
    prepare = Prepare(payment_id, "alice", epoch, "ICICI", "bob", "HDFC", 1234, "INR")
    captured = write_transact([prepare], [DecisionMessage(payment_id, "alice", epoch, commit=True)])
    for bank in ("ICICI", "HDFC"):
        end = site.stream("BankService/Transact", [captured], node=bank, files=site.leaf(GATEWAY))
        assert votes_from_proto(end) == [(epoch, bank_pb2.VOTE_KIND_COMMITTED)]
    assert site.books() == before


def test_A16_a_prepare_of_an_older_epoch_than_the_held_one_gets_no_answer(site):
    newer = site.authorise(Prepare(uuid4().bytes, "alice", 1000, "ICICI", "bob", "HDFC", 1, "INR"))
    undo = DecisionMessage(newer.payment_id, "alice", 1000, commit=False)
    requests = [
        write_transact([newer], keys=[site.token_key]),
        write_transact([newer._replace(epoch=999)], number=2),
        write_transact(decides=[undo], number=3),
    ]
    before = site.books()
    end = site.stream("BankService/Transact", requests, node="ICICI", files=site.leaf(GATEWAY))
    assert votes_from_proto(end) == [(1000, bank_pb2.VOTE_KIND_YES)]
    assert site.books() == before


def test_A19_an_id_of_anothers_payment_shows_nothing_and_can_be_used_for_ones_own(site):
    bobs = pay(payer="bob@HDFC", payee="charlie@SBI")
    assert site.call(PAY, bobs, metadata=site.as_user("bob")).code is CODE.OK
    lookup = payment_pb2.GetPaymentRequest(payment_id=bobs.payment_id)
    assert site.call("PaymentService/GetPayment", lookup, metadata=site.as_user("alice")).code is CODE.NOT_FOUND
    own = pay(payment_id=bobs.payment_id, amount_minor=7)
    paid = payment_pb2.PayResponse.FromString(site.call(PAY, own, metadata=site.as_user("alice")).responses[0])
    assert (paid.outcome, paid.replayed) == (payment_pb2.OUTCOME_COMMITTED, False)
    seen = site.call("PaymentService/GetPayment", lookup, metadata=site.as_user("alice")).responses[0]
    assert payment_pb2.GetPaymentResponse.FromString(seen).payment.amount_minor == 7


def test_A21_a_token_is_refused_after_logout_even_on_an_open_stream(site):
    token = site.token("charlie", site.shell)
    goes_on = threading.Event()

    def requests():
        yield payment_pb2.PayManyRequest(payments=[pay(payer="charlie@SBI")]).SerializeToString()
        goes_on.wait(10)
        yield payment_pb2.PayManyRequest(payments=[pay(payer="charlie@SBI", amount_minor=3)]).SerializeToString()

    method = site.channel("gateway", site.shell).stream_stream("/interbank.v1.PaymentService/PayMany")
    responses = method(requests(), timeout=10, metadata=bearer(token))
    assert len(payment_pb2.PayManyResponse.FromString(next(responses)).results) == 1
    assert site.call("PaymentService/Logout", metadata=bearer(token)).code is CODE.OK
    before = site.books()
    goes_on.set()
    with pytest.raises(grpc.RpcError) as refused:
        next(responses)
    assert refused.value.code() is CODE.UNAUTHENTICATED
    assert site.call(BALANCE, metadata=bearer(token)).code is CODE.UNAUTHENTICATED
    assert site.books() == before


def test_A22_a_payment_in_flight_outlives_its_token_and_the_next_call_is_refused(site):
    header, claims = read_token(site.token("alice"))
    for _ in range(5):
        expires_at = int(time.time() + 0.4) + 1
        token = sign_token(header, claims | {"iat": expires_at - 60, "exp": expires_at}, site.token_key)
        site.nodes.kill("SBI", signal.SIGSTOP)
        with ThreadPoolExecutor(1) as beside:
            paying = beside.submit(site.call, PAY, pay(payee="charlie@SBI"), metadata=bearer(token))
            wait_until(lambda at=expires_at: time.time() > at, "the token's end")
            site.nodes.kill("SBI", signal.SIGCONT)
            end = paying.result()
        if end.code is not CODE.UNAUTHENTICATED:  # otherwise the call began too late, on a busy machine
            break
    assert payment_pb2.PayResponse.FromString(end.responses[0]).outcome == payment_pb2.OUTCOME_COMMITTED
    assert site.call(BALANCE, metadata=bearer(token)).code is CODE.UNAUTHENTICATED


def test_A23_wrong_passwords_slow_down_only_their_own_certificate(site):
    guesser, owner = site.leaf(CLIENT, "guesser"), site.leaf(CLIENT, "owner")
    for user in ("bob", "nobody"):
        codes = [guess(site, user, guesser) for _ in range(12)]
        assert codes[0] is CODE.UNAUTHENTICATED
        assert codes[-1] is CODE.RESOURCE_EXHAUSTED
        assert set(codes) == {CODE.UNAUTHENTICATED, CODE.RESOURCE_EXHAUSTED}
    site.token("bob", owner)


def guess(site: Site, user: str, files: Any) -> Any:
    return site.call(LOGIN, payment_pb2.LoginRequest(user=user, password="guess"), files=files).code


def test_A23_a_twin_of_a_certificate_shares_its_limits(site):
    """With its own, one client could take all streams and logins: anybody can make one, without the authority."""
    guesser = site.leaf(CLIENT, "guesser-with-a-twin")
    assert [guess(site, "charlie", guesser) for _ in range(12)][-1] is CODE.RESOURCE_EXHAUSTED
    twin = site.authority.twin(guesser)
    assert site.call("grpc.health.v1.Health/Check", files=twin).code is CODE.OK
    assert guess(site, "charlie", twin) is CODE.RESOURCE_EXHAUSTED


def test_A28_a_bank_with_a_path_as_its_name_does_not_start(site):
    flags = [flag for flag in site.nodes.flags("SBI") if not flag.startswith("--name")]
    for name in ("../SBI", "SBI\n"):
        command = [sys.executable, "-m", "nodes.bank", *flags, f"--name={name}"]
        environment = {"PYTHONPATH": f"{ROOT}:{ROOT / 'nodes/client'}"}
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=30, check=False)
        assert ended.returncode == 2
        assert "cannot be a bank's name" in ended.stderr


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_a_method_path_that_is_not_valid_text_is_refused_and_ends_no_node(site, node):
    with site.tls_line(node) as line:
        connection = RawConnection(line)
        connection.send(
            frame(HEADERS, call_headers("PaymentService/\xff"), flags=END_HEADERS | END_STREAM, stream=1)
        )
        assert connection.is_answered()
    assert site.call("NodeService/GetStatus", node=node, files=site.operator).code is CODE.OK


def test_A30_user_input_stays_on_one_line_of_the_log(site):
    bank = 'HDFC"}\n{"event":"forged","bank":"HDFC'
    site.call(BALANCE, payment_pb2.GetBalanceRequest(bank=bank), metadata=site.as_user())
    lines = (site.nodes.folder / "gateway.log").read_text().splitlines()
    events = [json.loads(line) for line in lines]
    assert not [event for event in events if event["event"] == "forged"]
    assert [event for event in events if event.get("bank") == bank]
