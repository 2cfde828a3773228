"""The health checker against a real server with mutual TLS."""

import asyncio
import json
import sys

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import TlsFiles
from interbank.v1 import operator_pb2 as pb
from orchestrator.supervisor.health_check import has_started
from tests.support.credentials import Authority, swap_in

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TIMEOUT_S = 30.0
VALID = pb.GetStatusResponse(instance="i1", is_ready=True, version="0.1.0")


class FakeBank:
    """HDFC, which responds as the test says: with a message, with bytes that are none, or with an error text."""

    port = 0

    def __init__(self, authority):
        self.authority = authority
        self.response = VALID

    async def start(self):
        folder = self.authority.folder
        ca, certificate, key = ((folder / name).read_bytes() for name in ("ca.crt", "node.crt", "node.key"))
        methods = {"GetStatus": grpc.unary_unary_rpc_method_handler(self._respond)}
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        self._server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler("interbank.v1.NodeService", methods)]
        )
        credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
        self.port = self._server.add_secure_port(f"localhost:{self.port}", credentials)
        await self._server.start()

    async def stop(self):
        await self._server.stop(None)

    async def _respond(self, _, context):
        if isinstance(self.response, str):
            await context.abort(grpc.StatusCode.UNKNOWN, self.response)
        return self.response if isinstance(self.response, bytes) else self.response.SerializeToString()


class HealthChecker:
    """The health checker's process."""

    def __init__(self, process):
        self._process = process

    def watch(self, port, *, node="HDFC", instance="i1"):
        target = {
            "role": "gateway" if node == "gateway" else "bank",
            "node": node,
            "address": f"localhost:{port}",
            "instance": instance,
        }
        self._process.stdin.write(json.dumps({"node": node, "target": target}).encode() + b"\n")

    async def result(self, field, value=None):
        """Return the next result, flattened, that has a field, with this value if one is given."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                result = json.loads(await self._process.stdout.readline())
                result |= result.pop("health", {})
                if field in result and value in (None, result[field]):
                    return result


@pytest.fixture
def authority(tmp_path):
    authority = Authority(tmp_path)
    authority.leaf(authority.identity(PeerKind.BANK, "HDFC"), file_name="node")
    authority.leaf(authority.identity(PeerKind.OPERATOR), file_name="operator")
    return authority


@pytest.fixture
async def bank(authority):
    bank = FakeBank(authority)
    await bank.start()
    yield bank
    await bank.stop()


@pytest.fixture
async def checker(authority):
    files = {"--ca": "ca.crt", "--certificate": "operator.crt", "--key": "operator.key"}
    flags = [word for flag, name in files.items() for word in (flag, str(authority.folder / name))]
    command = [sys.executable, "-m", "orchestrator.supervisor.health_check", *flags, "--interval", "0.1"]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    yield HealthChecker(process)
    process.stdin.close()
    async with asyncio.timeout(TIMEOUT_S):
        await process.communicate()
    assert process.returncode == 0


async def test_a_banks_counters_and_the_reason_that_it_is_not_ready_are_reported(bank, checker):
    ledger = {"outbox": 3, "oldest_ms": 4, "error": "down", "stopped": "restored", "redirected": 5}
    machine = {"disk_free_bytes": 6, "disk_size_bytes": 7, "clock_error_s": -8}
    ends = {"not_after": {"seconds": 1}, "authority_not_after": {"seconds": 2}, "caller_expiries": {"gateway": 3}}
    bank.response = pb.GetStatusResponse(
        **machine,
        instance="i1",
        not_ready_reason="the gateway is unavailable",
        bank=pb.BankStatus(in_doubt=2, net_due_minor=-5, currency="INR", own_ledger=ledger),
        certificate=pb.CertificateStatus(serial="7f", has_stale_streams=True, **ends),
    )
    checker.watch(bank.port)
    result = await checker.result("responder", "i1")
    assert (result["is_ready"], result["reason"]) == (False, "the gateway is unavailable")
    expected = {"in_doubt": 2, "net_due_minor": -5, "gateway_is_connected": False, "own_ledger": ledger}
    assert machine.items() <= result.items()
    expiries = [result["certificate"][name] for name in ("ends_at", "authority_ends_at", "caller_expiries")]
    assert expiries == ["1970-01-01T00:00:01Z", "1970-01-01T00:00:02Z", {"gateway": 3}]
    assert expected.items() <= result["counters"].items()
    assert (result["certificate"]["serial"], result["certificate"]["has_stale_streams"]) == ("7f", True)


async def test_the_gateways_counters_and_diverged_banks_are_reported(bank, checker):
    status = pb.GatewayStatus(committed=7, banks=[pb.BankConnectionStatus(name="HDFC")], diverged_banks=["HDFC"])
    status.net_debit_caps.add(**(cap := {"name": "HDFC", "limit_minor": 9, "used_minor": 8}))
    status.daily_limits.add(**(limit := cap | {"name": "alice"}))
    rejections = [{"identity": "client/shell", "limit": "rate", "count": 2}]
    bank.response = pb.GetStatusResponse(
        instance="i1", gateway=status, rejections=rejections, commit_log_lag_ms=5, last_backup_at={"seconds": 1}
    )
    await bank.stop()
    bank.authority.leaf(bank.authority.identity(PeerKind.GATEWAY), file_name="node")
    await bank.start()
    checker.watch(bank.port, node="gateway")
    result = await checker.result("responder")
    assert (result["commit_log_lag_ms"], result["last_backup_at"]) == (5, "1970-01-01T00:00:01Z")
    detail = result["counters"]
    assert (detail["net_debit_caps"], detail["daily_limits"], detail["rejections"]) == ([cap], [limit], rejections)
    assert (detail["committed"], detail["diverged_banks"]) == (7, ["HDFC"])
    assert detail["banks"] == [{"name": "HDFC", "is_connected": False}]


@pytest.mark.parametrize(
    "invalid",
    [
        pb.GetStatusResponse(gateway=pb.GatewayStatus(balance_check="does not add up", balance_check_failed=True)),
        pb.GetStatusResponse(certificate=pb.CertificateStatus(not_after={"seconds": 2**60})),
        pb.GetStatusResponse(bank=pb.BankStatus(currency="ZZZ")),
        pb.GetStatusResponse(version="\1" * 4_000_000),
        b"\xff" * 9,
    ],
    ids=["status of a gateway", "impossible year", "unknown currency", "too long", "not a message"],
)
async def test_a_bank_with_an_invalid_status_fails_its_check_and_is_checked_again(bank, checker, invalid):
    bank.response = invalid
    checker.watch(bank.port)
    assert len((await checker.result("error"))["error"]) < 200
    bank.response = VALID
    await checker.result("is_ready", True)


@pytest.mark.parametrize(
    ("counters", "expected"),
    [
        ({"banks": []}, False),
        ({"banks": [{"name": "HDFC", "is_connected": False}]}, False),
        ({"banks": [{"name": "HDFC", "is_connected": True}], "opening_banks": ["HDFC"]}, False),
        ({"banks": [{"name": "HDFC", "is_connected": True}]}, True),
    ],
)
def test_a_gateway_counts_as_starting_until_it_can_use_every_bank(counters, expected):
    targets = [{"role": "gateway", "node": "gateway"}, {"role": "bank", "node": "HDFC"}]
    assert has_started("gateway", {"is_ready": True, "counters": counters}, targets) == expected


async def test_text_from_a_bank_is_escaped_and_shortened(bank, checker):
    text = "\x1b[2J" * 50_000
    bank.response = pb.GetStatusResponse(
        not_ready_reason=text, version=text, coded_warnings=[{"text": "\x1b[2J"}] * 50_000
    )
    checker.watch(bank.port)
    result = await checker.result("responder")
    assert "\x1b" not in "".join(
        [result["reason"], result["version"], *(warning["text"] for warning in result["warnings"])]
    )
    assert len(json.dumps(result)) < 20_000
    bank.response = text[:4000]
    assert (await checker.result("error"))["error"].startswith("UNKNOWN: \\x1b[2J")


async def test_a_node_that_comes_back_is_found(bank, checker):
    await bank.stop()
    checker.watch(bank.port)
    result = await checker.result("error")
    assert result["error"].startswith("the connection ")
    assert (result["instance"], result["is_certificate_error"]) == ("i1", False)
    await bank.start()
    await checker.result("is_ready", True)


async def test_a_node_whose_certificate_has_expired_is_reported_as_such(bank, checker):
    """A bank on another host that got no new one in time."""
    await bank.stop()
    bank.authority.leaf(bank.authority.identity(PeerKind.BANK, "HDFC"), file_name="node", days=(-3, -1))
    await bank.start()
    checker.watch(bank.port)
    assert (await checker.result("error", "the connection failed: certificate has expired"))[
        "is_certificate_error"
    ]


async def test_a_server_with_the_wrong_name_is_not_trusted(bank, checker):
    checker.watch(bank.port, node="SBI")
    assert (await checker.result("node"))["error"].startswith("the connection failed: ")


async def test_checks_continue_after_certificates_and_authority_are_replaced(bank, checker, tmp_path):
    checker.watch(bank.port)
    await checker.result("is_ready", True)
    await bank.stop()
    files = TlsFiles(*(tmp_path / name for name in ("ca.crt", "operator.crt", "operator.key")))
    bank.authority = other = Authority(tmp_path / "other")
    other.leaf(other.identity(PeerKind.BANK, "HDFC"), file_name="node")
    await bank.start()
    await checker.result("error")
    swap_in(files.ca, other.ca.read_bytes())
    other.replace_leaf(other.identity(PeerKind.OPERATOR), files)
    await checker.result("is_ready", True)


async def test_a_new_target_replaces_the_previous_one(bank, checker):
    checker.watch(bank.port)
    await checker.result("is_ready", True)
    checker.watch(bank.port, instance="i2")
    await checker.result("instance", "i2")
    assert [(await checker.result("node"))["instance"] for _ in range(4)] == ["i2"] * 4
