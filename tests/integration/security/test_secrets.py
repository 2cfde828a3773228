"""Nothing that a cluster writes or shows contains a password, token, key or hash.

The command starts a cluster, which is used in every way, correctly and incorrectly, and then stopped. Everything
printed, every file, and the arguments and environment of every process are searched for each secret.
"""

import base64
import json
import re
import stat
from pathlib import Path
from uuid import uuid4

import grpc
import psutil
import pytest

from interbank.names import Identity, PeerKind, payment_id_from_key
from interbank.tls import TlsFiles, dial_blocking, load_tls
from interbank.v1 import checkout_pb2, checkout_pb2_grpc, payment_pb2, payment_pb2_grpc
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.real_processes]
WRONG_PASSWORD = "hunter2-hunter2"
MISPLACED = "hunter3hunter3"
MEMO = "between us alone"
DEMO_USERS = "alice", "bob", "charlie", "dave", "eve", "shop"
ORDER = {
    "description": "a private purchase",
    "idempotency_key": "a private key of an order",
    "return_url": "http://localhost:8000/a-private-page",
}
METADATA = {"a-private-name": "a private value"}


class Scenario:
    """What was printed, the secrets that were used, and what the processes showed meanwhile."""

    def __init__(self, cluster: RunningCluster) -> None:
        self.cluster = cluster
        self.printed: list[str] = []
        self.shown: list[str] = []
        self.core_limits: list[tuple[int, int]] = []
        self.secrets: dict[str, bytes] = {
            "a wrong password": WRONG_PASSWORD.encode(),
            "a password typed as the user": MISPLACED.encode(),
            "a memo": MEMO.encode(),
            **{f"an order's {text}": text.encode() for text in (*ORDER.values(), *METADATA, *METADATA.values())},
        }

    def run(self, *words: str, **options: object) -> str:
        done = self.cluster.run(*words, expect=None, **options)  # type: ignore[arg-type]
        self.printed.append(done.stdout + done.stderr)
        return done.stdout

    def inspect_processes(self) -> None:
        for process in psutil.process_iter():
            try:
                if str(self.cluster.folder) in " ".join(process.cmdline()):
                    self.shown.append("\0".join(process.cmdline()))
                    self.shown.append("\0".join(f"{k}={v}" for k, v in process.environ().items()))
                    if any(word.startswith("nodes.") for word in process.cmdline()):
                        self.core_limits.append(process.rlimit(psutil.RLIMIT_CORE))
            except psutil.Error:
                continue


@pytest.fixture(scope="module")
def scenario(tmp_path_factory):
    cluster = RunningCluster(tmp_path_factory.mktemp("scenario"))
    scenario = Scenario(cluster)
    try:
        scenario.run("up", password="alice123")  # in the environment of the process that starts it
        use(scenario)
        scenario.inspect_processes()
        collect_keys(scenario)
    finally:
        scenario.run("down")
    return scenario


def use(scenario: Scenario) -> None:
    pay = f'pay bob@HDFC 5 from ICICI memo "{MEMO}"'
    scenario.run("shell", "-u", "alice", "-e", pay, "-e", "history", "-o", "json", password="alice123")
    scenario.run("shell", "-u", "alice", "-e", "pay bob@HDFC 5 from ICICI", password=WRONG_PASSWORD)
    scenario.run("status", "-o", "json")
    scenario.run("doctor")
    scenario.run("certs", "ls")
    scenario.run("logs", "-n", "500")
    scenario.run("events")
    folder = scenario.cluster.folder / "certs"
    client = folder / "client"
    files = TlsFiles(folder / "ca" / "ca.crt", client / "shell.crt", client / "shell.key")
    name = load_tls(files, kind=PeerKind.CLIENT).identity.cluster
    gateway = Identity(name, PeerKind.GATEWAY)
    address = f"localhost:{scenario.cluster.gateway_port}"
    with dial_blocking(address, load_tls(files, kind=PeerKind.CLIENT), gateway) as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        for password in ("alice123", "eve123"):
            user = password.removesuffix("123")
            token = stub.Login(payment_pb2.LoginRequest(user=user, password=password), timeout=10).token
            metadata = [("authorization", f"Bearer {token}")]
            stub.GetBalance(payment_pb2.GetBalanceRequest(user=user if user == "eve" else ""), metadata=metadata)
            scenario.secrets[f"the token of {user}"] = token.encode()
            scenario.secrets[f"the token's signature of {user}"] = token.rpartition(".")[2].encode()
        with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
            stub.Login(payment_pb2.LoginRequest(user=MISPLACED, password="alice"), timeout=10)
        use_checkout(scenario, channel)


def use_checkout(scenario: Scenario, channel: grpc.Channel) -> None:
    """Make every call of CheckoutService, and some that fail."""
    stub, log_in = (
        checkout_pb2_grpc.CheckoutServiceStub(channel),
        payment_pb2_grpc.PaymentServiceStub(channel).Login,
    )
    tokens = {
        user: log_in(payment_pb2.LoginRequest(user=user, password=f"{user}123")).token
        for user in ("shop", "alice")
    }

    def call(user: str, method: str, **fields: object):
        request = getattr(checkout_pb2, f"{method}Request")(**fields)
        return getattr(stub, method)(request, metadata=[("authorization", f"Bearer {tokens[user]}")], timeout=30)

    order = {"request_id": payment_id_from_key(ORDER["idempotency_key"])}
    terms = {"per_charge_minor": 5, "per_period_minor": 5, "period": checkout_pb2.PERIOD_DAY}
    asked = {"payee_account": "shop@HDFC", "amount_minor": 5, "currency": "INR", "mandate": terms}
    link = call("shop", "CreatePaymentRequest", **order, **asked, **ORDER, metadata=METADATA).payment_request.url
    scenario.secrets["the secret of a link"] = link[-20:].encode()
    call("alice", "GetCheckout", link=link)
    call("alice", "CheckLinks", links=[link])
    call("alice", "GetOwnCheckout", link=link)
    approval = {"payment_id": str(uuid4()), "payer_account": "alice@ICICI", "grants_mandate": True}
    mandate = {"mandate_id": call("alice", "Approve", link=link, **approval).payment.mandate_id}
    key = f"{ORDER['idempotency_key']}, March"
    charge = {"payment_id": payment_id_from_key(key), "idempotency_key": key, "metadata": METADATA}
    call("shop", "Charge", amount_minor=5, memo=MEMO, **mandate, **charge)
    for method in ("GetPaymentRequest", "CancelPaymentRequest"):
        call("shop", method, **order)
    for method in ("GetMandate", "RevokeMandate"):
        call("shop", method, **mandate)
    for method in ("ListPaymentRequests", "ListMandates"):
        call("shop", method)
    for method, fields in (
        ("Approve", {**approval, "link": f"{link}x"}),
        ("CreatePaymentRequest", {**order, **asked, **ORDER, "metadata": METADATA, "payee_account": "alice@HDFC"}),
    ):
        with pytest.raises(grpc.RpcError) as failed:
            call("alice", method, **fields)
        scenario.printed.append(failed.value.details())


def collect_keys(scenario: Scenario) -> None:
    folder = scenario.cluster.folder
    for path in folder.rglob("*.key"):
        lines = [line for line in path.read_text().splitlines() if not line.startswith("-----")]
        raw = bytes.fromhex(lines[0]) if len(lines) == 1 else base64.b64decode("".join(lines))[36:68]
        scenario.secrets[f"the key {path.name}"] = lines[0].encode()
        scenario.secrets[f"the key {path.name}, raw"] = raw
    for user in json.loads((folder / "users.json").read_text())["users"]:
        scenario.secrets[f"the hash of {user['name']}"] = user["password_hash"].rpartition("$")[2].encode()
        scenario.secrets[f"the password of {user['name']}"] = f"{user['name']}123".encode()


def secret_files(scenario: Scenario) -> set[str]:
    """Return the names of the files in which secrets belong."""
    return {path.name for path in scenario.cluster.folder.rglob("*.key")} | {"users.json"}


def test_no_file_contains_a_secret_except_the_one_where_it_belongs(scenario):
    found = []
    for path in scenario.cluster.folder.rglob("*"):
        if not path.is_file() or path.name in secret_files(scenario):
            continue
        content = path.read_bytes()
        for name, secret in scenario.secrets.items():
            # Memos, orders and password hashes belong in the gateway's database and in its commit log.
            owner = "gateway" if "commit-log" in path.parts else path.name.partition(".db")[0]
            is_kept = name == "a memo" and owner in ("gateway", "outbox")
            is_kept |= name.startswith(("the hash of", "an order's")) and owner == "gateway"
            # This is the copy of users.json from which the commit log's directory is brought up to date.
            is_kept |= name.startswith("the hash of") and path == scenario.cluster.folder / "state/settings"
            if secret in content and not is_kept:
                found.append(f"{name} in {path.relative_to(scenario.cluster.folder)}")
    assert not found


def test_nothing_printed_contains_a_secret_except_a_memo_that_its_owner_asked_for(scenario):
    printed = "\n".join(scenario.printed).encode()
    # `up` and `doctor` name the well-known passwords once, because they should be changed.
    expected = {"a memo", *(f"the password of {user}" for user in DEMO_USERS)}
    assert not [name for name, secret in scenario.secrets.items() if secret in printed and name not in expected]


def test_no_process_shows_a_secret_in_its_arguments_or_environment(scenario):
    assert len(scenario.shown) >= 10, "the nodes, the supervisor and the health checker were looked at"
    shown = "\n".join(scenario.shown).encode()
    assert not [name for name, secret in scenario.secrets.items() if secret in shown]


def test_no_node_writes_its_memory_to_disk_when_it_crashes(scenario):
    assert scenario.core_limits == [(0, 0)] * 4


def test_the_search_finds_keys_and_hashes_where_they_belong(scenario):
    """This shows that the search can fail."""
    folder = scenario.cluster.folder
    everywhere = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    for name, secret in scenario.secrets.items():
        if re.match(r"the (hash|key .*key$)", name):
            assert secret in everywhere, name


def test_keys_and_databases_are_private_to_their_owner(scenario):
    for path in Path(scenario.cluster.folder).rglob("*"):
        mode = stat.S_IMODE(path.stat().st_mode)
        if path.suffix in (".key", ".db", ".log", ".sock") or path.name == "transactions.json":
            assert not mode & 0o077, f"{path.relative_to(scenario.cluster.folder)} has mode {mode:o}"


def test_files_that_others_could_open_are_made_private_and_named_before_anything_starts(scenario):
    cluster = scenario.cluster
    keys = sorted((cluster.folder / "certs").rglob("*.key"))
    assert len(keys) >= 8
    folders = [cluster.folder / "logs", cluster.folder / "state"]
    for path in (*keys, *folders):
        path.chmod(0o644 if path in keys else 0o777)
    try:
        done = cluster.run("up")
    finally:
        cluster.run("down", expect=None)
    output = done.stdout + done.stderr
    for key in keys:
        assert stat.S_IMODE(key.stat().st_mode) == 0o600, key.name
        assert key.name in output
    for folder in folders:
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700, folder.name
        assert f"{folder.name}: was accessible to others; access removed" in output
