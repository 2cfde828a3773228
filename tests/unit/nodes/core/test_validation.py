"""Validation of client requests, and of messages between the gateway and a bank."""

from inspect import signature
from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank.money import AMOUNT_MAX, PAYMENT_MAX
from nodes.core import validation
from nodes.core.coordinator import Coordinator
from nodes.core.ledger import BALANCE_MAX
from nodes.core.models import AttemptKey, DecisionMessage, Kind, Prepare, Transaction
from nodes.core.validation import (
    EPOCH_MAX,
    ProtocolError,
    ValidationError,
    format_payment_id,
    parse_payment,
    parse_payment_id,
    validate_keys,
    validate_prepares,
)

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
GOOD = {
    "payment_id": ID,
    "accounts": ("alice@HDFC", "bob@ICICI"),
    "amount_minor": 100,
    "currency": "INR",
    "memo": "rent",
}


def violations(**changed) -> list[str]:
    with pytest.raises(ValidationError) as caught:
        parse_payment(**{**GOOD, **changed})
    return [field for field, _ in caught.value.violations]


def test_a_well_formed_request_is_a_payment():
    payment = parse_payment(**GOOD)
    assert payment == Transaction(UUID(ID).bytes, "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
    assert format_payment_id(payment.payment_id) == ID


@pytest.mark.parametrize(
    "payment_id",
    [
        "",
        "x",
        ID.upper(),
        "{" + ID + "}",
        ID.replace("-", ""),
        "\u0660" + ID[1:],
        ID + "\n",
        "0" * 8 + "-0000-0000-0000-" + "0" * 12,
        "a" * 10240,
    ],
)
def test_a_payment_id_must_be_a_uuid_in_canonical_form(payment_id):
    assert violations(payment_id=payment_id) == ["payment_id"]
    with pytest.raises(ValidationError):
        parse_payment_id(payment_id)


@pytest.mark.parametrize("amount_minor", [0, -1, -(2**63), PAYMENT_MAX + 1, 2**63])
def test_an_amount_must_be_positive_and_within_the_limit(amount_minor):
    assert violations(amount_minor=amount_minor) == ["amount_minor"]


def test_payments_cannot_fill_an_account_so_far_that_a_decline_reveals_its_balance():
    """Not even all the unfunded payments that can be in flight while the payer's bank is slow to decline them."""
    owned = 10**18  # in paise, a thousand times what all of India's banks hold
    in_flight = signature(Coordinator).parameters["capacity"].default
    assert owned + in_flight * PAYMENT_MAX <= BALANCE_MAX


@pytest.mark.parametrize("memo", ["a\nb", "a\x00", "\x1b[31m", "a\u2028b", "a\u202eb", "x" * 141])
def test_a_memo_must_be_one_short_line_of_text(memo):
    assert violations(memo=memo) == ["memo"]


@pytest.mark.parametrize("memo", ["", "rent for März", "家賃", "x" * 140, "🙂", "र्\u200dयाची", "👩\u200d👧"])
def test_a_memo_may_be_any_text(memo):
    assert parse_payment(**{**GOOD, "memo": memo}).memo == memo


@pytest.mark.parametrize("currency", ["", "\u0131nr", "XXX", "₹"])
def test_a_currency_must_be_a_known_code(currency):
    assert violations(currency=currency) == ["currency"]


def test_two_spellings_of_a_request_are_the_same_payment():
    respelled = GOOD | {"accounts": ("ALICE@hdfc", "Bob@Icici"), "currency": "inr"}
    assert parse_payment(**respelled) == parse_payment(**GOOD)


def test_an_account_cannot_pay_itself():
    assert violations(accounts=("alice@HDFC", "Alice@hdfc")) == ["payee_account"]
    assert violations(accounts=("alice@HDFC", "alice@HDFC")) == ["payee_account"]
    assert parse_payment(**{**GOOD, "accounts": ("alice@HDFC", "alice@ICICI")}).payee == "alice"


def test_all_violations_are_reported_at_once():
    found = violations(payment_id="x", accounts=("a", "b"), amount_minor=0, currency="?", memo="\n")
    assert found == ["payment_id", "payer_account", "payee_account", "amount_minor", "currency", "memo"]


# -- messages between the gateway and a bank ------------------------------------

FROM_BANK = {"payer": "", "payee_bank": "ICICI", "other_initiator": "@operator"}
PACKED_ID = bytes(range(16))


def prepare(epoch: int = 1, **changed) -> Prepare:
    return Prepare(
        replace(Transaction(PACKED_ID, "alice", "ICICI", "bob", "HDFC", 100, "INR", ""), **changed), epoch
    )


@pytest.mark.parametrize(
    "good",
    [
        prepare(),
        prepare(payer_bank="SBI", payee_bank="ICICI"),
        prepare(payee_bank="ICICI"),
        prepare(payee="alice"),
        prepare(kind=Kind.REFUND, reference=(PACKED_ID, "bob"), is_remainder=True),
        prepare(kind=Kind.AUTHORIZATION, expires_at_us=1),
        prepare(kind=Kind.CAPTURE, reference=(PACKED_ID, "bob"), other_initiator="bob", released_minor=1),
        prepare(kind=Kind.DEPOSIT, payer="", payee_bank="ICICI", other_initiator="@operator"),
        prepare(
            kind=Kind.SETTLEMENT,
            payer="",
            payee="",
            reference=(PACKED_ID, "@operator"),
            other_initiator="@operator",
        ),
        prepare(kind=Kind.FREEZE, payee="", payee_bank="ICICI", amount_minor=0, other_initiator="@operator"),
        prepare(kind=Kind.OPEN, payer="", payee_bank="ICICI", amount_minor=0, other_initiator="@operator"),
        prepare(amount_minor=AMOUNT_MAX, epoch=EPOCH_MAX),
    ],
)
def test_valid_prepares_are_accepted(good):
    validate_prepares("ICICI", [prepare(), good])


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"payment_id": b""}, "payment_id"),
        ({"payment_id": bytes(17)}, "payment_id"),
        ({"payer": ""}, "payer"),
        ({"payer": "@paid-in/INR"}, "payer"),
        ({"payee": "Bob"}, "payee"),
        ({"payee": "b" * 65}, "payee"),
        ({"epoch": 0}, "epoch"),
        ({"epoch": EPOCH_MAX + 1}, "epoch"),
        ({"payer_bank": "SBI"}, "payer_bank, payee_bank: neither is ICICI"),
        ({"payee_bank": ""}, "payer_bank, payee_bank"),
        ({"payee_bank": "../x"}, "payer_bank, payee_bank"),
        ({"amount_minor": 0}, "amount_minor"),
        ({"amount_minor": -5}, "amount_minor"),
        ({"amount_minor": AMOUNT_MAX + 1}, "amount_minor"),
        ({"currency": "inr"}, "currency"),
        ({"kind": Kind.REFUND, "reference": (b"x", "bob")}, "reference"),
        ({"mandate": (PACKED_ID, "bob")}, "a transaction"),
        ({"other_initiator": "bob"}, "a transaction"),
        ({"released_minor": 1}, "a transaction"),
        ({"payer": "@operator"}, "payer"),
        ({"kind": Kind.REFUND}, "a transaction"),
        ({"kind": Kind.REFUND, "reference": (PACKED_ID, "bob"), "amount_minor": -1}, "a transaction"),
        ({"kind": Kind.AUTHORIZATION}, "a transaction"),
        ({"kind": Kind.CAPTURE, "reference": (PACKED_ID, "bob"), "released_minor": -1}, "a transaction"),
        ({"kind": Kind.DEPOSIT, "payer": "", "other_initiator": "@operator"}, "a transaction"),
        ({"kind": Kind.OPEN, **FROM_BANK, "payee_bank": "HDFC"}, "a transaction"),
        ({"kind": Kind.OPEN, "payee_bank": "ICICI"}, "a transaction"),
        ({"kind": Kind.OPEN, **FROM_BANK, "amount_minor": -1}, "a transaction"),
        ({"kind": Kind.DEPOSIT, **FROM_BANK, "amount_minor": 0}, "a transaction"),
        ({"kind": Kind.FREEZE, "payee": "", "payee_bank": "ICICI"}, "a transaction"),
        ({"kind": Kind.REFUND, "reference": (PACKED_ID, "Bob")}, "reference"),
        ({"payee": "alice", "payee_bank": "ICICI"}, "payee"),
    ],
)
def test_one_invalid_prepare_fails_its_whole_message_every_time(wrong, field):
    for _ in range(2):
        with pytest.raises(ProtocolError, match=f"^{field}"):
            validate_prepares("ICICI", [prepare(), prepare(**wrong), prepare()])


@pytest.mark.parametrize(
    ("wrong", "field"), [({"payment_id": b"x"}, "payment_id"), ({"epoch": 2**64 - 1}, "epoch")]
)
def test_decisions_and_keys_are_checked_the_same_way(wrong, field):
    good = DecisionMessage(PACKED_ID, "alice", 7, commit=True)
    validate_keys([good])
    with pytest.raises(ProtocolError, match=f"^{field}"):
        validate_keys([good, replace(good, **wrong)])
    with pytest.raises(ProtocolError, match=f"^{field}"):
        validate_keys([replace(good, **wrong).attempt])


def test_an_empty_message_is_valid():
    validate_prepares("ICICI", [])
    validate_keys([])


def test_the_cache_of_valid_names_is_bounded(monkeypatch):
    monkeypatch.setattr(validation, "_CACHED_USERS_MAX", 3)
    for number in range(20):
        validate_keys([AttemptKey(PACKED_ID, f"user{number}", 1)])
    assert len(validation._valid_users) <= 4
