"""What a gateway or a bank may not send, column by column."""

import pytest

from interbank.money import AMOUNT_MAX
from nodes.core import validation as soundness
from nodes.core.models import DecisionMessage, Prepare
from nodes.core.validation import EPOCH_MAX, ProtocolError, validate_keys, validate_prepares

ID = bytes(range(16))
GOOD = Prepare(ID, "alice", 1, "ICICI", "bob", "HDFC", 100, "INR")


@pytest.mark.parametrize(
    "good",
    [
        GOOD,
        GOOD._replace(payer_bank="SBI", payee_bank="ICICI"),
        GOOD._replace(payee_bank="ICICI"),
        GOOD._replace(payee="alice"),
        GOOD._replace(amount_minor=AMOUNT_MAX, epoch=EPOCH_MAX),
    ],
)
def test_valid_prepares_are_accepted(good):
    validate_prepares("ICICI", [GOOD, good])


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"payment_id": b""}, "payment_id"),
        ({"payment_id": bytes(17)}, "payment_id"),
        ({"payer": ""}, "payer"),
        ({"payer": "@paid-in/INR"}, "payer"),
        ({"payee": "Bob"}, "payee"),
        ({"payee": "b" * 33}, "payee"),
        ({"epoch": 0}, "epoch"),
        ({"epoch": EPOCH_MAX + 1}, "epoch"),
        ({"payer_bank": "SBI"}, "payer_bank, payee_bank: neither is ICICI"),
        ({"payee_bank": ""}, "payer_bank, payee_bank"),
        ({"payee_bank": "../x"}, "payer_bank, payee_bank"),
        ({"amount_minor": 0}, "amount_minor"),
        ({"amount_minor": -5}, "amount_minor"),
        ({"amount_minor": AMOUNT_MAX + 1}, "amount_minor"),
        ({"currency": "inr"}, "currency"),
        ({"payee": "alice", "payee_bank": "ICICI"}, "payee"),
    ],
)
def test_one_unsound_prepare_fails_its_message_every_time(wrong, field):
    for _ in range(2):
        with pytest.raises(ProtocolError, match=f"^{field}"):
            validate_prepares("ICICI", [GOOD, GOOD._replace(**wrong), GOOD])


@pytest.mark.parametrize(
    ("wrong", "field"), [({"payment_id": b"x"}, "payment_id"), ({"epoch": 2**64 - 1}, "epoch")]
)
def test_decisions_and_keys_are_checked_the_same_way(wrong, field):
    good = DecisionMessage(ID, "alice", 7, commit=True)
    validate_keys([good])
    with pytest.raises(ProtocolError, match=f"^{field}"):
        validate_keys([good, good._replace(**wrong)])
    with pytest.raises(ProtocolError, match=f"^{field}"):
        validate_keys([good._replace(**wrong)[:3]])


def test_an_empty_message_is_sound():
    validate_prepares("ICICI", [])
    validate_keys([])


def test_remembered_names_are_bounded(monkeypatch):
    monkeypatch.setattr(soundness, "_REMEMBERED_MAX", 3)
    for number in range(20):
        validate_keys([(ID, f"user{number}", 1)])
    assert len(soundness._sound_users) <= 4
