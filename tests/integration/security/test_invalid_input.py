"""Invalid input for each RPC is rejected with the valid code, and changes nothing."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from google.protobuf.message import Message
from msgspec.structs import replace

from interbank.names import PeerKind
from interbank.v1 import bank_pb2, feed_pb2, file_pb2, operator_pb2, payment_pb2, registry_pb2, settlement_pb2
from nodes.core.models import DecisionMessage, Kind, MandateTerms, Period
from tests.integration.security.target import CODE, AttackTarget, CallResult, transact_request
from tests.support.prepares import make_prepare

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

Attack = Callable[[AttackTarget], CallResult]
OUT_OF_INT64 = 2**63
INVALID, NOT_FOUND, EXHAUSTED = CODE.INVALID_ARGUMENT, CODE.NOT_FOUND, CODE.RESOURCE_EXHAUSTED


def login(user: str = "alice", password: str = "x", new_password: str = "") -> Attack:
    request = payment_pb2.LoginRequest(user=user, password=password, new_password=new_password)
    return lambda target: target.call("PaymentService/Login", request, files=target.leaf(PeerKind.CLIENT, "login"))


def pay(**fields: Any) -> Attack:
    """Pay as alice, correctly except for the given fields."""
    return lambda target: target.call("PaymentService/Pay", payment(**fields), metadata=target.as_user())


def payment(**fields: Any) -> payment_pb2.PayRequest:
    valid: dict[str, Any] = {
        "payment_id": str(uuid4()),
        "payer_account": "alice@ICICI",
        "payee_account": "bob@HDFC",
        "amount_minor": 100,
        "currency": "INR",
    }
    return payment_pb2.PayRequest(**valid | fields)


def read(rpc: str, request: Message, *, user: str = "alice") -> Attack:
    return lambda target: target.call(f"PaymentService/{rpc}", request, metadata=target.as_user(user))


def feed(method: str, user: str = "alice", /, **fields: str) -> Attack:
    request = getattr(feed_pb2, f"{method}Request")(**fields)
    return lambda target: target.stream(f"FeedService/{method}", [request], metadata=target.as_user(user))


def files(method: str, **fields: Any) -> Attack:
    request = getattr(file_pb2, f"{method}Request")(**fields)
    return lambda target: target.call(f"FileService/{method}", request, metadata=target.as_user())


def as_operator(rpc: str, request: Message, *, node: str = "gateway") -> Attack:
    return lambda target: target.call(rpc, request, node=node, files=target.operator)


def search(**fields):
    return as_operator("OperatorService/SearchPayments", operator_pb2.SearchPaymentsRequest(**fields))


def settle(**wrong: Any) -> Attack:
    request = settlement_pb2.SettleWindowRequest(**{"number": 1, "actor": "priya", "reference": "RTGS 1"} | wrong)
    return as_operator("SettlementService/SettleWindow", request)


def as_bank(rpc: str, request: Message, bank: str = "HDFC") -> Attack:
    return lambda target: target.call(f"RegistryService/{rpc}", request, files=target.leaf(PeerKind.BANK, bank))


def register(name: str = "HDFC", address: str = "localhost:1") -> Attack:
    return as_bank("RegisterBank", registry_pb2.RegisterBankRequest(name=name, address=address))


def inquire(count: int = 1, **fields: Any) -> Attack:
    key = bank_pb2.TransactionKey(**{"payment_id": bytes(range(16)), "payer": "alice", "epoch": 1} | fields)
    return as_bank("GetDecisions", registry_pb2.GetDecisionsRequest(transactions=[key] * count))


def prepare(**fields: Any) -> Attack:
    """Prepare at ICICI with the gateway's certificate, correctly except for the given fields."""
    return transact(transact_request([make_prepare(**fields)]))


def grant(**wrong: Any) -> Attack:
    terms = replace(MandateTerms(100, 100, Period.DAY, "UTC"), **wrong)
    return prepare(reference=(bytes(range(16)), "bob"), mandate_terms=terms)


def decide(**fields: Any) -> Attack:
    return transact(
        transact_request(decisions=[replace(DecisionMessage(uuid4().bytes, "alice", 1, commit=False), **fields)])
    )


def unequal_columns() -> Attack:
    request = transact_request(decisions=[DecisionMessage(uuid4().bytes, "alice", 1, commit=False)])
    request.decisions.epochs.append(1)
    return transact(request)


def transact(request: bank_pb2.TransactRequest) -> Attack:
    return lambda target: target.stream(
        "BankService/Transact", [request], node="ICICI", files=target.leaf(PeerKind.GATEWAY)
    )


def noise_to_bank(target: AttackTarget) -> CallResult:
    return target.stream("BankService/Transact", [b"\xff\xff"], node="ICICI", files=target.leaf(PeerKind.GATEWAY))


def pay_many(*requests: Message | bytes) -> Attack:
    return lambda target: target.stream("PaymentService/PayMany", requests, metadata=target.as_user())


def too_many_items(target: AttackTarget) -> CallResult:
    items = [payment_pb2.PayRequest()] * 5000
    return pay_many(payment_pb2.PayManyRequest(payments=items))(target)


def raw(content: bytes, **options: Any) -> Attack:
    return lambda target: target.call("PaymentService/Pay", content, metadata=target.as_user(), **options)


def metadata(*more: tuple[str, str]) -> Attack:
    return lambda target: target.call("PaymentService/Pay", payment(), metadata=[*target.as_user(), *more])


LOGINS: list[tuple[str, Attack, Any]] = [
    ("no user", login(user=""), INVALID),
    ("a user of 1 MiB", login(user="a" * 1024 * 1024), EXHAUSTED),
    ("SQL as the user", login(user="alice' OR 1=1 --"), INVALID),
    ("no password", login(password=""), INVALID),
    ("SQL as the password", login(password="' OR 1=1 --"), CODE.UNAUTHENTICATED),
    ("a wrong password", login(), CODE.UNAUTHENTICATED),
    ("an unknown user", login(user="mallory"), CODE.UNAUTHENTICATED),
    ("a new password with a wrong current one", login(new_password="violet ladder tuesday"), CODE.UNAUTHENTICATED),
    ("a common new password", login(password="alice123", new_password="Password123"), INVALID),
]

PAYMENTS: list[tuple[str, Attack, Any]] = [
    ("no id", pay(payment_id=""), INVALID),
    ("amount 0", pay(amount_minor=0), INVALID),
    ("an amount that probes what the payee owns", pay(amount_minor=2**63 - 1), INVALID),
    ("no payee", pay(payee_account=""), INVALID),
    ("the bank's own account", pay(payee_account="@paid-in/INR@HDFC"), INVALID),
    ("an unknown bank", pay(payee_account="bob@NOWHERE"), NOT_FOUND),
    ("from an unknown bank", pay(payer_account="alice@NOWHERE"), NOT_FOUND),
    ("a line break in the memo", pay(memo="a\nb"), INVALID),
    ("a memo of 60 KiB", pay(memo="x" * 60_000), INVALID),
    ("21 keys of metadata", pay(metadata={str(number): "x" for number in range(21)}), INVALID),
    ("3 KiB of metadata", pay(metadata={"a": "x" * 3072}), INVALID),
    ("metadata with NUL", pay(metadata={"a": "\0"}), INVALID),
    ("a long idempotency key", pay(idempotency_key="x" * 256), INVALID),
    ("an idempotency key of another id", pay(idempotency_key="order 17"), INVALID),
]

READS: list[tuple[str, Attack, Any]] = [
    (
        "an unknown payment",
        read("GetPayment", payment_pb2.GetPaymentRequest(payment_id=str(uuid4()))),
        NOT_FOUND,
    ),
    ("no id", read("GetPayment", payment_pb2.GetPaymentRequest()), INVALID),
    ("SQL as the id", read("GetPayment", payment_pb2.GetPaymentRequest(payment_id="' OR 1=1 --")), INVALID),
    ("another's", read("GetPayment", payment_pb2.GetPaymentRequest(user="bob")), CODE.PERMISSION_DENIED),
    ("another's list", read("ListPayments", payment_pb2.ListPaymentsRequest(user="bob")), CODE.PERMISSION_DENIED),
    ("another's balance", read("GetBalance", payment_pb2.GetBalanceRequest(user="bob")), CODE.PERMISSION_DENIED),
    *(
        row
        for method in ("ListEvents", "WatchEvents", "GetStatements")
        for row in (
            (f"{method} of another", feed(method, user="bob"), CODE.PERMISSION_DENIED),
            (f"{method} by an operator", feed(method, "dave", user="bob"), CODE.PERMISSION_DENIED),
            (f"{method} by an auditor, of nobody", feed(method, "eve"), CODE.INVALID_ARGUMENT),
        )
    ),
    ("a cursor that is none", feed("WatchEvents", after="é; DROP TABLE x"), CODE.INVALID_ARGUMENT),
    ("a path as time zone", feed("GetStatements", time_zone="../../etc/passwd"), CODE.INVALID_ARGUMENT),
    ("a module as time zone", feed("GetStatements", time_zone="__init__/x"), CODE.INVALID_ARGUMENT),
    ("a deep time zone", feed("GetStatements", time_zone="a/" * 1000 + "a"), CODE.INVALID_ARGUMENT),
    ("only one date", feed("GetStatements", first_date="2026-04-01"), CODE.INVALID_ARGUMENT),
    ("a statement at no bank", feed("GetStatements", bank="NOWHERE"), CODE.NOT_FOUND),
    ("page size -1", read("ListPayments", payment_pb2.ListPaymentsRequest(page_size=-1)), CODE.OK),
    ("page size 0", read("ListPayments", payment_pb2.ListPaymentsRequest(page_size=0)), CODE.OK),
    ("page size 10^9", read("ListPayments", payment_pb2.ListPaymentsRequest(page_size=10**9)), CODE.OK),
    (
        "a page of SQL",
        read("ListPayments", payment_pb2.ListPaymentsRequest(page_token="1; DROP TABLE x")),
        INVALID,
    ),
    ("an unknown bank", read("GetBalance", payment_pb2.GetBalanceRequest(bank="NOWHERE")), NOT_FOUND),
    ("an auditor who names nobody", read("GetBalance", payment_pb2.GetBalanceRequest(), user="eve"), INVALID),
    (
        "an auditor who names SQL",
        read("GetBalance", payment_pb2.GetBalanceRequest(user="' OR '"), user="eve"),
        INVALID,
    ),
]

BANKS: list[tuple[str, Attack, Any]] = [
    ("Prepare for other banks", prepare(payer_bank="SBI", payee_bank="HDFC"), INVALID),
    ("Prepare for the bank's own account", prepare(payer="@paid-in/INR"), INVALID),
    ("Prepare of an unknown kind", prepare(kind=99), INVALID),
    ("Prepare of a payment request", prepare(kind=Kind.REQUEST), INVALID),
    ("Prepare of a mandate in no time zone", grant(time_zone="../../etc/passwd"), INVALID),
    ("Prepare of a mandate without a period", grant(period=0), INVALID),
    ("Prepare of a mandate with a negative limit", grant(per_charge_minor=-1), INVALID),
    ("Prepare of an epoch beyond int64", prepare(epoch=OUT_OF_INT64), INVALID),
    ("Decide of an epoch beyond int64", decide(epoch=OUT_OF_INT64), INVALID),
    ("columns that are not equally long", unequal_columns(), INVALID),
    ("a stream of noise", noise_to_bank, CODE.INTERNAL),
]

FILES: list[tuple[str, Attack, Any]] = [
    ("1001 accounts", files("ResolveAccounts", accounts=["bob@HDFC"] * 1001), INVALID),
    ("an outcome without an id", files("FindOutcomes", payments=[{"payment_id": "x"}]), INVALID),
    ("no name", files("RegisterFile", sha256=bytes(32)), INVALID),
    ("a name with NUL", files("RegisterFile", name="a\0", sha256=bytes(32)), INVALID),
    ("a long name", files("RegisterFile", name="a" * 141, sha256=bytes(32)), INVALID),
    ("a short hash", files("RegisterFile", name="a", sha256=bytes(31)), INVALID),
    ("a short hash of payments", files("RegisterFile", name="a", sha256=bytes(32), payments_sha256=b"p"), INVALID),
    ("a long creditor reference", pay(creditor_reference="a" * 36), INVALID),
    ("a long end-to-end id", pay(end_to_end_id="a" * 36), INVALID),
    ("an end-to-end id with NUL", pay(end_to_end_id="a\0"), INVALID),
]

REGISTRY: list[tuple[str, Attack, Any]] = [
    ("a path as the name", register(name="../x"), CODE.PERMISSION_DENIED),
    ("another's name", register(name="SBI"), CODE.PERMISSION_DENIED),
    ("an address without a port", register(address="localhost"), INVALID),
    ("a URL as the address", register(address="unix:///tmp/x"), INVALID),
    ("an inquiry with an id of 3 bytes", inquire(payment_id=b"abc"), INVALID),
    ("an inquiry of too many", inquire(count=1500), INVALID),
]

OPERATORS: list[tuple[str, Attack, Any]] = [
    (
        "no window",
        as_operator("SettlementService/CloseWindow", settlement_pb2.CloseWindowRequest(actor="a")),
        INVALID,
    ),
    ("a future window", settle(number=2**64 - 1), NOT_FOUND),
    ("the schedule as the actor", settle(actor="@gateway"), INVALID),
    ("a blank reference", settle(reference=" "), INVALID),
    ("a reference of two lines", settle(reference="a\nb"), INVALID),
    ("a search for no user", search(user="a\0"), INVALID),
    ("a search for no bank", search(bank="a\0"), INVALID),
    ("a search for no end-to-end id", search(end_to_end_id="a\0"), INVALID),
    ("a search for no id", search(payment_id="rent"), INVALID),
    ("a search in a future window", search(window=2**64 - 1), NOT_FOUND),
    ("no id", as_operator("OperatorService/TracePayment", operator_pb2.TracePaymentRequest()), INVALID),
    (
        "an unknown id",
        as_operator("OperatorService/TracePayment", operator_pb2.TracePaymentRequest(payment_id=str(uuid4()))),
        NOT_FOUND,
    ),
    (
        "an id of 3 bytes at a bank",
        as_operator("BankService/GetTransactions", bank_pb2.GetTransactionsRequest(payment_id=b"abc"), node="SBI"),
        INVALID,
    ),
]

ANY: list[tuple[str, Attack, Any]] = [
    ("129 KiB in a unary call", raw(b"x" * 129 * 1024), EXHAUSTED),
    ("20 MiB in a unary call", raw(b"x" * 20_000_000), EXHAUSTED),
    ("129 KiB in a stream", pay_many(b"x" * 129 * 1024), EXHAUSTED),
    ("5000 payments in a message", too_many_items, EXHAUSTED),
    ("60 KB of metadata", metadata(("x-big", "x" * 60_000)), EXHAUSTED),
    ("a thousand entries of metadata", metadata(*[(f"x-{n}", "y" * 30) for n in range(1000)]), EXHAUSTED),
    (
        "no such method",
        lambda target: target.call("PaymentService/Mint", metadata=target.as_user()),
        CODE.UNIMPLEMENTED,
    ),
    ("no such service", lambda target: target.call("MintService/Mint"), CODE.UNIMPLEMENTED),
    ("bytes that are no message", raw(b"\xff\xff\xff"), CODE.INTERNAL),
    ("text that is not UTF-8", raw(b"\x0a\x02\xff\xfe"), CODE.INTERNAL),
    ("a deadline that is over", raw(payment().SerializeToString(), timeout_s=-1), CODE.DEADLINE_EXCEEDED),
]

ROWS = {
    "Login": LOGINS,
    "Pay": PAYMENTS,
    "read": READS,
    "Transact": BANKS,
    "files": FILES,
    "registry": REGISTRY,
    "operator": OPERATORS,
    "any": ANY,
}


@pytest.mark.parametrize(
    ("attack", "code"),
    [pytest.param(attack, code, id=f"{rpc}: {what}") for rpc, rows in ROWS.items() for what, attack, code in rows],
)
def test_invalid_input_is_rejected_and_changes_nothing(target, attack, code):
    before = target.state()
    assert attack(target).code is code
    assert target.state() == before


def test_fields_of_a_later_release_are_ignored(target):
    request = payment(amount_minor=5)
    later = request.SerializeToString() + b"\xfa\x7f\x03new"
    first = target.call("PaymentService/Pay", later, metadata=target.as_user())
    again = target.call("PaymentService/Pay", request, metadata=target.as_user())
    assert payment_pb2.PayResponse.FromString(first.responses[0]).outcome == payment_pb2.OUTCOME_COMMITTED
    assert payment_pb2.PayResponse.FromString(again.responses[0]).replayed


def test_a_batch_of_1024_ordinary_payments_fits_into_one_message(target):
    payments = [payment(amount_minor=1, memo="invoice 2026-000123, January rent") for _ in range(1024)]
    result = pay_many(payment_pb2.PayManyRequest(payments=payments))(target)
    results = [
        each for encoded in result.responses for each in payment_pb2.PayManyResponse.FromString(encoded).results
    ]
    assert len(results) == 1024


def test_a_page_is_never_longer_than_500(target):
    items = [payment(amount_minor=1) for _ in range(510)]
    target.stream(
        "PaymentService/PayMany", [payment_pb2.PayManyRequest(payments=items)], metadata=target.as_user()
    )
    result = read("ListPayments", payment_pb2.ListPaymentsRequest(page_size=10**9))(target)
    assert len(payment_pb2.ListPaymentsResponse.FromString(result.responses[0]).payments) == 500


def test_a_bank_cannot_inquire_about_payments_of_other_banks(target):
    request = payment()
    assert target.call("PaymentService/Pay", request, metadata=target.as_user()).code is CODE.OK
    payment_id = bytes.fromhex(request.payment_id.replace("-", ""))
    epoch = target.state()[1].epoch
    inquire_as = {bank: inquire_of(payment_id, epoch, bank) for bank in ("ICICI", "SBI")}
    response = registry_pb2.GetDecisionsResponse.FromString(inquire_as["ICICI"](target).responses[0])
    assert list(response.decisions.commits) == [True]
    for attack in (inquire_as["SBI"], inquire_of(b"u" * 16, epoch, "SBI")):
        assert registry_pb2.GetDecisionsResponse.FromString(attack(target).responses[0]).decisions.commits == [
            False
        ]


def inquire_of(payment_id: bytes, epoch: int, bank: str) -> Attack:
    key = bank_pb2.TransactionKey(payment_id=payment_id, payer="alice", epoch=epoch)
    return as_bank("GetDecisions", registry_pb2.GetDecisionsRequest(transactions=[key]), bank)


def test_a_commit_without_a_hold_is_reported_as_a_contradiction_and_changes_nothing(target):
    before = target.state()
    result = decide(commit=True)(target)
    [found] = [
        found
        for response in map(bank_pb2.TransactResponse.FromString, result.responses)
        for found in response.contradictions
    ]
    assert (found.received, found.recorded) == ("commit", "nothing")
    assert target.state() == before


def test_every_node_is_still_running_after_all_of_this(target):
    for name, process in target.nodes.processes.items():
        assert process.poll() is None, f"{name}: {target.nodes.stderr(name)}"
        assert "Traceback" not in target.nodes.stderr(name)
