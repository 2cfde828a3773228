"""The prober against a real server with mutual TLS."""

import asyncio
import json
import sys

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import TlsFiles
from interbank.v1 import operator_pb2 as pb
from orchestrator.supervisor import probing
from tests.support.authority import Authority, swap_in
from tests.support.dead_line import way_to

pytestmark = pytest.mark.cluster

DEADLINE_S = 30.0
SOUND = pb.GetStatusResponse(instance="i1", is_ready=True, version="0.1.0")


class Bank:
    """HDFC, which answers as the test says: with a message, with bytes that are none, or with an error text."""

    port = 0

    def __init__(self, authority):
        self.authority = authority
        self.answer = SOUND
        self.answers_after_s = 0.0

    async def start(self):
        folder = self.authority.folder
        ca, certificate, key = ((folder / name).read_bytes() for name in ("ca.crt", "node.crt", "node.key"))
        methods = {"GetStatus": grpc.unary_unary_rpc_method_handler(self._answer)}
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        self._server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler("interbank.v1.NodeService", methods)]
        )
        credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
        self.port = self._server.add_secure_port(f"localhost:{self.port}", credentials)
        await self._server.start()

    async def stop(self):
        await self._server.stop(None)

    async def _answer(self, _, context):
        await asyncio.sleep(self.answers_after_s)
        if isinstance(self.answer, str):
            await context.abort(grpc.StatusCode.UNKNOWN, self.answer)
        return self.answer if isinstance(self.answer, bytes) else self.answer.SerializeToString()


class Prober:
    """The prober's process."""

    def __init__(self, process):
        self._process = process

    def watch(self, port, *, host="localhost", role="bank", tls_name="hdfc.bank.payments.test", instance="i1"):
        about = {"role": role, "address": f"{host}:{port}", "tls_name": tls_name, "instance": instance}
        self._process.stdin.write(json.dumps({"watch": "HDFC", **about}).encode() + b"\n")

    async def hear(self, field, value=None):
        """Return the first answer that has a field, with this value if one is given."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                answer = json.loads(await self._process.stdout.readline())
                if field in answer and value in (None, answer[field]):
                    return answer


@pytest.fixture
def authority(tmp_path):
    authority = Authority(tmp_path)
    authority.leaf(authority.identity(PeerKind.BANK, "HDFC"), file_name="node")
    authority.leaf(authority.identity(PeerKind.OPERATOR), file_name="operator")
    return authority


@pytest.fixture
async def bank(authority):
    bank = Bank(authority)
    await bank.start()
    yield bank
    await bank.stop()


@pytest.fixture
async def prober(authority):
    files = {"--ca": "ca.crt", "--certificate": "operator.crt", "--key": "operator.key"}
    flags = [word for flag, name in files.items() for word in (flag, str(authority.folder / name))]
    command = [sys.executable, "-m", "orchestrator.supervisor.prober", *flags, "--interval", "0.1"]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    yield Prober(process)
    process.stdin.close()
    async with asyncio.timeout(DEADLINE_S):
        await process.communicate()
    assert process.returncode == 0


async def test_a_banks_counters_and_the_reason_that_it_is_not_ready_are_reported(bank, prober):
    bank.answer = pb.GetStatusResponse(
        instance="i1",
        not_ready_reason="the gateway is away",
        bank=pb.BankStatus(in_doubt=2, net_due_minor=-5, currency="INR"),
        certificate=pb.CertificateStatus(serial="7f", has_stale_streams=True),
    )
    prober.watch(bank.port)
    answer = await prober.hear("instance", "i1")
    assert (answer["is_ready"], answer["not_ready_reason"]) == (False, "the gateway is away")
    told = {"in_doubt": 2, "net_due_minor": -5, "gateway_is_connected": False}
    assert told.items() <= answer["detail"].items()
    assert (answer["certificate"]["serial"], answer["certificate"]["has_stale_streams"]) == ("7f", True)


async def test_the_gateways_counters_and_refused_banks_are_reported(bank, prober):
    status = pb.GatewayStatus(committed=7, banks=[pb.BankConnectionStatus(name="HDFC")], diverged_banks=["HDFC"])
    bank.answer = pb.GetStatusResponse(instance="i1", gateway=status)
    prober.watch(bank.port, role="gateway")
    detail = (await prober.hear("instance"))["detail"]
    assert (detail["committed"], detail["diverged_banks"]) == (7, ["HDFC"])
    assert "banks" not in detail


@pytest.mark.parametrize(
    "lie",
    [
        pb.GetStatusResponse(gateway=pb.GatewayStatus(balance_check="does not add up", balance_check_failed=True)),
        pb.GetStatusResponse(certificate=pb.CertificateStatus(not_after={"seconds": 2**60})),
        pb.GetStatusResponse(bank=pb.BankStatus(currency="ZZZ")),
        pb.GetStatusResponse(version="\1" * 4_000_000),
        b"\xff" * 9,
    ],
    ids=["status of a gateway", "impossible year", "unknown currency", "too long", "not a message"],
)
async def test_a_bank_with_an_impossible_answer_counts_as_away_and_is_asked_again(bank, prober, lie):
    bank.answer = lie
    prober.watch(bank.port)
    assert len((await prober.hear("error"))["error"]) < 200
    bank.answer = SOUND
    await prober.hear("is_ready", True)


async def test_text_from_a_bank_is_escaped_and_shortened(bank, prober):
    words = "\x1b[2J" * 50_000
    bank.answer = pb.GetStatusResponse(not_ready_reason=words, version=words, warnings=["\x1b[2J"] * 50_000)
    prober.watch(bank.port)
    answer = await prober.hear("instance")
    assert "\x1b" not in "".join([answer["not_ready_reason"], answer["version"], *answer["warnings"]])
    assert len(json.dumps(answer)) < 20_000
    bank.answer = words[:4000]
    assert (await prober.hear("error"))["error"].startswith("UNKNOWN: \\x1b[2J")


async def test_a_node_that_comes_back_is_found(bank, prober):
    await bank.stop()
    prober.watch(bank.port)
    answer = await prober.hear("error")
    assert answer["error"].startswith("UNAVAILABLE: ")
    assert answer["asked_for"] == "i1"
    await bank.start()
    await prober.hear("is_ready", True)


async def test_a_node_that_always_takes_seconds_to_answer_is_not_taken_for_hung(bank, prober):
    bank.answers_after_s = 2.5
    prober.watch(bank.port)
    for _ in range(2):
        await prober.hear("error")
        await prober.hear("is_ready", True)


async def test_a_node_is_found_again_after_its_connection_has_gone_dead(bank, prober):
    async with way_to(bank.port) as way:
        prober.watch(way.port, host="127.0.0.1")
        await prober.hear("is_ready", True)
        way.go_dead()
        await prober.hear("error")
        await prober.hear("is_ready", True)
        prober.watch(bank.port)


async def test_a_node_whose_certificate_has_expired_is_reported_as_such(bank, prober):
    """A bank on another host that got no new one in time."""
    await bank.stop()
    bank.authority.leaf(bank.authority.identity(PeerKind.BANK, "HDFC"), file_name="node", days=(-3, -1))
    await bank.start()
    prober.watch(bank.port)
    await prober.hear("error", "UNAVAILABLE: certificate has expired")


async def test_a_server_with_the_wrong_name_is_not_believed(bank, prober):
    prober.watch(bank.port, tls_name="sbi.bank.payments.local")
    assert (await prober.hear("node"))["error"].startswith("UNAVAILABLE: ")


async def test_probing_goes_on_after_certificates_and_authority_are_replaced(bank, prober, tmp_path):
    prober.watch(bank.port)
    await prober.hear("is_ready", True)
    await bank.stop()
    files = TlsFiles(*(tmp_path / name for name in ("ca.crt", "operator.crt", "operator.key")))
    bank.authority = other = Authority(tmp_path / "other")
    other.leaf(other.identity(PeerKind.BANK, "HDFC"), file_name="node")
    await bank.start()
    await prober.hear("error")
    swap_in(files.ca, other.ca.read_bytes())
    other.replace_leaf(other.identity(PeerKind.OPERATOR), files)
    await prober.hear("is_ready", True)


class Asker:
    """Answers at once, and records that it was closed."""

    def __init__(self):
        self.is_closed = asyncio.Event()

    async def ask(self):
        return {"is_ready": True}

    async def close(self):
        self.is_closed.set()


async def test_the_previous_asker_is_closed_when_a_node_is_watched_again():
    askers = []
    heard = asyncio.Event()
    watching = probing.Prober(lambda _: askers.append(Asker()) or askers[-1], 60.0, lambda _: heard.set())
    try:
        watching.obey({"watch": "HDFC", "instance": "1"})
        await asyncio.wait_for(heard.wait(), DEADLINE_S)
        watching.obey({"watch": "HDFC", "instance": "2"})
        await asyncio.wait_for(askers[0].is_closed.wait(), DEADLINE_S)
        assert not askers[1:] or not askers[1].is_closed.is_set()
    finally:
        await watching.close()
