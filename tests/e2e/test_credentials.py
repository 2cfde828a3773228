"""What a bank's and the console's credentials give access to, as SECURITY.md describes it."""

import re
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import grpc
import httpx
import pytest
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from interbank import PaymentOrder
from interbank.v1 import (
    account_pb2,
    bank_pb2,
    bank_pb2_grpc,
    operator_pb2,
    payment_pb2,
    registry_pb2,
    settlement_pb2,
)
from nodes.core.models import Kind, Reason, Vote, VoteKind
from nodes.rpc.clock_service import describe_time
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate
from nodes.wire.codec import prepares_from_proto, votes_to_proto
from orchestrator.admin.client import connect_gateway
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.prepares import acknowledge
from tests.support.raw_grpc import CODE, audited, call, dial, pems
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # Some tests wait until calls to a silent node time out.
    with RunningCluster(tmp_path_factory.mktemp("credentials"), is_web=True, payment_timeout_s=3) as cluster:
        config, remote = (
            cluster.folder / "cluster.yaml",
            f"{{address: 'localhost:{reserve_port()}', runs: elsewhere}}",
        )
        config.write_text(config.read_text().replace("\nbanks:\n", f"\nbanks:\n  AXIS: {remote}\n"))
        cluster.run("up", expect=None)
        cluster.handle = ClusterHandle(ClusterFolder(cluster.folder))
        yield cluster


def log_in(channel, user):
    request = payment_pb2.LoginRequest(user=user, password=f"{user}123")
    return payment_pb2.LoginResponse.FromString(call(channel, "PaymentService/Login", request)).token


@pytest.fixture
def visit(cluster):
    """``visit(user, source)`` returns a client of the console, whose ``submit(path, **form)`` sends a form."""
    with ExitStack() as stack:

        def visit(user="", source="127.0.0.1"):
            url, transport = f"http://127.0.0.1:{cluster.ports['5080']}", httpx.HTTPTransport(local_address=source)
            client = stack.enter_context(httpx.Client(base_url=url, transport=transport, timeout=DEADLINE_S))
            if user:
                assert client.post("/login", data={"user": user, "password": f"{user}123"}).is_redirect
                csrf = re.search(r'name="csrf_token" value="(\w+)"', client.get("/security").text)[1]
                client.submit = lambda path, **form: client.post(path, data={"csrf_token": csrf, **form})
            return client

        yield visit


def open_window(cluster):
    with connect_gateway(cluster.handle.config) as operator:
        return operator.call(settlement_pb2.GetWindowRequest()).window.number


# -- the console's key ----------------------------------------------------------


@pytest.mark.ci
@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_the_consoles_key_reads_the_status_and_exchanges_signed_lists_and_nothing_else(cluster, node):
    with dial(cluster, "console", node) as channel:
        served = ProtoReflectionDescriptorDatabase(channel)
        pool = descriptor_pool.DescriptorPool(served)
        services = [pool.FindServiceByName(name) for name in served.get_services() if name.startswith("interbank")]
        rpcs = {f"{service.name}/{method.name}" for service in services for method in service.methods}
        admitted = {
            rpc for rpc in rpcs if call(channel, rpc) not in (CODE.PERMISSION_DENIED, CODE.UNAUTHENTICATED)
        }
    # Pages need these before a login. Each is public, or takes a credential, a password's hash, or a link.
    before_login = {"PaymentService/Login", "AdminService/MatchUsers", "CheckoutService/GetCheckout"}
    before_login |= {"CheckoutService/CheckLinks"}
    before_login |= {
        "ActivationService/CheckActivation",
        "ActivationService/Activate",
        "ActivationService/RequestLink",
    }
    before_login |= {"PasskeyService/BeginPasskeyLogin", "PasskeyService/CompletePasskeyLogin"}
    before_login |= {f"OidcService/{each}" for each in ("ListProviders", "BeginLogin", "CompleteLogin")}
    assert admitted - before_login == {
        "NodeService/GetStatus",
        "ClockService/GetTime",
        "CertificateService/GetCertificate",
        "CertificateService/UpdateRevocations",
    }


@pytest.mark.ci
def test_an_operators_token_acts_only_through_the_console_and_under_its_own_name(cluster):
    close = (
        "SettlementService/CloseWindow",
        settlement_pb2.CloseWindowRequest(number=open_window(cluster), actor="eve"),
    )
    with dial(cluster, "console") as console, dial(cluster, "shell") as shell, dial(cluster, "api") as proxy:
        token = log_in(console, "dave")
        as_console = [(FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate(pems(cluster, "console")[2]))]
        retain = operator_pb2.CreateSnapshotRequest(retain_state=True)
        refused = [
            call(shell, *close, log_in(shell, "dave")),
            call(proxy, *close, token, as_console),
            call(console, *close, log_in(console, "eve")),
            call(console, "AccountService/VoidAuthorization", token=token),
            call(console, "OperatorService/CreateSnapshot", retain, token),
        ]
        assert refused == [CODE.PERMISSION_DENIED] * 5
        wait_until(lambda: call(console, *close, token) is not CODE.UNAVAILABLE, "the end of the wait for AXIS")
        assert (
            settlement_pb2.CloseWindowResponse.FromString(call(console, *close, token)).window.closed_by == "dave"
        )


@pytest.mark.ci
def test_only_an_operator_changes_an_account_and_a_declared_actor_is_ignored(cluster):
    terms = {"account": "charlie@SBI", "amount_minor": 1, "currency": "INR", "memo": "cash"}
    order = account_pb2.ChangeAccountRequest(
        payment_id=str(uuid4()), kind="TRANSACTION_KIND_DEPOSIT", actor="eve", **terms
    )
    change, query = ("AccountService/ChangeAccount", order), account_pb2.ListAccountsRequest(bank="SBI")
    with dial(cluster, "console") as console:
        charlie, dave, eve = (log_in(console, user) for user in ("charlie", "dave", "eve"))
        refused = [
            call(console, *change, charlie),
            call(console, *change, eve),
            call(console, "AccountService/ListAccounts", query, charlie),
        ]
        assert refused == [CODE.PERMISSION_DENIED] * 3
        assert b"charlie@SBI" in call(console, "AccountService/ListAccounts", query, eve)
        assert not account_pb2.ChangeAccountResponse.FromString(call(console, *change, dave)).replayed
        trace = operator_pb2.TracePaymentRequest(payment_id=order.payment_id)
        traced = call(console, "OperatorService/TracePayment", trace, eve)
    [trace] = operator_pb2.TracePaymentResponse.FromString(traced).traces
    assert (trace.actor, trace.payment.outcome) == ("dave", payment_pb2.OUTCOME_COMMITTED)
    assert audited(
        cluster, action="deposit", payment_id=order.payment_id, user="dave", actor="dave", reason="cash"
    )
    assert audited(cluster, action="denied", rpc="ChangeAccount", user="eve")
    assert audited(cluster, action="read", rpc="ListAccounts", user="eve")


@pytest.mark.ci
def test_reads_actions_and_refusals_are_recorded_with_the_persons_name(cluster, visit):
    eve, bob = visit("eve"), visit("bob")
    for _ in range(3):
        assert eve.get("/payments?q=alice").is_success
    reads = audited(cluster, user="eve", action="read", rpc="SearchPayments", host="127.0.0.1")
    assert [each["request"].get("user") for each in reads].count("alice") == 1
    refused = [
        bob.submit("/settlement/1/settle", reference="mine"),
        bob.submit("/chaos", action="kill SBI"),
        bob.get("/overview"),
    ]
    assert [each.status_code for each in refused] == [403] * 3
    assert visit("dave").submit("/chaos", action="heal all").is_success
    assert audited(cluster, user="dave", rpc="AuthorizeChaos", request={"action": "heal all"})
    denied = [each["rpc"] for each in audited(cluster, user="bob", action="denied")]
    assert denied == ["SettleWindow", "AuthorizeChaos", "AuthorizeOverview"]


def test_a_stalled_gateway_lets_an_operator_watch_and_undo_but_a_disabled_one_closes_nothing(cluster, visit):
    dave, eve, bob = visit("dave"), visit("eve"), visit("bob")
    handle, number, cookies = cluster.handle, open_window(cluster), dict(eve.cookies)
    handle.control("pause", "gateway", hold=True)
    with ThreadPoolExecutor() as threads:
        refused = [
            threads.submit(dave.submit, "/chaos", action="kill SBI"),
            threads.submit(eve.submit, "/chaos", action="resume gateway"),
            threads.submit(bob.get, "/overview"),
        ]
        assert all(each.result().is_server_error for each in refused)
        assert eve.get("/overview").is_success
        eve.submit("/logout")
        eve.cookies = cookies
        assert eve.get("/overview").status_code == 401
        assert dave.submit("/chaos", action="resume gateway").is_success
    cluster.run("user", "disable", "dave")
    assert dave.submit(f"/settlement/{number}/close").status_code == 401
    assert (open_window(cluster), cluster.nodes()["SBI"].starts) == (number, 1)
    wait_until(lambda: audited(cluster, user="eve", action="logout"), "the logout has reached the gateway")
    cluster.run("user", "enable", "dave")


@pytest.mark.ci
def test_a_stranger_who_guesses_passwords_keeps_nobody_else_out(visit):
    stranger = visit(source="127.0.0.2")

    def is_limited():
        form, claim = {"user": f"u{uuid4().hex[:8]}", "password": "guess"}, {"X-Forwarded-For": "127.0.0.1"}
        return stranger.post("/login", data=form, headers=claim).status_code == 429

    assert any(is_limited() for _ in range(200))
    visit("alice")


@pytest.mark.ci
def test_nobody_ends_the_session_of_another_user(cluster, visit):
    alice = visit("alice")
    session = audited(cluster, user="alice", action="login")[-1]["session"]
    assert visit("bob").submit(f"/security/sessions/{session}/end").status_code == 404
    assert alice.get("/security").is_success


# -- what a bank receives -------------------------------------------------------


class Eavesdropper(bank_pb2_grpc.BankServiceServicer):
    """A bank that votes only on opening an account, and keeps everything else that it is sent."""

    def __init__(self):
        self.received, self.prepares = b"", 0

    def CompareHeads(self, request, context):
        return bank_pb2.CompareHeadsResponse(time=describe_time())

    def GetBalances(self, request, context):
        self._keep(request, context)
        return bank_pb2.GetBalancesResponse()

    def Transact(self, request_iterator, context):
        yield bank_pb2.TransactResponse()
        for request in request_iterator:
            [response], prepares = acknowledge(request), prepares_from_proto(request.prepares, request.epoch)
            if prepares and (first := prepares[0].transaction).kind is Kind.OPEN:
                vote = Vote(*first.key, request.epoch, VoteKind.NO, Reason.ACCOUNT_EXISTS)
                response.votes.CopyFrom(votes_to_proto([vote]))
            else:
                self._keep(request, context)
                self.prepares += len(prepares)
            yield response

    def _keep(self, request, context):
        self.received += request.SerializeToString() + repr(context.invocation_metadata()).encode()


@contextmanager
def eavesdropping(cluster):
    bank, address, (ca, *pair) = Eavesdropper(), cluster.handle.config.addresses["AXIS"], pems(cluster, "AXIS")
    server = grpc.server(ThreadPoolExecutor())
    bank_pb2_grpc.add_BankServiceServicer_to_server(bank, server)
    server.add_secure_port(address, grpc.ssl_server_credentials([pair], ca, require_client_auth=True))
    server.start()
    try:
        with dial(cluster, "AXIS") as channel:
            call(
                channel,
                "RegistryService/RegisterBank",
                registry_pb2.RegisterBankRequest(name="AXIS", address=address),
            )
        connected = {"name": "AXIS", "is_connected": True}
        wait_until(lambda: connected in cluster.nodes()["gateway"].counters["banks"], "the gateway's stream")
        cluster.run("user", "add", "mallory", "--account", "AXIS", stdin="a long passphrase\n")
        yield bank
    finally:
        server.stop(0).wait()


@pytest.mark.ci
def test_nothing_that_a_bank_receives_opens_the_gateway_the_api_or_the_console(cluster, visit):
    bob, folder, order = visit("bob"), cluster.handle.folder, ("alice@ICICI", "mallory@AXIS")
    form = {"bank": "ICICI", "amount": "0.01"}
    with eavesdropping(cluster) as bank, cluster.handle.connect() as alice, ThreadPoolExecutor() as threads:
        alice.login("alice", "alice123")
        threads.submit(bob.submit, f"/send/mallory@AXIS~{uuid4()}", **form)
        threads.submit(alice.pay, *order, "1", "INR")
        threads.submit(alice.authorize, *order, "1", "INR")
        threads.submit(alice.pay_many, [PaymentOrder(str(uuid4()), *order, 1, "INR")])
        assert bob.get("/account").is_success
        wait_until(lambda: bank.prepares >= 4, "the prepares")
        tokens = {each.decode() for each in re.findall(rb"eyJ[\w-]+\.[\w-]+\.[\w-]{86}", bank.received)}
        assert len(tokens) >= 2

        # The sessions are still open, and the bank has even stolen the keys with which they were started.
        for certificate in ("AXIS", "shell", "console"):
            context = ssl.create_default_context(cafile=folder.ca_certificate)
            context.load_cert_chain(folder.certificate(certificate), folder.key(certificate))
            with (
                dial(cluster, certificate) as channel,
                httpx.Client(verify=context, trust_env=False, timeout=DEADLINE_S) as api,
            ):
                for token in tokens:
                    refusal = call(channel, "PaymentService/ListSessions", token=token)
                    assert refusal in (CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED)
                    response = api.get(
                        f"{cluster.api_url}/v1/payments", headers={"Authorization": f"Bearer {token}"}
                    )
                    assert response.status_code in (401, 403)
    [(cookie_name, cookie)] = (each for each in bob.cookies.items() if each[0].startswith("session-"))
    thief = visit()
    own_token, *rest = cookie.rsplit(".", 3)
    with dial(cluster, "shell") as channel:
        assert call(channel, "PaymentService/ListSessions", token=own_token) is CODE.UNAUTHENTICATED
    with dial(cluster, "console") as channel:
        for token in (*tokens, log_in(channel, "bob")):  # not even a real token is a cookie
            for forged in token, ".".join([token, *rest]):
                thief.cookies = {cookie_name: forged}
                assert thief.get("/security").status_code == 401
    assert bob.get("/security").is_success
