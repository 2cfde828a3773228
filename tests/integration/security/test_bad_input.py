"""What no program of ours would send, by RPC, with one line for each way to be refused; and nothing changes.

All that may be wrong with a single field is in tests/unit/core: test_names.py, test_soundness.py and
test_violations.py.
"""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from google.protobuf.message import Message

from interbank.names import PeerKind
from interbank.v1 import bank_pb2, operator_pb2, payment_pb2, registry_pb2
from nodes.core.models import DecisionMessage, Prepare
from tests.integration.security.site import CODE, End, Site, write_transact

pytestmark = pytest.mark.cluster

Attack = Callable[[Site], End]
OUT_OF_INT64 = 2**63
BAD, GONE, FULL = CODE.INVALID_ARGUMENT, CODE.NOT_FOUND, CODE.RESOURCE_EXHAUSTED


def login(user: str = "alice", password: str = "x", new_password: str = "") -> Attack:
    request = payment_pb2.LoginRequest(user=user, password=password, new_password=new_password)
    return lambda site: site.call("PaymentService/Login", request, files=site.leaf(PeerKind.CLIENT, "login"))


def pay(**fields: Any) -> Attack:
    """Pay as alice, correctly except for the given fields."""
    return lambda site: site.call("PaymentService/Pay", payment(**fields), metadata=site.as_user())


def payment(**fields: Any) -> payment_pb2.PayRequest:
    right: dict[str, Any] = {
        "payment_id": str(uuid4()),
        "payer_account": "alice@ICICI",
        "payee_account": "bob@HDFC",
        "amount_minor": 100,
        "currency": "INR",
    }
    return payment_pb2.PayRequest(**right | fields)


def ask(rpc: str, request: Message, *, user: str = "alice") -> Attack:
    return lambda site: site.call(f"PaymentService/{rpc}", request, metadata=site.as_user(user))


def as_operator(rpc: str, request: Message, *, node: str = "gateway") -> Attack:
    return lambda site: site.call(rpc, request, node=node, files=site.operator)


def as_bank(rpc: str, request: Message, bank: str = "HDFC") -> Attack:
    return lambda site: site.call(f"RegistryService/{rpc}", request, files=site.leaf(PeerKind.BANK, bank))


def register(name: str = "HDFC", address: str = "localhost:1") -> Attack:
    return as_bank("RegisterBank", registry_pb2.RegisterBankRequest(name=name, address=address))


def inquire(count: int = 1, **fields: Any) -> Attack:
    key = bank_pb2.TransactionKey(**{"payment_id": bytes(range(16)), "payer": "alice", "epoch": 1} | fields)
    return as_bank("GetDecisions", registry_pb2.GetDecisionsRequest(transactions=[key] * count))


def prepare(**fields: Any) -> Attack:
    """Prepare at ICICI with the gateway's certificate, correctly except for the given fields."""
    right = Prepare(uuid4().bytes, "alice", 1, "ICICI", "bob", "HDFC", 100, "INR")
    return transact(write_transact([right._replace(**fields)]))


def decide(**fields: Any) -> Attack:
    return transact(
        write_transact(decides=[DecisionMessage(uuid4().bytes, "alice", 1, commit=False)._replace(**fields)])
    )


def torn() -> Attack:
    request = write_transact(decides=[DecisionMessage(uuid4().bytes, "alice", 1, commit=False)])
    request.decisions.epochs.append(1)
    return transact(request)


def transact(request: bank_pb2.TransactRequest) -> Attack:
    return lambda site: site.stream(
        "BankService/Transact", [request], node="ICICI", files=site.leaf(PeerKind.GATEWAY)
    )


def noise_to_bank(site: Site) -> End:
    return site.stream("BankService/Transact", [b"\xff\xff"], node="ICICI", files=site.leaf(PeerKind.GATEWAY))


def pay_many(*requests: Message | bytes) -> Attack:
    return lambda site: site.stream("PaymentService/PayMany", requests, metadata=site.as_user())


def too_many_items(site: Site) -> End:
    items = [payment(payment_id="not looked at")] * 5000
    return pay_many(payment_pb2.PayManyRequest(payments=items))(site)


def raw(content: bytes, **options: Any) -> Attack:
    return lambda site: site.call("PaymentService/Pay", content, metadata=site.as_user(), **options)


def metadata(*more: tuple[str, str]) -> Attack:
    return lambda site: site.call("PaymentService/Pay", payment(), metadata=[*site.as_user(), *more])


LOGINS: list[tuple[str, Attack, Any]] = [
    ("no user", login(user=""), BAD),
    ("a user of 1 MiB", login(user="a" * 1024 * 1024), FULL),
    ("SQL as the user", login(user="alice' OR 1=1 --"), BAD),
    ("no password", login(password=""), BAD),
    ("SQL as the password", login(password="' OR 1=1 --"), CODE.UNAUTHENTICATED),
    ("a wrong password", login(), CODE.UNAUTHENTICATED),
    ("a user who is not there", login(user="mallory"), CODE.UNAUTHENTICATED),
    ("another password for a wrong one", login(new_password="violet ladder tuesday"), CODE.UNAUTHENTICATED),
    ("another password that all try", login(password="alice123", new_password="Password123"), BAD),
]

PAYMENTS: list[tuple[str, Attack, Any]] = [
    ("no id", pay(payment_id=""), BAD),
    ("amount 0", pay(amount_minor=0), BAD),
    ("an amount that probes what the payee owns", pay(amount_minor=2**63 - 1), BAD),
    ("no payee", pay(payee_account=""), BAD),
    ("the bank's own account", pay(payee_account="@paid-in/INR@HDFC"), BAD),
    ("an unknown bank", pay(payee_account="bob@NOWHERE"), GONE),
    ("from an unknown bank", pay(payer_account="alice@NOWHERE"), GONE),
    ("a line end in the memo", pay(memo="a\nb"), BAD),
    ("a memo of 60 KiB", pay(memo="x" * 60_000), BAD),
]

LOOKS: list[tuple[str, Attack, Any]] = [
    (
        "a payment that is not there",
        ask("GetPayment", payment_pb2.GetPaymentRequest(payment_id=str(uuid4()))),
        GONE,
    ),
    ("no id", ask("GetPayment", payment_pb2.GetPaymentRequest()), BAD),
    ("SQL as the id", ask("GetPayment", payment_pb2.GetPaymentRequest(payment_id="' OR 1=1 --")), BAD),
    ("another's", ask("GetPayment", payment_pb2.GetPaymentRequest(user="bob")), CODE.PERMISSION_DENIED),
    ("another's list", ask("ListPayments", payment_pb2.ListPaymentsRequest(user="bob")), CODE.PERMISSION_DENIED),
    ("another's balance", ask("GetBalance", payment_pb2.GetBalanceRequest(user="bob")), CODE.PERMISSION_DENIED),
    ("page size -1", ask("ListPayments", payment_pb2.ListPaymentsRequest(page_size=-1)), CODE.OK),
    ("page size 0", ask("ListPayments", payment_pb2.ListPaymentsRequest(page_size=0)), CODE.OK),
    ("page size 10^9", ask("ListPayments", payment_pb2.ListPaymentsRequest(page_size=10**9)), CODE.OK),
    ("a page of SQL", ask("ListPayments", payment_pb2.ListPaymentsRequest(page_token="1; DROP TABLE x")), BAD),
    ("an unknown bank", ask("GetBalance", payment_pb2.GetBalanceRequest(bank="NOWHERE")), GONE),
    ("an auditor who names nobody", ask("GetBalance", payment_pb2.GetBalanceRequest(), user="eve"), BAD),
    ("an auditor who names SQL", ask("GetBalance", payment_pb2.GetBalanceRequest(user="' OR '"), user="eve"), BAD),
]

BANKS: list[tuple[str, Attack, Any]] = [
    ("Prepare for other banks", prepare(payer_bank="SBI", payee_bank="HDFC"), BAD),
    ("Prepare for the bank's own account", prepare(payer="@paid-in/INR"), BAD),
    ("Prepare of an epoch beyond int64", prepare(epoch=OUT_OF_INT64), BAD),
    ("Decide of an epoch beyond int64", decide(epoch=OUT_OF_INT64), BAD),
    ("columns that are not equally long", torn(), BAD),
    ("a stream of noise", noise_to_bank, CODE.INTERNAL),
]

REGISTRY: list[tuple[str, Attack, Any]] = [
    ("a path as the name", register(name="../x"), CODE.PERMISSION_DENIED),
    ("another's name", register(name="SBI"), CODE.PERMISSION_DENIED),
    ("an address without a port", register(address="localhost"), BAD),
    ("a URL as the address", register(address="unix:///tmp/x"), BAD),
    ("an inquiry with an id of 3 bytes", inquire(payment_id=b"abc"), BAD),
    ("an inquiry of too many", inquire(count=1500), BAD),
]

OPERATORS: list[tuple[str, Attack, Any]] = [
    ("no id", as_operator("OperatorService/TracePayment", operator_pb2.TracePaymentRequest()), BAD),
    (
        "an id that is not there",
        as_operator("OperatorService/TracePayment", operator_pb2.TracePaymentRequest(payment_id=str(uuid4()))),
        GONE,
    ),
    (
        "an id of 3 bytes at a bank",
        as_operator("BankService/GetTransactions", bank_pb2.GetTransactionsRequest(payment_id=b"abc"), node="SBI"),
        BAD,
    ),
]

ANY: list[tuple[str, Attack, Any]] = [
    ("70 KiB in a unary call", raw(b"\x32" + b"\xf0\xa2\x04" + b"x" * 70_000), FULL),
    ("20 MiB in a unary call", raw(b"x" * 20_000_000), FULL),
    ("5 MiB in a stream", pay_many(b"x" * 5_000_000), FULL),
    ("5000 payments in a message", too_many_items, FULL),
    ("60 KB of metadata", metadata(("x-big", "x" * 60_000)), FULL),
    ("a thousand entries of metadata", metadata(*[(f"x-{n}", "y" * 30) for n in range(1000)]), FULL),
    ("no such method", lambda site: site.call("PaymentService/Mint", metadata=site.as_user()), CODE.UNIMPLEMENTED),
    ("no such service", lambda site: site.call("MintService/Mint"), CODE.UNIMPLEMENTED),
    ("bytes that are no message", raw(b"\xff\xff\xff"), CODE.INTERNAL),
    ("text that is not UTF-8", raw(b"\x0a\x02\xff\xfe"), CODE.INTERNAL),
    ("a deadline that is over", raw(payment().SerializeToString(), timeout_s=-1), CODE.DEADLINE_EXCEEDED),
]

ROWS = {
    "Login": LOGINS,
    "Pay": PAYMENTS,
    "look": LOOKS,
    "Transact": BANKS,
    "registry": REGISTRY,
    "operator": OPERATORS,
    "any": ANY,
}


@pytest.mark.parametrize(
    ("attack", "code"),
    [pytest.param(attack, code, id=f"{rpc}: {what}") for rpc, rows in ROWS.items() for what, attack, code in rows],
)
def test_bad_input_is_refused_and_changes_nothing(site, attack, code):
    before = site.books()
    assert attack(site).code is code
    assert site.books() == before


def test_fields_of_a_later_release_are_ignored(site):
    request = payment(amount_minor=5)
    later = request.SerializeToString() + b"\xfa\x7f\x03new"
    first = site.call("PaymentService/Pay", later, metadata=site.as_user())
    again = site.call("PaymentService/Pay", request, metadata=site.as_user())
    assert payment_pb2.PayResponse.FromString(first.responses[0]).outcome == payment_pb2.OUTCOME_COMMITTED
    assert payment_pb2.PayResponse.FromString(again.responses[0]).replayed


def test_a_page_is_never_longer_than_500(site):
    items = [payment(amount_minor=1) for _ in range(510)]
    site.stream("PaymentService/PayMany", [payment_pb2.PayManyRequest(payments=items)], metadata=site.as_user())
    end = ask("ListPayments", payment_pb2.ListPaymentsRequest(page_size=10**9))(site)
    assert len(payment_pb2.ListPaymentsResponse.FromString(end.responses[0]).payments) == 500


def test_a_bank_cannot_inquire_about_payments_of_other_banks(site):
    request = payment()
    assert site.call("PaymentService/Pay", request, metadata=site.as_user()).code is CODE.OK
    payment_id = bytes.fromhex(request.payment_id.replace("-", ""))
    epoch = site.books()[1].epoch
    ask_as = {bank: inquire_of(payment_id, epoch, bank) for bank in ("ICICI", "SBI")}
    told = registry_pb2.GetDecisionsResponse.FromString(ask_as["ICICI"](site).responses[0])
    assert list(told.decisions.commits) == [True]
    assert ask_as["SBI"](site).code is CODE.PERMISSION_DENIED


def inquire_of(payment_id: bytes, epoch: int, bank: str) -> Attack:
    key = bank_pb2.TransactionKey(payment_id=payment_id, payer="alice", epoch=epoch)
    return as_bank("GetDecisions", registry_pb2.GetDecisionsRequest(transactions=[key]), bank)


def test_a_commit_without_a_hold_raises_an_alarm_and_changes_nothing(site):
    before = site.books()
    end = decide(commit=True)(site)
    [found] = [
        found
        for response in map(bank_pb2.TransactResponse.FromString, end.responses)
        for found in response.contradictions
    ]
    assert (found.received, found.recorded) == ("commit", "nothing")
    assert site.books() == before


def test_every_node_is_still_running_after_all_of_this(site):
    for name, process in site.nodes.processes.items():
        assert process.poll() is None, f"{name}: {site.nodes.stderr(name)}"
        assert "Traceback" not in site.nodes.stderr(name)
