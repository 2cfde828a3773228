"""A gateway and banks as real processes, without a supervisor, on free ports and in their own folder."""

import asyncio
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

import grpc
from msgspec import structs

from interbank import Client
from interbank.deadlines import deadlines
from interbank.names import PeerKind
from interbank.tls import TlsFiles, dial_blocking, load_tls
from interbank.v1 import admin_pb2, operator_pb2, operator_pb2_grpc, payment_pb2, payment_pb2_grpc
from nodes.audit.checks import AuditReport, audit
from nodes.audit.remote import read_snapshot
from nodes.bank.batch import load_state
from nodes.bank.roll_forward import OpeningAccounts, open_all_accounts
from nodes.common.location import Location
from nodes.common.waiting import poll
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.storage import database_at
from orchestrator.admin.client import AdminClient
from orchestrator.config.ports import reserve_port
from tests.support.credentials import Authority, make_token_key
from tests.support.registry import ACTOR, banks_request, declare, seed_registry, users_request
from tests.support.timing import PAYMENT_TIMEOUT_S, wait_until

ROOT = Path(__file__).parents[2]
DEADLINE_S = 60.0
"""Only ends a test that hangs."""
BANKS = {
    "HDFC": {"alice": 500_000, "bob": 300_000},
    "ICICI": {"alice": 1_000_000, "bob": 400_000, "charlie": 750_000},
    "SBI": {"alice": 250_000, "charlie": 600_000},
}
USERS = {"alice": "customer", "bob": "customer", "charlie": "customer", "dave": "operator", "eve": "auditor"}


def node_of(name: str) -> str:
    """Return the node that a process belongs to: ``HDFC`` for ``HDFC`` and for ``HDFC-2``."""
    return name.partition("-")[0]


class RunningNodes:
    """The processes of a cluster, by name: ``gateway``, ``HDFC``, ``ICICI``, ``SBI``. Use it as a context.

    ``users`` and ``banks`` are the declarations. They are written into the database of each node in ``unseeded``
    when it first starts, so that no transaction precedes those of a test. After that, `apply` sends them.
    """

    def __init__(self, folder: Path, payment_timeout_s: float = PAYMENT_TIMEOUT_S) -> None:
        self.folder = folder
        self.payment_timeout_s = payment_timeout_s
        self.authority = Authority(folder / "certs")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.addresses = {name: f"localhost:{reserve_port()}" for name in ("gateway", *BANKS)}
        self.revoked = folder / "certs" / "revoked.json"
        self.revoked.write_text('{"revoked": []}')
        self.token_key = make_token_key(folder / "certs" / "token.key")
        self.users = {
            name: declare(
                name,
                Role[role.upper()],
                accounts={bank: each[name] for bank, each in BANKS.items() if name in each},
            )
            for name, role in USERS.items()
        }
        self.banks = {name: Bank(name) for name in BANKS}
        self.unseeded = {"gateway", *BANKS}
        self.leafs = {
            "gateway": self.authority.leaf(self.authority.identity(PeerKind.GATEWAY)),
            **{bank: self.authority.leaf(self.authority.identity(PeerKind.BANK, bank)) for bank in BANKS},
        }
        self.client_files = self.authority.leaf(self.authority.identity(PeerKind.CLIENT, "shell"))
        self.operator_files = self.authority.leaf(self.authority.identity(PeerKind.OPERATOR))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # -- processes --------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start the named nodes, or all, and wait until each is ready."""
        for name in names or ("gateway", *BANKS):
            self.spawn(name)
        for name in names or ("gateway", *BANKS):
            self.wait_ready(name)

    def spawn(self, name: str, *extra_options: str, prefix: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        """Start one node's process without waiting. ``prefix`` is a command that executes it."""
        self.seed(node_of(name))
        program = "nodes.gateway" if node_of(name) == "gateway" else "nodes.bank"
        environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'client'}"}
        command = [*prefix, sys.executable, "-P", "-m", program, *self.options(name), *extra_options]
        with (self.folder / f"{name}.stderr").open("ab") as stderr:
            # Linux divides the CPU among sessions first. In pytest's session, a node would get only a part of one
            # share, while each supervised cluster of another test has several.
            process = subprocess.Popen(command, env=environment, stderr=stderr, start_new_session=True)
        self.processes[name] = process
        return process

    def location(self, node: str) -> Location:
        """Return where a node's database is."""
        return self.folder / f"{node}.db"

    def failpoint_file(self, node: str) -> Path:
        """Return the trigger file that all replicas of a node follow."""
        return self.folder / f"{node}.trigger"

    def seed(self, node: str) -> None:
        """Write the declarations into a node's database, once. A ledger that exists is left alone."""
        if node in self.unseeded:
            self.unseeded.remove(node)
            with ThreadPoolExecutor(1) as thread:  # the test may have an event loop
                thread.submit(asyncio.run, self._seed(node)).result()

    async def _seed(self, node: str) -> None:
        database = database_at(self.location(node))
        if node == "gateway":
            async with await database.open_gateway() as store:
                await seed_registry(store, self.users.values(), self._addressed_banks().values())
        elif not database.exists():
            opening = {name: user.accounts[node] for name, user in self.users.items() if node in user.accounts}
            async with await database.open_bank(node) as ledger:
                state = await load_state(node, ledger)
                await open_all_accounts(state, OpeningAccounts("INR", opening), time.time_ns() // 1000)

    def _addressed_banks(self) -> dict[str, Bank]:
        return {
            name: structs.replace(bank, name=name, addresses=self.addresses.get(name, ""))
            for name, bank in self.banks.items()
        }

    def options(self, name: str) -> list[str]:
        """Return a node's command line."""
        node = node_of(name)
        leaf = self.leafs[node]
        options = {
            "listen": self.addresses[name],
            "database": self.folder / f"{name}.db",
            "ca": leaf.ca,
            "certificate": leaf.certificate,
            "key": leaf.key,
            "revoked": self.revoked,
            "log": self.folder / f"{name}.log",
            "audit": self.folder / ("audit.log" if name == "gateway" else f"{name}.audit.log"),
            "instance": uuid4().hex,
            "payment-timeout": f"{self.payment_timeout_s}s",
            "failpoints": self.failpoint_file(node),
        }
        if node == "gateway":
            options |= {"token-key": self.token_key, "transactions": self.folder / "transactions.json"}
        else:
            options |= {"name": node, "gateway": self.addresses["gateway"]}
        return [f"--{key}={value}" for key, value in options.items()]

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal. After SIGKILL the process is gone and reaped when this returns."""
        process = self.processes[name]
        process.send_signal(number)
        if number is signal.SIGKILL:
            process.wait(DEADLINE_S)

    def stop(self) -> None:
        """Kill every process that was started here."""
        for process in self.processes.values():
            process.kill()
            process.wait(DEADLINE_S)

    def stderr(self, name: str) -> str:
        """Return what a node printed on stderr."""
        return (self.folder / f"{name}.stderr").read_text()

    # -- calls ------------------------------------------------------------------

    @contextmanager
    def channel(self, name: str, files: TlsFiles, kind: PeerKind) -> Iterator[grpc.Channel]:
        """Open a channel to a node with any certificate."""
        node = node_of(name)
        node_kind = PeerKind.GATEWAY if node == "gateway" else PeerKind.BANK
        peer = self.authority.identity(node_kind, "" if node == "gateway" else node)
        with dial_blocking(self.addresses[name], load_tls(files, kind=kind), peer) as channel:
            yield channel

    def status(self, name: str) -> operator_pb2.GetStatusResponse:
        """Return a node's status as soon as it responds, which can take a while on a busy machine."""
        status = poll(lambda: self._try_status(name), lambda status: status is not None)
        assert status is not None, f"{name} does not respond"
        return status

    def _try_status(self, name: str) -> operator_pb2.GetStatusResponse | None:
        with self.channel(name, self.operator_files, PeerKind.OPERATOR) as channel:
            try:
                stub = operator_pb2_grpc.NodeServiceStub(channel)
                return stub.GetStatus(operator_pb2.GetStatusRequest(), timeout=2)
            except grpc.RpcError:
                return None

    def wait_ready(self, name: str) -> None:
        """Wait until a node is ready for payments."""

        def is_ready() -> bool:
            process = self.processes[name]
            assert process.poll() is None, f"{name} exited with {process.returncode}: {self.stderr(name)}"
            status = self._try_status(name)
            return status is not None and status.is_ready

        wait_until(is_ready, f"{name} ready")

    @contextmanager
    def client(self, user: str = "alice", at: str = "gateway") -> Iterator[UserClient]:
        """Log a user in."""
        with self.channel(at, self.client_files, PeerKind.CLIENT) as channel:
            yield UserClient(channel, user)

    def totals(self) -> operator_pb2.CollectTotalsResponse:
        """Return the totals of all ledgers."""
        with self.channel("gateway", self.operator_files, PeerKind.OPERATOR) as channel:
            stub = operator_pb2_grpc.OperatorServiceStub(channel)
            return stub.CollectTotals(operator_pb2.CollectTotalsRequest(), timeout=DEADLINE_S)

    def admin(self, at: str = "gateway") -> AdminClient:
        """Return the operator's client of the gateway."""
        return AdminClient(self.addresses[at], load_tls(self.operator_files, kind=PeerKind.OPERATOR))

    def declare(self, name: str, **fields: Any) -> None:
        """Change fields of a user in ``users``, as an edit of users.json does."""
        self.users[name] = replace(self.users[name], **fields)

    def apply(self, at: str = "gateway", start_id: str = "") -> admin_pb2.ApplyBanksResponse:
        """Apply ``users``, which must fit into a page, and ``banks``. It does not wait for accounts to open."""
        with self.admin(at) as admin:
            request = users_request(self.users.values(), mode=admin_pb2.APPLY_MODE_OVERWRITE, dry_run=True)
            request.confirmed.extend(change.id for change in admin.call(request, deadlines.slow_call_s).changes)
            request.dry_run = False
            admin.call(request, deadlines.slow_call_s)
            return admin.call(banks_request(self._addressed_banks(), start_id=start_id), deadlines.slow_call_s)

    def change_user(self, name: str, at: str = "gateway", **fields: Any) -> admin_pb2.User:
        """Change a user as `cluster user` does. ``fields`` are those of `ChangeUserRequest`."""
        with self.admin(at) as admin:
            request = admin_pb2.ChangeUserRequest(name=name, actor=ACTOR, reason="why", **fields)
            return admin.call(request, deadlines.slow_call_s).user

    def audit(self) -> AuditReport:
        """Audit all nodes at one snapshot."""
        tls = load_tls(self.operator_files, kind=PeerKind.OPERATOR)
        with ExitStack() as stack:
            gateway = stack.enter_context(AdminClient(self.addresses["gateway"], tls))
            banks = {
                name: stack.enter_context(AdminClient(self.addresses[name], tls, name)) for name in self.banks
            }
            with read_snapshot(gateway, banks) as records:
                assert not records[0].absent
                return audit(*records)


class UserClient:
    """A logged-in user on a channel, with the plain stubs of the .proto files."""

    def __init__(self, channel: grpc.Channel, user: str) -> None:
        self.user = user
        self.stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.LoginRequest(user=user, password=f"{user}123")
        self.login = self.stub.Login(request, timeout=DEADLINE_S)
        self.metadata = [("authorization", f"Bearer {self.login.token}")]

    def pay(
        self, payee: str, amount_minor: int, *, payer: str = "", payment_id: str = "", timeout: float = DEADLINE_S
    ):
        """Pay from the user's account at ICICI, unless another is named."""
        request = self.request(payee, amount_minor, payer=payer, payment_id=payment_id)
        return self.stub.Pay(request, timeout=timeout, metadata=self.metadata)

    def request(self, payee: str, amount_minor: int, *, payer: str = "", payment_id: str = ""):
        """Return a request to pay."""
        return payment_pb2.PayRequest(
            payment_id=payment_id or str(uuid.uuid7()),
            payer_account=payer or f"{self.user}@ICICI",
            payee_account=payee,
            amount_minor=amount_minor,
            currency="INR",
        )

    def balance(self, bank: str) -> payment_pb2.Balance:
        """Return the balance of one account."""
        request = payment_pb2.GetBalanceRequest(bank=bank)
        return self.stub.GetBalance(request, timeout=DEADLINE_S, metadata=self.metadata).balances[0]

    def history(self, page_size: int = 20, page_token: str = "") -> payment_pb2.ListPaymentsResponse:
        """Return a page of payments."""
        request = payment_pb2.ListPaymentsRequest(page_size=page_size, page_token=page_token)
        return self.stub.ListPayments(request, timeout=DEADLINE_S, metadata=self.metadata)


def connect(nodes, kind=Client, **options):
    ca, certificate, key, _ = nodes.client_files
    return kind(nodes.addresses["gateway"], ca=str(ca), certificate=certificate, key=key.read_bytes(), **options)
