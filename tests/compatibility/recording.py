"""Records the formats of this checkout, and restores a recorded cluster. Arguments: the path of buf, a version."""

import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import UUID

import grpc
import psycopg
import yaml
from msgspec.structs import replace

import interbank
from interbank.names import Identity, PeerKind, payment_id_from_key
from interbank.outbox import Outbox, OutboxState
from interbank.tls import dial_blocking, load_client_tls
from interbank.v1 import (
    account_pb2,
    account_pb2_grpc,
    api_key_pb2,
    api_key_pb2_grpc,
    checkout_pb2,
    checkout_pb2_grpc,
    passkey_pb2,
    passkey_pb2_grpc,
    payment_pb2,
    payment_pb2_grpc,
    proposal_pb2,
    proposal_pb2_grpc,
)
from nodes.common.files import atomic_write
from nodes.core.funding.top_up import reference_of
from nodes.core.models import LOST_MEMO, Kind
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.supervisor.postmaster import find_programs
from tests.compatibility import books, treasury
from tests.compatibility.lost_machine import record_lost_machine
from tests.support import camt
from tests.support.authenticator import Authenticator
from tests.support.cluster_files import set_database
from tests.support.every_kind import authorization, order, write_history
from tests.support.http_api import ENDPOINTS, Customer
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.openapi import current_document
from tests.support.payout_evidence import backdate_recoveries
from tests.support.postgres import CLUSTER_ID, PASSWORD, Postgres
from tests.support.running_cluster import ROOT, RunningCluster

NODES = "gateway", *BANKS, "api"
RENT = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": "125"}
CURRENCY = "EUR"
"""Only payouts in euros have a file. The recordings up to 3.1 are in rupees."""
STATEMENT = camt.file_of(
    camt.entry(camt.detail(reference_of("alice@HDFC"))), camt.entry(camt.detail("lunch money"))
)
"""A bank statement with one transfer for alice, and one that matches nobody."""
_SALE_ID = UUID("7a815f42-e70c-4aa3-993f-28bffc2dbd0f")
_YEAR_2200_US = 7_258_118_400_000_000
_RECOVERY_FILES = "backups/**/*", "commit-log/**/*", "logs/commit-log.head"


def currency_of(cluster: RunningCluster) -> str:
    return load_config(cluster.folder / "cluster.yaml").currency


def payment_file(currency: str) -> bytes:
    return f"payer,payee,amount,currency,end_to_end_id\nalice@ICICI,bob@HDFC,0.20,{currency},INV-18\n".encode()


GROUPED_FILE = b"payer,payee,amount\nalice@ICICI,bob@HDFC,0.03\nalice@ICICI,bob@ICICI,0.04\n"


def pay(customer: Customer, key: str, currency: str):
    body = RENT | {"currency": currency, "memo": "café", "end_to_end_id": "INV-17"}
    return customer.post("/v1/payments", json=body, headers={"Idempotency-Key": key}).raise_for_status()


def record(target: Path, buf: str, scratch: Path) -> None:
    """Write a recording into ``target``. Only its folder lost-machine/ contains private keys."""
    files = {"openapi.json.gz": json.dumps(current_document()).encode()}
    build = buf, "build", ROOT / "proto", "--exclude-source-info", "-o", "-"
    files["grpc.binpb.gz"] = subprocess.check_output(build)
    folder = ClusterFolder(scratch / "cluster")
    with RunningCluster(folder.root, is_web=True) as cluster, Postgres(scratch / "postgres") as postgres:
        users = folder.root / "users.json"
        users.write_text(json.dumps(_with_opening_balances(json.loads(users.read_text())), indent=2) + "\n")
        folder.config.write_text(_with_closed_loop(folder.config.read_text()))
        config = _with_closed_loop((ROOT / "cluster.yaml").read_text())
        files |= {"cluster.yaml": config.encode(), "users.json": users.read_bytes()}
        _create_certificates(folder)
        files["responses.json.gz"] = json.dumps(_make_history(cluster)).encode()
        files["outbox.db.gz"] = folder.outbox.read_bytes()
        for node in NODES:
            files[f"sqlite/{node}.db.gz"] = folder.database(node).read_bytes()
        for path in (path for pattern in _RECOVERY_FILES for path in folder.root.glob(pattern) if path.is_file()):
            files[f"recovery/{path.relative_to(folder.root)}.gz"] = path.read_bytes()
        assert not [path for path in folder.state.glob("*-wal") if path.stat().st_size]
        urls = {node: postgres.create_database().url for node in NODES}
        for node, url in urls.items():
            set_database(folder.root, node, url, postgres.password_file)
        cluster.run("recover", "--yes")
        cluster.run("up", "--wait", "60s")  # The HTTP API's database is not moved, but filled again at the start.
        cluster.run("down")
        for node, url in urls.items():
            dump = f"{find_programs()}/pg_dump", "--inserts", "--no-owner", "--schema=interbank", url
            sql = subprocess.check_output(dump, env={**os.environ, "PGPASSWORD": PASSWORD})
            files[f"postgresql/{node}.sql.gz"] = re.sub(rb"(?m)^\\.*\n", b"", sql)  # commands for psql
    shutil.rmtree(target, ignore_errors=True)
    for name, content in files.items():
        assert b"PRIVATE KEY" not in content, name
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(gzip.compress(content, mtime=0) if name.endswith(".gz") else content)
    record_lost_machine(target / "lost-machine", scratch / "lost-machine")


def _with_opening_balances(users: dict) -> dict:
    """Give alice and bob the accounts that `write_history` opens."""
    for user in users["users"]:
        if user["name"] in ("alice", "bob"):
            user["accounts"] = dict.fromkeys(BANKS, "10.00")
    return users


def _with_closed_loop(cluster_yaml: str) -> str:
    """Give HDFC a real account for top-ups, require a second approver, and name a mail server that is down."""
    account = f"    iban: {camt.IBAN}\n    account_holder: Student Union\n    top_up_text: Pay cash at the desk.\n"
    mail = "mail:\n  server: localhost:1\n  sender: pay@campus.example\n"
    settings = f"second_approver: true\ncurrency: {CURRENCY}\n{mail}"
    return cluster_yaml.replace("  HDFC:\n", f"  HDFC:\n{account}") + settings


def _make_history(cluster: RunningCluster) -> dict:
    """Fill the databases and the outbox, and stop the cluster. Return bob's responses by path."""
    folder = ClusterFolder(cluster.folder)
    write_history(folder.state, CURRENCY)
    stopped, still_open = InProcessCluster(folder.state, CURRENCY), authorization(10, _YEAR_2200_US, CURRENCY)
    deposit = order(Kind.DEPOSIT, "bob", 9, currency=CURRENCY)
    rescued = replace(deposit, payer_bank="HDFC", payee_bank="HDFC", memo=LOST_MEMO)
    assert all(stopped.submit(transaction).decision.is_committed for transaction in (still_open, rescued))
    stopped.stop()
    _go_back(cluster)
    cluster.run("up", "--wait", "60s")
    with Customer(cluster, "alice") as alice, Customer(cluster, "bob") as bob, cluster.client("alice") as client:
        assert alice.log_in()
        assert bob.log_in()
        endpoint = bob.register("http://127.0.0.1:9/")
        pay(alice, "rent", CURRENCY)
        bob.attempts(endpoint, 1)
        bob.call("PATCH", endpoint["path"], enabled=False)  # or its responses would change with every retry
        assert client.pay_file(payment_file(CURRENCY), "wages").outcomes[0].outcome == "committed"
        outbox = Outbox(folder.outbox)
        for key in "known", "unknown":
            request = interbank.PaymentOrder.create(
                "alice@ICICI", "bob@HDFC", "0.10", CURRENCY, idempotency_key=key, end_to_end_id=key
            )
            outbox.mark_sent(item := outbox.save("alice", request))
            assert client.pay_many([request])[0].outcome == "committed"
            if key == "known":
                outbox.settle(item, OutboxState.COMMITTED, "")
        _pay_groups(client, outbox)
        cluster.run("user", "set", "bob", "--display-name", "Bob Müller", "--contact", "bob@campus.example")
        cluster.run("user", "add", "desk", "--invite", "--account", "HDFC", "--merchant", "Desk", "--cashier")
        assert len(deposit_statement(cluster)["credited"]) == 1
        books.write_before_backup(cluster)
        treasury.write_before_backup(cluster)
        cluster.run("backup", "backups/full")
        cluster.run("user", "add", "frank", "--invite", "--account", "HDFC", "--display-name", "Frank Öztürk")
        checkout = _make_checkout(cluster, client) | {"till": _pair_till(cluster)}
        _sell(cluster, checkout["till"], client)
        assert undo_sale(cluster, checkout["till"]).outcome == payment_pb2.OUTCOME_COMMITTED
        books.write_after_backup(cluster)
        treasury.write_after_backup(cluster)
        mistake = client.pay("alice@ICICI", "bob@HDFC", "0.10", CURRENCY)
        cluster.run("payment", "refund", mistake.transaction_id, "--reason", "wrong stall", "--by", "dave")
        _add_passkey(cluster, "charlie")
        _propose_deposit(cluster)
        paths = "/v1/payments?limit=100", "/v1/balances", "/v1/events?limit=100", ENDPOINTS
        responses = {path: bob.call("GET", path) for path in paths}
    responses["treasury"] = treasury.observe(cluster, is_whole=True)
    responses["books"] = books.observe(cluster, is_whole=True)
    cluster.run("down")
    return responses | {"open_authorization": str(UUID(bytes=still_open.payment_id)), "checkout": checkout}


def _pay_groups(alice: interbank.Client, outbox: Outbox) -> None:
    """Pay a file all or nothing, and leave a declined group in the outbox with an unknown outcome."""
    assert alice.pay_file(GROUPED_FILE, "shares", all_or_nothing=True, force=True).committed == 2
    legs = [
        interbank.PaymentOrder.create("alice@ICICI", "bob@HDFC", amount, CURRENCY) for amount in ("0.06", "900")
    ]
    order = interbank.GroupOrder.create(legs, idempotency_key="too much")
    outbox.mark_sent(outbox.save("alice", order))
    assert alice.send_group(order).failed_leg == 1


def _go_back(cluster: RunningCluster) -> None:
    """Discard one payment, so that the gateway records a truncation of its history."""
    cluster.run("up", "--wait", "60s")
    cluster.run("backup", "backups/early")
    cluster.shell("alice", "pay bob@HDFC 0.01 from ICICI")
    cluster.run("down")
    cluster.run("restore", "backups/early", "--yes")
    backdate_recoveries(cluster.folder)
    shutil.rmtree(cluster.folder / "backups/early")


def _make_checkout(cluster: RunningCluster, alice: interbank.Client) -> dict:
    """Give the shop an active and a revoked API key and mandate, and a cancelled request. Return their names."""
    keys, mandates = {}, {}
    with cluster.client("shop") as shop:
        for name in "active", "revoked":
            keys[name] = shop.create_api_key(name, ["read", "charge"], password="shop123")
            terms = interbank.MandateTerms(per_charge_minor=5, per_period_minor=100, period="month")
            request = shop.create_payment_request(
                "shop@HDFC", "0.10", CURRENCY, idempotency_key=name, metadata={"plan": "café"}, mandate=terms
            )
            alice.approve(request.url, "alice@ICICI", grants_mandate=True)
            mandates[name] = shop.payment_request(name).mandate_id
        assert shop.charge(mandates["active"], "0.05", CURRENCY, idempotency_key="charge").outcome == "committed"
        alice.revoke_mandate(mandates["revoked"])
        shop.revoke_api_key(keys["revoked"].key.id)
        shop.create_payment_request("shop@HDFC", "0.10", CURRENCY, idempotency_key="cancelled")
        shop.cancel_payment_request("cancelled")
    return {
        "api_keys": {name: key.secret for name, key in keys.items()},
        "mandates": mandates,
        "link": request.url,
    }


@contextmanager
def log_in(
    cluster: RunningCluster, user: str, certificate: str = "shell"
) -> Iterator[tuple[grpc.Channel, list[tuple[str, str]]]]:
    """Yield a channel to the gateway and a session's metadata, for the calls that the library does not offer."""
    tls = load_client_tls(cluster.folder / "certs", certificate, [None] * 3, None)
    gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
    with dial_blocking(f"localhost:{cluster.gateway_port}", tls, gateway) as channel:
        login = payment_pb2.LoginRequest(user=user, password=f"{user}123")
        token = payment_pb2_grpc.PaymentServiceStub(channel).Login(login).token
        yield channel, [("authorization", f"Bearer {token}")]


def _pair_till(cluster: RunningCluster) -> str:
    """Give the shop a till, and return the till's key."""
    with log_in(cluster, "shop") as (channel, session):
        stub = api_key_pb2_grpc.ApiKeyServiceStub(channel)
        order = api_key_pb2.CreateApiKeyRequest(name="Till", password="shop123", scopes=["SCOPE_PAIRING"])
        order.expires_in.FromSeconds(600)
        code = stub.CreateApiKey(order, metadata=session).secret
        return stub.PairTill(api_key_pb2.PairTillRequest(), metadata=[("authorization", f"Bearer {code}")]).secret


def _sell(cluster: RunningCluster, till: str, alice: interbank.Client) -> None:
    address, certs = f"localhost:{cluster.gateway_port}", cluster.folder / "certs"
    with interbank.Client(address, certs=certs, name="shell", api_key=till) as phone:
        sale = phone.create_payment_request("shop@HDFC", "0.30", CURRENCY, idempotency_key=_SALE_ID)
    assert alice.approve(sale.url, "alice@ICICI").outcome == "committed"


def undo_sale(cluster: RunningCluster, till: str) -> checkout_pb2.UndoSaleResponse:
    with log_in(cluster, "shop") as (channel, _):
        undo = checkout_pb2.UndoSaleRequest(request_id=str(_SALE_ID))
        stub = checkout_pb2_grpc.CheckoutServiceStub(channel)
        return stub.UndoSale(undo, metadata=[("authorization", f"Bearer {till}")])


def deposit_statement(cluster: RunningCluster) -> dict:
    """Import `STATEMENT`, and return the command's report."""
    (cluster.folder / "statement.xml").write_bytes(STATEMENT.replace(b"EUR", currency_of(cluster).encode()))
    return cluster.report("account", "deposit-statement", "statement.xml", "--yes", expect=3)


def _propose_deposit(cluster: RunningCluster) -> None:
    """Leave a proposal waiting. Its caller receives an error, because the deposit has not taken effect."""
    order = account_pb2.ChangeAccountRequest(
        payment_id=payment_id_from_key("proposed"), kind="TRANSACTION_KIND_DEPOSIT", account="bob@HDFC"
    )
    order.amount_minor, order.currency, order.memo = 500, CURRENCY, "cash"
    with log_in(cluster, "dave", "console") as (channel, session), suppress(grpc.RpcError):
        account_pb2_grpc.AccountServiceStub(channel).ChangeAccount(order, metadata=session)
    assert len(list_proposals(cluster)) == 1


def list_proposals(cluster: RunningCluster) -> Sequence[proposal_pb2.Proposal]:
    with log_in(cluster, "dave", "console") as (channel, session):
        stub = proposal_pb2_grpc.ProposalServiceStub(channel)
        return stub.ListProposals(proposal_pb2.ListProposalsRequest(), metadata=session).proposals


def _add_passkey(cluster: RunningCluster, user: str) -> None:
    device = Authenticator(cluster.console_url)
    with log_in(cluster, user) as (channel, session):
        stub = passkey_pb2_grpc.PasskeyServiceStub(channel)
        begin = passkey_pb2.BeginPasskeyRegistrationRequest(
            origin=device.origin, name="Key", password=f"{user}123"
        )
        credential = device.create(stub.BeginPasskeyRegistration(begin, metadata=session).options)
        stub.AddPasskey(passkey_pb2.AddPasskeyRequest(credential=credential, name="Key"), metadata=session)


def restore(recording: Path, cluster: RunningCluster, postgres: Postgres | None) -> None:
    """Give a new cluster the recorded files, and with ``postgres`` the recorded dumps in place of SQLite's."""
    folder = ClusterFolder(cluster.folder)
    text = (recording / "cluster.yaml").read_text()
    config = yaml.safe_load(re.sub(r"(?<=localhost:)\d+", lambda port: cluster.ports.get(port[0], port[0]), text))
    shutil.copyfile(recording / "users.json", folder.root / "users.json")
    folder.config.write_text(yaml.safe_dump(config))
    _create_certificates(folder)
    if "mail" not in config:
        del config["console"]  # It has no data, and is slow to start. Only the mailed links need it.
    folder.outbox.write_bytes(read(recording / "outbox.db.gz"))
    for node in NODES:
        if postgres:
            url = postgres.create_database().url
            with psycopg.connect(url, password=PASSWORD) as connection:
                connection.execute(read(recording / f"postgresql/{node}.sql.gz"))
            section = config["banks"][node] if node in BANKS else config[node]
            section.update(database=url, password_file=str(postgres.password_file))
        else:
            (folder.state / f"{node}.db").write_bytes(read(recording / f"sqlite/{node}.db.gz"))
    folder.config.write_text(yaml.safe_dump(config))


def unpack_recovery_files(recording: Path, cluster: RunningCluster) -> Path:
    """Add the recorded commit log and backups to a cluster from `restore`. Return the full backup."""
    for path in recording.glob("recovery/**/*.gz"):
        target = cluster.folder / path.relative_to(recording / "recovery").with_suffix("")
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        target.write_bytes(read(path))
    return cluster.folder / "backups/full"


def read(path: Path) -> bytes:
    return gzip.decompress(path.read_bytes())


def _create_certificates(folder: ClusterFolder) -> None:
    atomic_write(folder.root / "mail.secret", b"unused\n")
    list(ensure_certificates(load_config(folder.config)))
    folder.cluster_id.write_text(CLUSTER_ID)
    for path in folder.hmac_keys:  # The keys are fixed, so that a later release can verify the recorded HMACs.
        write_hmac_key(folder, path, hashlib.sha256(path.name.encode()).digest())
    folder.state.mkdir(mode=0o700, exist_ok=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(Path(__file__).with_name(sys.argv[2]), sys.argv[1], Path(temporary))
