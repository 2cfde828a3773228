"""Two replicas of the gateway and of HDFC on PostgreSQL, as real processes. ICICI and SBI stay on SQLite."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import Event
from urllib.parse import quote

import grpc
import pytest
from google.rpc.code_pb2 import Code
from google.rpc.status_pb2 import Status

from interbank import Client, InvalidArgument
from interbank.connection import REQUEST_BYTES_MAX
from interbank.deadlines import deadlines
from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import (
    admin_pb2,
    bank_pb2,
    bank_pb2_grpc,
    feed_pb2,
    feed_pb2_grpc,
    passkey_pb2,
    passkey_pb2_grpc,
    payment_pb2_grpc,
    replica_pb2,
    replica_pb2_grpc,
    webhook_pb2,
    webhook_pb2_grpc,
)
from interbank.v1 import payment_pb2 as pb
from interbank.v1.operator_pb2 import CreateSnapshotRequest
from interbank.v1.payment_group_pb2 import PayGroupRequest
from interbank.v1.payment_group_pb2_grpc import PaymentGroupServiceStub
from interbank.v1.settlement_pb2 import CloseWindowRequest, GetWindowRequest, SettleWindowRequest
from nodes.audit.remote import download_ledger
from nodes.core.limits import UserLimits
from nodes.core.users.banks import Bank
from nodes.storage import database_at
from orchestrator.admin.client import AdminClient
from orchestrator.config.ports import reserve_port
from tests.support.authenticator import Authenticator, read_challenge
from tests.support.logs import read_lines
from tests.support.registry import cached_hash
from tests.support.running_nodes import BANKS, DEADLINE_S, RunningNodes, node_of
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.timeout(180)]
ORIGIN = "https://pay.example"
REPLICAS = {"gateway": ("gateway-1", "gateway-2"), "HDFC": ("HDFC-1", "HDFC-2")}


class ReplicatedNodes(RunningNodes):
    def __init__(self, folder, postgres):
        super().__init__(folder, payment_timeout_s=20)  # A payment must outlast a failover.
        self.locations = {node: postgres.create_database() for node in REPLICAS}
        for node, names in REPLICAS.items():
            self.addresses |= {name: f"127.0.0.1:{reserve_port()}" for name in names}
            self.addresses[node] = ",".join(self.addresses[name] for name in names)

    def location(self, node):
        return self.locations.get(node) or super().location(node)

    def options(self, name):
        options = super().options(name)
        if location := self.locations.get(node_of(name)):
            options += [f"--database={location.url}", f"--database-password-file={location.password_file}"]
            options += [f"--cluster-id={location.cluster_id}"]
        if node_of(name) == "gateway":
            options += [f"--transactions={self.folder / name}.json", f"--console-origin={ORIGIN}"]
        return options

    def roles(self, node):
        """Return the leader and the follower, once both are ready and agree."""
        found = []

        def is_settled():
            statuses = {name: self.status(name) for name in REPLICAS[node]}
            found[:] = sorted(statuses, key=lambda name: not statuses[name].replica.is_leader)
            return all(
                each.is_ready and each.replica.leader_address == self.addresses[found[0]]
                for each in statuses.values()
            )

        wait_until(is_settled, f"one leader of {node}")
        return found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, postgres):
    with ReplicatedNodes(tmp_path_factory.mktemp("replicas"), postgres) as nodes:
        nodes.start(*REPLICAS["gateway"], *REPLICAS["HDFC"], "ICICI", "SBI")
        yield nodes


@pytest.fixture
def nodes(cluster):
    """Provide the cluster. After the test, restart what it has stopped, and audit."""

    def is_connected():
        banks = cluster.status(cluster.roles("gateway")[0]).gateway.banks
        return sum(bank.is_connected for bank in banks) == len(BANKS)

    wait_until(is_connected, "all banks connected")
    yield cluster
    for name, process in cluster.processes.items():
        if process.poll() is None:
            process.send_signal(signal.SIGCONT)
        else:
            cluster.start(name)
    wait_until(is_connected, "all banks connected")
    cluster.roles("HDFC")
    assert not cluster.audit().findings
    assert not any("Traceback" in cluster.stderr(name) for name in cluster.processes)


def code_of(call, *arguments, **options):
    with pytest.raises(grpc.RpcError) as failure:
        call(*arguments, **options)
    return failure.value.code()


def pay_until_decided(client, request):
    outcomes = []

    def is_decided():
        try:
            outcomes.append(client.stub.Pay(request, timeout=DEADLINE_S, metadata=client.metadata).outcome)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
        return bool(outcomes)

    wait_until(is_decided, "an outcome")
    return outcomes[0]


def test_a_follower_serves_calls_streams_and_errors_as_the_leader_does(nodes):
    _, follower = nodes.roles("gateway")
    with nodes.client(at=follower) as alice, ThreadPoolExecutor(20) as pool:
        before = alice.balance("ICICI").posted_minor
        paid = list(pool.map(lambda _: alice.pay("bob@HDFC", 1, timeout=DEADLINE_S), range(100)))
        batch = pb.PayManyRequest(payments=[alice.request("bob@HDFC", 1) for _ in range(50)])
        streamed = [
            each for part in alice.stub.PayMany(iter([batch]), metadata=alice.metadata) for each in part.results
        ]
        assert [each.outcome for each in (*paid, *streamed)] == [pb.OUTCOME_COMMITTED] * 150
        assert alice.balance("ICICI").posted_minor == before - 150
        assert (
            code_of(alice.pay, "bob@HDFC", 2, payment_id=paid[0].payment_id) is grpc.StatusCode.FAILED_PRECONDITION
        )
        assert code_of(alice.pay, "alice@HDFC", 1, payer="bob@HDFC") is grpc.StatusCode.PERMISSION_DENIED
        assert code_of(list, alice.stub.PayMany(iter([]))) is grpc.StatusCode.UNAUTHENTICATED
    for name in REPLICAS["gateway"]:
        log = nodes.folder / f"{name}.json"
        wait_until(lambda log=log: len(read_lines(log)) >= 150, f"the transaction log of {name}")
        assert {each.payment_id for each in (*paid, *streamed)} <= {line["payment_id"] for line in read_lines(log)}


def test_a_follower_forwards_the_largest_payment_group_whole(nodes):
    _, follower = nodes.roles("gateway")
    legs = [{"payee_account": "bob@HDFC", "amount_minor": 1, "metadata": {"a": "x" * 1280}}] * 100
    request = PayGroupRequest(idempotency_key="largest", payer_account="alice@ICICI", currency="INR", legs=legs)
    request.legs[0].metadata["a"] += "x" * (REQUEST_BYTES_MAX - request.ByteSize())
    assert request.ByteSize() == REQUEST_BYTES_MAX
    with (
        nodes.client(at=follower) as alice,
        nodes.channel(follower, nodes.client_files, PeerKind.CLIENT) as channel,
    ):
        stub = PaymentGroupServiceStub(channel)
        group = stub.PayGroup(request, timeout=DEADLINE_S, metadata=alice.metadata).group
    assert group.outcome == pb.OUTCOME_COMMITTED
    assert [dict(leg.metadata) for leg in group.legs] == [dict(leg.metadata) for leg in request.legs]


def test_an_api_key_keeps_its_daily_limit_and_its_revocation_across_a_failover(nodes):
    leader, follower = nodes.roles("gateway")
    files, api = nodes.client_files, nodes.authority.leaf(nodes.authority.identity(PeerKind.API))
    with (
        Client(nodes.addresses[follower], ca=files.ca, certificate=files.certificate, key=files.key) as owner,
        nodes.channel(follower, api, PeerKind.API) as channel,
        nodes.client(at=follower) as alice,
    ):
        owner.login("alice", "alice123")
        kept, revoked = (
            owner.create_api_key(name, "pay", password="alice123", daily_limit_minor=10) for name in ("a", "b")
        )
        owner.revoke_api_key(revoked.key.id)
        # As the HTTP API forwards a caller who has no certificate.
        alice.stub = payment_pb2_grpc.PaymentServiceStub(channel)
        alice.metadata = [("authorization", f"Bearer {kept.secret}"), ("x-forwarded-for", "192.0.2.7")]
        assert alice.pay("bob@HDFC", 6, timeout=DEADLINE_S).outcome == pb.OUTCOME_COMMITTED
        for_the_api, request = (
            webhook_pb2_grpc.WebhookServiceStub(channel).CheckEndpoint,
            webhook_pb2.CheckEndpointRequest(),
        )
        assert code_of(for_the_api, request, metadata=alice.metadata) is grpc.StatusCode.PERMISSION_DENIED
        denial = {"api_key": kept.key.id, "host": "192.0.2.7"}.items()
        logs = [*nodes.folder.glob("gateway*audit.log")]
        wait_until(lambda: any(denial <= line.items() for log in logs for line in read_lines(log)), "the denial")
        nodes.kill(leader)
        outcomes = [pay_until_decided(alice, alice.request("bob@HDFC", minor)) for minor in (5, 4)]
        assert outcomes == [pb.OUTCOME_DECLINED, pb.OUTCOME_COMMITTED]
        alice.metadata = [("authorization", f"Bearer {revoked.secret}")]
        assert code_of(alice.pay, "bob@HDFC", 1) is grpc.StatusCode.UNAUTHENTICATED


def test_a_logout_and_the_login_throttle_hold_at_the_other_replica(nodes):
    leader, follower = nodes.roles("gateway")
    with nodes.client(at=leader) as direct, nodes.client(at=follower) as forwarded:
        forwarded.stub.Logout(pb.LogoutRequest(), metadata=direct.metadata)
        assert code_of(direct.pay, "bob@HDFC", 1) is grpc.StatusCode.UNAUTHENTICATED
        guess = pb.LoginRequest(user="nobody", password="a wrong guess")
        wait_until(lambda: code_of(direct.stub.Login, guess) is grpc.StatusCode.RESOURCE_EXHAUSTED, "the throttle")
        assert code_of(forwarded.stub.Login, guess) is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_a_session_that_ends_while_its_payments_flow_through_a_follower_pays_no_more(nodes):
    leader, follower = nodes.roles("gateway")
    with nodes.client(at=leader) as owner, nodes.client(at=follower) as thief, ThreadPoolExecutor(16) as pool:
        before, paid, has_ended = owner.balance("ICICI").posted_minor, [], Event()

        def pay_until_refused():
            while True:
                was_ended = has_ended.is_set()
                try:
                    paid.append(thief.pay("bob@HDFC", 1, timeout=DEADLINE_S).outcome)
                except grpc.RpcError as error:
                    return error.code()
                assert not was_ended

        payers = [pool.submit(pay_until_refused) for _ in range(16)]
        wait_until(lambda: len(paid) > 50, "payments")
        owner.stub.Logout(pb.LogoutRequest(), metadata=thief.metadata)
        has_ended.set()
        assert {each.result() for each in payers} == {grpc.StatusCode.UNAUTHENTICATED}
        assert owner.balance("ICICI").posted_minor == before - paid.count(pb.OUTCOME_COMMITTED)


def test_a_forwarded_payment_has_the_same_audit_record_and_one_line_in_the_request_logs(nodes):
    def lines(pattern, text):
        return [
            (path.stem, each)
            for path in nodes.folder.glob(pattern)
            for each in read_lines(path)
            if text in str(each)
        ]

    leader, follower = nodes.roles("gateway")
    with nodes.client(at=leader) as direct, nodes.client(at=follower) as forwarded:
        forwarded.metadata = direct.metadata
        ids = [each.pay("bob@HDFC", 1, timeout=DEADLINE_S).payment_id for each in (forwarded, direct)]
    wait_until(lambda: all(lines("gateway-?.log", each) for each in ids), "the request logs")
    assert [[name for name, _ in lines("gateway-?.log", each)] for each in ids] == [[follower], [leader]]
    [(_, one)], [(_, other)] = (lines("gateway*audit.log", each) for each in ids)
    assert {name for name in one | other if one.get(name) != other.get(name)} <= {"at", "payment_id"}


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_the_api_can_do_no_more_in_a_batch_than_in_a_call_of_its_own(nodes, postgres, role):
    def as_if(files):
        return [("x-forwarded-client-cert", f'Cert="{quote(files.certificate.read_bytes())}"')]

    def forward(name, *calls):
        batch = replica_pb2.ForwardRequest()
        for number, (method, request, metadata) in enumerate(calls):
            flat = [text for pair in metadata for text in pair]
            batch.calls.add(
                number=number, method=f"/interbank.v1.{method}", metadata=flat, request=request.SerializeToString()
            )
        with nodes.channel(name, api, PeerKind.API) as channel:
            responses = replica_pb2_grpc.ReplicaServiceStub(channel).Forward(iter([batch]), timeout=DEADLINE_S)
            results = sorted((each for part in responses for each in part.results), key=lambda each: each.number)
        return [Code.Name(Status.FromString(each.status).code) for each in results]

    name, api = nodes.roles("gateway")[role], nodes.authority.leaf(nodes.authority.identity(PeerKind.API))
    other = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, "other"))
    [lease] = [
        ("x-fencing-token", *each) for each in postgres.sql("SELECT holder FROM lease", nodes.locations["gateway"])
    ]
    with nodes.client(at=name) as alice:
        pay, own = "PaymentService/Pay", [*alice.metadata, *as_if(nodes.client_files)]
        assert forward(
            name,
            (pay, alice.request("bob@HDFC", 1), own),
            (pay, alice.request("bob@HDFC", 0), own),
            (pay, alice.request("alice@HDFC", 1, payer="bob@HDFC"), own),
            (pay, alice.request("bob@HDFC", 1), as_if(nodes.client_files)),
            (pay, alice.request("bob@HDFC", 1), [*alice.metadata, *as_if(other)]),
            (pay, alice.request("bob@HDFC", 1), alice.metadata),
            ("AdminService/ApplyBanks", admin_pb2.ApplyBanksRequest(), [*as_if(nodes.operator_files), lease]),
        ) == ["OK", "INVALID_ARGUMENT", "PERMISSION_DENIED", *["UNAUTHENTICATED"] * 2, *["PERMISSION_DENIED"] * 2]
        for method in ("PaymentService/PayMany", "PaymentService/Login", "PaymentService.Pay", "Nothing/Pay"):
            assert code_of(forward, name, (method, pb.PayRequest(), own)) is grpc.StatusCode.INVALID_ARGUMENT
    assert code_of(forward, "SBI") is grpc.StatusCode.PERMISSION_DENIED


def test_only_the_api_itself_watches_any_user_at_either_replica(nodes):
    def watch(name, files, kind, metadata=()):
        stub = feed_pb2_grpc.FeedServiceStub(channels.enter_context(nodes.channel(name, files, kind)))
        request = feed_pb2.WatchUserEventsRequest(user="bob", after="now")
        return stub.WatchUserEvents(request, metadata=metadata, timeout=DEADLINE_S)

    def as_if(files):
        return [("x-forwarded-client-cert", f'Cert="{quote(files.certificate.read_bytes())}"')]

    api = nodes.authority.leaf(nodes.authority.identity(PeerKind.API))
    proxy = nodes.authority.leaf(nodes.authority.identity(PeerKind.PROXY))
    for name in nodes.roles("gateway"):
        with ExitStack() as channels, nodes.client(at=name) as alice:
            stream = watch(name, api, PeerKind.API)
            assert not next(stream).events
            paid = alice.pay("bob@HDFC", 1, timeout=DEADLINE_S)
            assert [event.payment.payment_id for event in next(stream).events] == [paid.payment_id]
            for caller in (
                (nodes.client_files, PeerKind.CLIENT, [*alice.metadata, *as_if(api)]),
                (nodes.operator_files, PeerKind.OPERATOR),
                (nodes.leafs["SBI"], PeerKind.BANK),
                (api, PeerKind.API, as_if(nodes.client_files)),
                (api, PeerKind.API, as_if(api)),
                (proxy, PeerKind.PROXY, as_if(api)),
            ):
                assert code_of(next, watch(name, *caller)) is grpc.StatusCode.PERMISSION_DENIED


def test_only_the_api_changes_an_endpoint_at_either_replica_and_the_log_has_its_callers_address(nodes):
    def change(name, files, kind, metadata):
        with nodes.channel(name, files, kind) as channel:
            request = webhook_pb2.AuthorizeEndpointChangeRequest(
                endpoint_id=name, change="create", values={"url": "https://shop.example"}
            )
            stub = webhook_pb2_grpc.WebhookServiceStub(channel)
            stub.AuthorizeEndpointChange(request, metadata=metadata, timeout=DEADLINE_S)

    api, proxy = (nodes.authority.leaf(nodes.authority.identity(kind)) for kind in (PeerKind.API, PeerKind.PROXY))
    certificate = ("x-forwarded-client-cert", f'Cert="{quote(nodes.client_files.certificate.read_bytes())}"')
    names = nodes.roles("gateway")
    for name in names:
        with nodes.client(at=name) as alice:
            forwarded = [*alice.metadata, certificate, ("x-forwarded-for", "192.0.2.7")]
            for files, kind in ((nodes.client_files, PeerKind.CLIENT), (proxy, PeerKind.PROXY)):
                assert code_of(change, name, files, kind, forwarded) is grpc.StatusCode.PERMISSION_DENIED
            change(name, api, PeerKind.API, forwarded)
    lines = [line for path in nodes.folder.glob("gateway*audit.log") for line in read_lines(path)]
    changes = [(line["endpoint"], line["host"]) for line in lines if line.get("endpoint") in names]
    assert changes == [(name, "192.0.2.7") for name in names]


def test_a_follower_passes_on_the_challenge_of_a_passkey_and_its_answer(nodes):
    def refusal(credential):
        with pytest.raises(grpc.RpcError) as failure:
            pay(request, metadata=[*session, ("x-passkey-credential", credential)])
        return failure.value

    (_, follower), device = nodes.roles("gateway"), Authenticator(ORIGIN)
    with (
        nodes.client("bob", follower) as bob,
        nodes.channel(follower, nodes.client_files, PeerKind.CLIENT) as channel,
    ):
        stub, pay = passkey_pb2_grpc.PasskeyServiceStub(channel), partial(bob.stub.Pay, timeout=DEADLINE_S)
        begin = passkey_pb2.BeginPasskeyRegistrationRequest(origin=ORIGIN, name="Key", password="bob123")
        credential = device.create(stub.BeginPasskeyRegistration(begin, metadata=bob.metadata).options)
        added = stub.AddPasskey(
            passkey_pb2.AddPasskeyRequest(credential=credential, name="Key"), metadata=bob.metadata
        )
        session, request = [("authorization", f"Bearer {added.login.token}")], bob.request("alice@HDFC", 1)
        try:
            options = read_challenge(refusal("").trailing_metadata())
            assert refusal(Authenticator(ORIGIN).sign(options)).code() is grpc.StatusCode.PERMISSION_DENIED
            paid = pay(request, metadata=[*session, ("x-passkey-credential", device.sign(options))])
            assert (paid.outcome, paid.replayed) == (pb.OUTCOME_COMMITTED, False)
        finally:
            nodes.change_user("bob", follower, password_hash=cached_hash("bob123"), remove_passkeys=True)


def test_only_a_replica_may_speak_for_another_certificate(nodes):
    thief = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, "thief"))
    forged = ("x-forwarded-client-cert", f'Cert="{quote(nodes.client_files.certificate.read_bytes())}"')
    for name in nodes.roles("gateway"):
        with nodes.client(at=name) as alice, nodes.channel(name, thief, PeerKind.CLIENT) as channel:
            stub, request = payment_pb2_grpc.PaymentServiceStub(channel), alice.request("bob@HDFC", 1)
            assert (
                code_of(stub.Pay, request, metadata=[*alice.metadata, forged]) is grpc.StatusCode.UNAUTHENTICATED
            )
        with nodes.channel(name, nodes.leafs["SBI"], PeerKind.BANK) as channel:
            stream = replica_pb2_grpc.ReplicaServiceStub(channel).Forward(iter([]))
            assert code_of(list, stream) in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE)


def test_a_banks_key_speaks_for_the_operator_only_with_the_lease_and_never_for_the_gateway(nodes, postgres):
    def call(name, claimed, token):
        forged = [("x-forwarded-client-cert", f'Cert="{quote(claimed.certificate.read_bytes())}"')]
        with nodes.channel(name, nodes.leafs[node_of(name)], PeerKind.BANK) as channel:
            stub, metadata = bank_pb2_grpc.BankServiceStub(channel), [*forged, ("x-fencing-token", token)]
            if claimed is nodes.operator_files:
                return stub.ListInDoubt(bank_pb2.ListInDoubtRequest(), metadata=metadata)
            return next(stub.Transact(iter([]), metadata=metadata))

    leader, _ = nodes.roles("HDFC")
    [(token,)] = postgres.sql("SELECT holder FROM lease", nodes.locations["HDFC"])
    assert not call(leader, nodes.operator_files, token).holds
    assert code_of(call, leader, nodes.leafs["gateway"], token) is grpc.StatusCode.PERMISSION_DENIED
    for name in (leader, "SBI"):
        for claimed in (nodes.operator_files, nodes.leafs["gateway"]):
            for guess in ("", "0" * len(token)):
                assert code_of(call, name, claimed, guess) is grpc.StatusCode.UNAVAILABLE
    log = nodes.folder / "SBI.log"
    wait_until(
        lambda: any(line.get("via", "").endswith("bank/SBI") for line in read_lines(log)), "the forger's name"
    )


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_payment_at_the_follower_outlives_the_leader(nodes, number):
    leader, follower = nodes.roles("gateway")
    with nodes.client(at=follower) as alice, ThreadPoolExecutor() as pool:
        before, request = alice.balance("ICICI").posted_minor, alice.request("bob@HDFC", 7)
        for name in REPLICAS["HDFC"]:
            nodes.kill(name, signal.SIGSTOP)
        paying = pool.submit(pay_until_decided, alice, request)
        wait_until(lambda: nodes.status("ICICI").bank.in_doubt == 1, "the hold")
        nodes.kill(leader, number)
        nodes.processes[leader].wait(DEADLINE_S)
        for name in REPLICAS["HDFC"]:
            nodes.kill(name, signal.SIGCONT)
        assert paying.result() == pb.OUTCOME_COMMITTED
        assert alice.balance("ICICI").posted_minor == before - 7


def test_a_frozen_leader_wakes_as_a_follower_and_reports_what_its_successor_decided(nodes):
    leader, follower = nodes.roles("gateway")
    with ExitStack() as stack:
        old, new = (stack.enter_context(nodes.client(at=name)) for name in (leader, follower))
        request = old.request("bob@HDFC", 3)
        nodes.kill(leader, signal.SIGSTOP)
        lookup = pb.GetPaymentRequest(payment_id=request.payment_id)
        assert pay_until_decided(new, request) == pb.OUTCOME_COMMITTED
        found = old.stub.GetPayment.future(lookup, timeout=DEADLINE_S, metadata=old.metadata)
        nodes.kill(leader, signal.SIGCONT)
        assert found.result().payment.outcome == pb.OUTCOME_COMMITTED
        assert nodes.roles("gateway") == [follower, leader]
        assert old.stub.Pay(request, metadata=old.metadata).replayed


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_the_gateway_moves_to_a_banks_new_leader(nodes, number):
    leader, follower = nodes.roles("HDFC")
    with nodes.client() as alice:
        nodes.kill(leader, number)
        assert pay_until_decided(alice, alice.request("bob@HDFC", 5)) == pb.OUTCOME_COMMITTED
    assert nodes.status(follower).replica.is_leader


def test_a_user_who_is_disabled_while_the_leader_is_killed_is_locked_out_at_both_replicas(nodes):
    leader, follower = nodes.roles("gateway")
    login = pb.LoginRequest(user="bob", password="bob123")
    with nodes.client("bob", at=follower) as bob, ThreadPoolExecutor(1) as pool:
        nodes.kill(leader, signal.SIGSTOP)
        disabling = pool.submit(nodes.change_user, "bob", is_disabled=True, idempotency_key="once")
        nodes.kill(leader)
        assert disabling.result().is_disabled
        nodes.start(leader)
        for name in (follower, leader):
            with nodes.channel(name, nodes.client_files, PeerKind.CLIENT) as channel:
                stub = payment_pb2_grpc.PaymentServiceStub(channel)
                paying = code_of(stub.Pay, bob.request("alice@HDFC", 1), metadata=bob.metadata)
                assert paying is code_of(stub.Login, login) is grpc.StatusCode.UNAUTHENTICATED
        nodes.change_user("bob", is_disabled=False)
        assert code_of(bob.pay, "alice@HDFC", 1) is grpc.StatusCode.UNAUTHENTICATED


def test_a_window_is_closed_once_and_settled_once_across_a_failover(nodes):
    leader, follower = nodes.roles("gateway")
    with nodes.client(at=follower) as alice, nodes.admin(follower) as admin, ThreadPoolExecutor(1) as pool:
        for payee in ("bob@HDFC", "charlie@SBI"):
            assert pay_until_decided(alice, alice.request(payee, 1000)) == pb.OUTCOME_COMMITTED
        window = admin.call(CloseWindowRequest(number=1, actor="priya")).window
        committed = nodes.status(leader).gateway.committed
        settle = SettleWindowRequest(number=1, reference="RTGS 1", actor="priya")
        nodes.kill("SBI", signal.SIGSTOP)
        settling = pool.submit(admin.call, settle, deadlines.slow_call_s)
        wait_until(lambda: nodes.status(leader).gateway.committed > committed, "the debt that does not need SBI")
        nodes.kill(leader)
        nodes.kill("SBI", signal.SIGCONT)
        settling.result()  # The follower repeats the call once it leads.
        wait_until(lambda: not admin.call(settle, deadlines.slow_call_s).remaining, "all debts cancelled")
        again = admin.call(CloseWindowRequest(number=1, actor="priya"))
        assert (again.replayed, again.window.reference, again.window.debts) == (True, "RTGS 1", window.debts)
        assert admin.call(GetWindowRequest()).window.number == 2
        assert not any(
            any(bank.totals[0].due_to_minor.values())
            for bank in admin.call(CreateSnapshotRequest(), deadlines.slow_call_s).banks
        )


def test_a_feed_and_a_statement_pass_through_a_follower_and_the_feed_through_a_failover(nodes):
    leader, follower = nodes.roles("gateway")
    ca, certificate, key, _ = nodes.client_files
    with Client(nodes.addresses[follower], ca=ca, certificate=certificate, key=key) as client:
        client.login("alice", "alice123")
        start = client.events_page("now").cursor
        events = client.events(start, follow=True, timeout=90)
        for number in range(3):
            paid = client.pay("alice@ICICI", "bob@HDFC", "0.01", "INR")
            if number == 1:
                [statement] = client.statements("2020-01-01", "2999-12-31", bank="HDFC")
                assert statement.opening_minor == BANKS["HDFC"]["alice"]
                with pytest.raises(InvalidArgument, match="cursor"):
                    next(client.events("nonsense", follow=True))
                nodes.kill(leader)
            assert next(events).payment.payment_id == paid.payment_id
        events.close()


def test_a_new_leader_starts_with_the_limits_and_with_their_use(nodes):
    leader, follower = nodes.roles("gateway")
    nodes.declare("charlie", limits=UserLimits(per_day_minor=1000))
    nodes.banks["SBI"] = Bank("SBI", net_debit_cap_minor=0)
    nodes.apply(follower)
    with nodes.client("charlie", at=follower) as charlie, nodes.client("alice", at=follower) as alice:
        assert pay_until_decided(charlie, charlie.request("bob@HDFC", 600)) == pb.OUTCOME_COMMITTED
        nodes.kill(leader)
        for client, request, reason in (
            (charlie, charlie.request("bob@HDFC", 401), pb.DECLINE_REASON_USER_LIMIT_EXCEEDED),
            (alice, alice.request("bob@HDFC", 100_000, payer="alice@SBI"), pb.DECLINE_REASON_BANK_LIMIT_EXCEEDED),
            (charlie, charlie.request("bob@HDFC", 400), pb.DECLINE_REASON_UNSPECIFIED),
        ):
            pay_until_decided(client, request)
            assert client.stub.Pay(request, metadata=client.metadata).reason == reason
    nodes.declare("charlie", limits=None)
    nodes.banks["SBI"] = Bank("SBI")
    nodes.apply(follower)


def test_a_recovery_reads_a_restarted_bank_through_either_replica_while_no_gateway_runs(nodes, tmp_path):
    leader, _ = nodes.roles("HDFC")
    for name in (*REPLICAS["gateway"], leader):
        nodes.kill(name)
    nodes.spawn(leader)
    wait_until(lambda: any(nodes.status(name).HasField("bank") for name in REPLICAS["HDFC"]), "a new leader")
    tls = load_tls(nodes.leafs["gateway"], kind=PeerKind.GATEWAY)
    for name in REPLICAS["HDFC"]:
        nodes.status(name)
        with AdminClient(nodes.addresses[name], tls, "HDFC") as bank:
            asyncio.run(download_ledger(bank, "HDFC", copy := database_at(tmp_path / name)))
        with copy.read_bank("HDFC") as records:
            assert {account.name for account in records.accounts} > BANKS["HDFC"].keys()
