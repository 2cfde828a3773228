"""A running cluster as an attacker sees it: any certificate, any bytes, any metadata.

An attack returns the result of its call, and no error may reveal internals (`result_of`). The test compares
`AttackTarget.state` before and after the attack.
"""

import re
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from google.protobuf.message import Message
from msgspec.structs import replace

from interbank.names import Identity, PeerKind, parse_identity
from interbank.tls import TlsFiles
from interbank.v1 import bank_pb2, operator_pb2, payment_pb2
from nodes.core.consent import fingerprint
from nodes.core.models import Consent, DecisionMessage, Prepare
from nodes.core.users.registry import Merchant
from nodes.security.signing_keys import public_key_to_pem
from nodes.wire.codec import decisions_to_proto, prepares_to_proto
from tests.support.authenticator import read_challenge
from tests.support.running_nodes import DEADLINE_S, RunningNodes

CODE = grpc.StatusCode
_INTERNALS = re.compile(
    r"Traceback|Exception|Error\b|Errno|\.py\b|sqlite|apsw|SELECT|INSERT|<class|0x[0-9a-f]{6}", re.I
)
"""Words that reveal the inside of a program; no error may contain one."""


class CallResult(NamedTuple):
    """How a call ended; ``responses`` are encoded messages."""

    code: grpc.StatusCode
    details: str
    responses: list[bytes]
    challenge: str = ""
    """The options that a passkey must sign before the call is accepted."""


class AttackTarget:
    """A running cluster, and every certificate that its authority could have issued."""

    def __init__(self, nodes: RunningNodes) -> None:
        self.nodes = nodes
        self.authority = nodes.authority
        self.shell = nodes.client_files
        self.operator = nodes.operator_files
        self._leaves: dict[tuple[PeerKind, str], TlsFiles] = {}
        self._channels: dict[tuple[str, Path], grpc.Channel] = {}
        self._tokens: dict[str, str] = {}
        self._count = 0

    def close(self) -> None:
        """Close all channels."""
        for channel in self._channels.values():
            channel.close()

    # -- certificates -----------------------------------------------------------

    def leaf(self, kind: PeerKind, name: str = "") -> TlsFiles:
        """Return the certificate of somebody else in this cluster; the same one each time."""
        key = kind, name
        if key not in self._leaves:
            # With a name that nobody can have, every call would be denied, whatever it asks.
            self._leaves[key] = self.custom_leaf(parse_identity(self.authority.identity(kind, name).uri))
        return self._leaves[key]

    def custom_leaf(self, identity: Identity | None = None, **wrong: Any) -> TlsFiles:
        """Make a leaf certificate that is wrong in the given ways (`tests.support.credentials.Authority.leaf`)."""
        self._count += 1
        identity = identity or self.authority.identity(PeerKind.CLIENT, "shell")
        return self.authority.leaf(identity, file_name=f"odd-{self._count}", **wrong)

    def peer(self, node: str) -> Identity:
        """Return the identity of a node."""
        if node == "gateway":
            return self.authority.identity(PeerKind.GATEWAY)
        return self.authority.identity(PeerKind.BANK, node)

    @property
    def token_key(self) -> Any:
        """The key that signs tokens: an attacker must never have it, a test may."""
        return load_pem_private_key((self.authority.folder / "token.key").read_bytes(), password=None)

    def with_consent(self, prepare: Prepare, user: str = "alice", **wrong: Any) -> Prepare:
        """Return a prepare that is authorized by ``user``, except for what is ``wrong`` about it."""
        token = dict(self.as_user(user))["authorization"].removeprefix("Bearer ")
        right = Consent(token, fingerprint(prepare.transaction), time.time_ns() // 1000)
        return replace(prepare, consent=replace(right, **wrong))

    # -- calls ------------------------------------------------------------------

    def call(
        self,
        rpc: str,
        request: Message | bytes = b"",
        *,
        node: str = "gateway",
        files: TlsFiles | None = None,
        metadata: Iterable[tuple[str, str]] = (),
        timeout_s: float = DEADLINE_S,
    ) -> CallResult:
        """Call ``Service/Method`` with any message or bytes, by default with the certificate of users' shells."""
        channel = self.channel(node, files or self.shell)
        method = channel.unary_unary(f"/interbank.v1.{rpc}" if "." not in rpc else f"/{rpc}")
        return _result(lambda: iter([method(_bytes(request), timeout=timeout_s, metadata=tuple(metadata))]))

    def stream(
        self,
        rpc: str,
        requests: Iterable[Message | bytes],
        *,
        node: str = "gateway",
        files: TlsFiles | None = None,
        metadata: Iterable[tuple[str, str]] = (),
    ) -> CallResult:
        """Do the same with a bidirectional stream; our side ends after the last request."""
        channel = self.channel(node, files or self.shell)
        method = channel.stream_stream(f"/interbank.v1.{rpc}")
        sent = iter([_bytes(request) for request in requests])
        return _result(lambda: method(sent, timeout=DEADLINE_S, metadata=tuple(metadata)))

    def channel(self, node: str, files: TlsFiles) -> grpc.Channel:
        """Return a channel to a node with this certificate; it stays open for later calls."""
        key = node, files.certificate
        if key not in self._channels:
            self._channels[key] = self.open_channel(node, credentials(files))
        return self._channels[key]

    def open_channel(self, node: str, tls: grpc.ChannelCredentials | None) -> grpc.Channel:
        """Open a new channel, without TLS if there are no credentials."""
        options: list[tuple[str, Any]] = [
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_metadata_size", 1024 * 1024),
        ]
        if tls is None:
            return grpc.insecure_channel(self.nodes.addresses[node], options)
        options.append(("grpc.ssl_target_name_override", self.peer(node).tls_name))
        return grpc.secure_channel(self.nodes.addresses[node], tls, options)

    def tls_context(self, files: TlsFiles | None = None) -> ssl.SSLContext:
        """Return the context of a TLS connection without gRPC that can speak HTTP/2."""
        context = ssl.create_default_context(cafile=str(self.authority.ca))
        context.set_alpn_protocols(["h2"])
        files = files or self.shell
        context.load_cert_chain(files.certificate, files.key)
        return context

    @contextmanager
    def tls_socket(self, node: str, context: ssl.SSLContext | None = None) -> Iterator[ssl.SSLSocket]:
        """Open a TLS connection without gRPC."""
        with socket.create_connection(self.host_and_port(node), timeout=10) as plain:
            context = context or self.tls_context()
            with context.wrap_socket(plain, server_hostname=self.peer(node).tls_name) as connection:
                yield connection

    def host_and_port(self, node: str) -> tuple[str, int]:
        """Return where a node listens."""
        host, _, port = self.nodes.addresses[node].rpartition(":")
        return host, int(port)

    # -- users ------------------------------------------------------------------

    def token(self, user: str = "alice", files: TlsFiles | None = None) -> str:
        """Log a user in with the shell's certificate (once) or another."""
        if files is None and user in self._tokens:
            return self._tokens[user]
        request = payment_pb2.LoginRequest(user=user, password=f"{user}123")
        result = self.call("PaymentService/Login", request, files=files)
        assert result.code is CODE.OK, result
        token = payment_pb2.LoginResponse.FromString(result.responses[0]).token
        if files is None:
            self._tokens[user] = token
        return token

    def as_user(self, user: str = "alice", files: TlsFiles | None = None) -> list[tuple[str, str]]:
        """Return the metadata of a user's calls."""
        return bearer(self.token(user, files))

    # -- what must not change ---------------------------------------------------

    def state(self) -> list[Any]:
        """Return what no rejected request may change: each bank's totals, the counters, and where banks listen."""
        totals = self.call("OperatorService/CollectTotals", files=self.operator)
        status = self.call("NodeService/GetStatus", files=self.operator)
        gateway = operator_pb2.GetStatusResponse.FromString(status.responses[0]).gateway
        # These fields describe a check that runs by itself.
        for field in ("balance_check", "balance_check_details", "balance_check_age_ms"):
            gateway.ClearField(field)
        assert not gateway.balance_check_failed
        banks = operator_pb2.CollectTotalsResponse.FromString(totals.responses[0])
        assert not [discrepancy for bank in banks.banks for discrepancy in bank.discrepancies]
        assert not banks.unavailable_banks
        return [banks, gateway]


@contextmanager
def run_target(folder: Path, *names: str) -> Iterator[AttackTarget]:
    """Run a cluster, with all nodes or only those named. charlie is a merchant."""
    with RunningNodes(folder) as nodes:
        nodes.declare("charlie", merchant=Merchant("Charlie's", ("https://shop.example",)))
        nodes.start(*names)
        target = AttackTarget(nodes)
        yield target
        target.close()


def transact_request(
    prepares: Sequence[Prepare] = (),
    decisions: Sequence[DecisionMessage] = (),
    *,
    number: int = 1,
    keys: Sequence[Any] = (),
) -> bank_pb2.TransactRequest:
    """Build a message from the gateway to a bank; its epoch is that of the first prepare."""
    return bank_pb2.TransactRequest(
        epoch=prepares[0].epoch if prepares else 0,
        prepares=prepares_to_proto(prepares),
        decisions=decisions_to_proto(decisions),
        number=number,
        token_keys=[public_key_to_pem(key.public_key()) for key in keys],
    )


def votes_from_proto(result: CallResult) -> list[tuple[int, int]]:
    """Return (epoch, kind) of each vote that a stream to a bank has brought."""
    votes = [bank_pb2.TransactResponse.FromString(response).votes for response in result.responses]
    return [vote for each in votes for vote in zip(each.epochs, each.kinds, strict=True)]


def credentials(files: TlsFiles) -> grpc.ChannelCredentials:
    """Return the channel credentials in these files, valid or not."""
    return grpc.ssl_channel_credentials(
        files.ca.read_bytes(), files.key.read_bytes(), files.certificate.read_bytes()
    )


def bearer(token: str) -> list[tuple[str, str]]:
    """Return the metadata that carries a token."""
    return [("authorization", f"Bearer {token}")]


def result_of(error: grpc.RpcError) -> CallResult:
    """Return how a failed call ended; fail if its message reveals the inside of the program."""
    result = CallResult(error.code(), error.details() or "", [], read_challenge(error.trailing_metadata() or ()))
    assert result.code is not CODE.UNKNOWN, result
    if result.code is not CODE.UNAVAILABLE:  # written on our own side
        assert not _INTERNALS.search(result.details), result
    return result


def _result(call: Any) -> CallResult:
    try:
        return CallResult(CODE.OK, "", list(call()))
    except grpc.RpcError as error:
        return result_of(error)


def _bytes(request: Message | bytes) -> bytes:
    return request if isinstance(request, bytes) else request.SerializeToString()


def vote_on(target, bank, prepare, *, keys=None):
    """Send a prepare as the gateway, and then its abort; return the bank's vote, as (kind, reason)."""
    abort = DecisionMessage(*prepare.transaction.key, prepare.epoch, commit=False)
    requests = [
        transact_request([prepare], keys=[target.token_key] if keys is None else keys),
        transact_request(decisions=[abort], number=2),
    ]
    result = target.stream("BankService/Transact", requests, node=bank, files=target.leaf(PeerKind.GATEWAY))
    responses = [bank_pb2.TransactResponse.FromString(response).votes for response in result.responses]
    [vote] = [vote for votes in responses for vote in zip(votes.kinds, votes.reasons, strict=True)]
    return vote


NO = bank_pb2.VOTE_KIND_NO, payment_pb2.DECLINE_REASON_NOT_AUTHORIZED
