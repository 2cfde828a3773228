"""What banks call: each speaks only for itself, and may ask for as long as it likes."""

from types import SimpleNamespace

import grpc
import pytest

from interbank.names import Identity, PeerKind
from interbank.v1 import registry_pb2 as pb
from nodes.core.models import UNKNOWN_USER, Decision, Outcome, Payment, Reason
from nodes.gateway.api import registry as registry_service
from nodes.gateway.api.registry import RegistryService
from nodes.rpc.context import Caller, set_caller
from nodes.rpc.errors import RpcError
from nodes.wire.codec import key_to_proto

CODE = grpc.StatusCode
EPOCH = 2
PAYMENT = Payment(bytes(16), "alice", "ICICI", "bob", "SBI", 1, "INR", "")


class Gateway:
    """Loop, store and audit log in one: knows HDFC, ICICI and SBI, and records what it is told."""

    def __init__(self):
        self.coordinator = SimpleNamespace(epoch=EPOCH, in_flight={})
        self.recorded = {}
        self.saved = {}
        self.dialled = []
        self.service = RegistryService(self, self, self, lambda *bank: self.dialled.append(bank))

    def is_allowed(self, bank):
        return bank in ("HDFC", "ICICI", "SBI")

    def banks(self):
        return self.saved

    def save_bank(self, name, address):
        self.saved[name] = address

    def note(self, *_, **__):
        pass

    def load_decisions(self, _):
        return self.recorded

    async def inquire(self, *_):
        return []

    async def ask(self, bank, epoch, payment_id=PAYMENT.payment_id):
        """Have a bank ask about a payment of alice's; return the status code."""
        call_as(bank)
        request = pb.GetDecisionsRequest(transactions=[key_to_proto((payment_id, "alice", epoch))])
        return await code_of(self.service.GetDecisions(request, None))


def call_as(bank):
    set_caller(Caller(Identity("payments.test", PeerKind.BANK, bank), f"thumbprint of {bank}", None))


async def code_of(call):
    try:
        await call
    except RpcError as refused:
        return refused.code
    return CODE.OK


@pytest.fixture
def gateway():
    return Gateway()


@pytest.mark.parametrize(
    ("caller", "name", "address", "code"),
    [
        ("HDFC", "HDFC", "localhost:1", CODE.OK),
        ("HDFC", "SBI", "localhost:1", CODE.PERMISSION_DENIED),
        ("HDFC", "HDFC", "localhost", CODE.INVALID_ARGUMENT),
        ("AXIS", "AXIS", "localhost:1", CODE.PERMISSION_DENIED),
    ],
)
async def test_only_banks_of_the_cluster_may_register_and_only_themselves(gateway, caller, name, address, code):
    call_as(caller)
    request = pb.RegisterBankRequest(name=name, address=address)
    assert await code_of(gateway.service.RegisterBank(request, None)) is code
    is_let_in = code is CODE.OK
    assert (gateway.saved, gateway.dialled) == (({name: address}, [(name, address)]) if is_let_in else ({}, []))


async def test_a_bank_may_keep_asking_even_after_a_refusal(monkeypatch):
    monkeypatch.setattr(registry_service, "_INQUIRIES_MAX", 2)
    gateway = Gateway()
    for _ in range(3):
        assert await gateway.ask("HDFC", EPOCH, payment_id=b"short") is CODE.INVALID_ARGUMENT
        assert await gateway.ask("HDFC", EPOCH) is CODE.OK


async def test_a_bank_learns_nothing_about_payments_between_others(gateway):
    gateway.coordinator.in_flight[PAYMENT.key] = SimpleNamespace(payment=PAYMENT)
    assert [await gateway.ask(bank, EPOCH) for bank in ("HDFC", "SBI")] == [CODE.PERMISSION_DENIED, CODE.OK]
    assert await gateway.ask("HDFC", EPOCH - 1) is CODE.OK, "it may hold an older try, which is over"
    gateway.coordinator.in_flight.clear()
    gateway.recorded[PAYMENT.key] = Decision(1, EPOCH, PAYMENT, Outcome.COMMITTED, Reason.NONE, 5, 6)
    assert [await gateway.ask(bank, EPOCH) for bank in ("HDFC", "SBI")] == [CODE.PERMISSION_DENIED, CODE.OK]
    rebuilt = PAYMENT._replace(payee=UNKNOWN_USER, payee_bank="ICICI")
    gateway.recorded[PAYMENT.key] = Decision(1, EPOCH, rebuilt, Outcome.DECLINED, Reason.ABORTED_BY_BANK, 5, 6)
    assert await gateway.ask("SBI", EPOCH) is CODE.OK, "the record of a rebuilt decline may lack a bank"
