"""Calls that reach crash points which payments never reach, made with the certificates of clients and nodes.

The node that is called may crash, so no answer is expected.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import grpc

from interbank import PaymentRequest, new_payment_id
from interbank.tls import TlsFiles, dial_blocking, load_tls
from interbank.v1 import bank_pb2, bank_pb2_grpc, payment_pb2, payment_pb2_grpc, registry_pb2, registry_pb2_grpc
from nodes.core.validation import parse_payment_id
from orchestrator.chaos.matrix.ground import PAYERS, Ground
from orchestrator.pki.certificates import list_leaves
from orchestrator.proxy.addresses import GATEWAY

_CALL_S = 3.0
_PAUSE_S = 0.02


def pay_on_stream(ground: Ground, user: str, requests: Sequence[PaymentRequest]) -> None:
    """Send all payments in one message."""
    with _dial(ground, "shell", GATEWAY) as channel, suppress(grpc.RpcError):
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        login = payment_pb2.LoginRequest(user=user, password=ground.password)
        metadata = (("authorization", f"Bearer {stub.Login(login, timeout=_CALL_S).token}"),)
        payments = [
            payment_pb2.PayRequest(**{name: getattr(request, name) for name in PaymentRequest.__slots__})
            for request in requests
        ]
        message = payment_pb2.PayManyRequest(payments=payments)
        list(stub.PayMany(iter([message]), timeout=_CALL_S, metadata=metadata))


def ask_about_the_impossible(ground: Ground, bank: str) -> None:
    """Ask the gateway, as a bank, about a transaction of an epoch that is far in the future."""
    unknown = parse_payment_id(new_payment_id())
    asked = bank_pb2.TransactionKey(payment_id=unknown, payer=PAYERS[0], epoch=2**40)
    with _dial(ground, bank, GATEWAY) as channel, suppress(grpc.RpcError):
        stub = registry_pb2_grpc.RegistryServiceStub(channel)
        stub.GetDecisions(registry_pb2.GetDecisionsRequest(transactions=[asked]), timeout=_CALL_S)


def register_elsewhere(ground: Ground, bank: str) -> None:
    """Tell the gateway, as a bank, that it is at another address."""
    with _dial(ground, bank, GATEWAY) as channel, suppress(grpc.RpcError):
        stub = registry_pb2_grpc.RegistryServiceStub(channel)
        stub.RegisterBank(registry_pb2.RegisterBankRequest(name=bank, address="localhost:1"), timeout=_CALL_S)


def send_too_late(ground: Ground, bank: str, is_struck: Callable[[], bool]) -> None:
    """Send a bank messages, as the gateway, about payments that no client asked for."""
    with _dial(ground, GATEWAY, bank) as channel, suppress(grpc.RpcError):
        stream = bank_pb2_grpc.BankServiceStub(channel).Transact(_late_messages(bank), timeout=_CALL_S)
        while not is_struck() and next(stream, None):
            pass


def _late_messages(bank: str) -> Iterator[bank_pb2.TransactRequest]:
    late, never = (parse_payment_id(new_payment_id()) for _ in range(2))
    abort = bank_pb2.Decisions(payment_ids=[late], payers=[PAYERS[0]], epochs=[1], commits=[False])
    prepare = bank_pb2.Prepares(
        payment_ids=[late],
        payers=[PAYERS[0]],
        payer_banks=[bank],
        payees=[PAYERS[1]],
        payee_banks=[bank],
        amounts_minor=[1],
        currencies=["INR"],
        tokens=[""],
        token_indexes=[0],
        fingerprints=[0],
        accepted_at_us=[0],
    )
    commit = bank_pb2.Decisions(payment_ids=[never], payers=[PAYERS[0]], epochs=[1], commits=[True])
    contents = ({"decisions": abort}, {"prepares": prepare}, {"decisions": abort}, {"decisions": commit})
    for number, content in enumerate(contents, 1):
        yield bank_pb2.TransactRequest(epoch=1, number=number, **content)  # type: ignore[arg-type]
        time.sleep(_PAUSE_S)


def _dial(ground: Ground, caller: str, node: str) -> grpc.Channel:
    """Call a node with the certificate of another."""
    leaves = {leaf.name: leaf for leaf in list_leaves(ground.config)}
    own, called = leaves[caller], leaves[node]
    files = TlsFiles(ground.folder.ca_certificate, own.certificate, own.key)
    return dial_blocking(called.address, load_tls(files, kind=own.identity.kind), called.identity)
