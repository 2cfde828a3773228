"""The commands that the outbox does not keep, and how the shell shows each kind of transaction."""

import json
import re
from datetime import timedelta

import pytest

from interbank import Balance, Balances, NotStarted, OutcomeUnknown
from orchestrator.shell.parser import Authorize, FollowOn, ParseError, Pay, complete, parse
from orchestrator.shell.rendering import render_balances, render_history, render_lookup, render_transaction
from tests.support.shell import Shell, view


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("refund id", FollowOn("refund", "id")),
        ("refund a ₹ 5 id b OF Alice memo 'c d'", FollowOn("refund", "a", "₹ 5", "alice", "c d", "b")),
        ('capture a ""', FollowOn("capture", "a", "")),  # an unset variable in a script must not mean all
        ("void a of alice", FollowOn("void", "a", payer="alice")),
        ("authorize bob@HDFC 5 from SBI", Authorize(Pay("bob@HDFC", "5", "SBI", ""))),
        (
            "authorize bob@HDFC 5 from SBI for 3d id a",
            Authorize(Pay("bob@HDFC", "5", "SBI", "", "a"), timedelta(3)),
        ),
    ],
)
def test_a_line_is_parsed(line, command):
    assert parse(line) == command


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("refund", "write: refund ID [AMOUNT]"),
        ("refund a 1 000", "more than one number"),
        ("refund a of alice 5", "'5' is unexpected"),
        ("refund a of", "write: of PAYER"),
        ("void a 5", "write: void ID [of"),
        ("authorize bob@HDFC 5 from SBI for 3", "is not a duration"),
        ("authorize bob@HDFC 5 from SBI id a --force", "omit --force"),
        ("pay bob@HDFC 5 from SBI for 3d", "is unexpected"),
    ],
)
def test_a_wrong_line_is_told_its_form(line, message):
    with pytest.raises(ParseError, match=re.escape(message)):
        parse(line)


def test_the_commands_are_completed():
    assert (complete("ref", []), complete("authorize bob@H", ["HDFC"])) == (["refund"], ["bob@HDFC"])


@pytest.mark.parametrize(
    ("payment", "cells"),
    [
        (view("payment", refunded_minor=100), "out of ICICI|bob@HDFC|₹5.00|paid, ₹1.00 refunded"),
        (view("refund", "bob@HDFC", "alice@ICICI"), "in to ICICI|bob@HDFC|₹5.00|refunded"),
        (view("authorization", captured_minor=400), "at ICICI|for bob@HDFC|-|authorized ₹5.00, ₹4.00 captured"),
        (view("authorization", "bob@HDFC", "alice@SBI"), "at SBI|by bob@HDFC|-|authorized ₹5.00"),
        (view("capture", released_minor=100), "out of ICICI|bob@HDFC|₹5.00|captured, ₹1.00 released"),
        (view("capture", outcome="declined"), "at ICICI|for bob@HDFC|-|capture failed: already voided"),
        (view("void"), "at ICICI|for bob@HDFC|-|voided ₹5.00"),
        (view("expiry"), "at ICICI|for bob@HDFC|-|expired ₹5.00"),
        (view("deposit", "@HDFC", "alice@HDFC"), "in to HDFC|@HDFC|₹5.00|deposited"),
        (view("withdrawal", payee="@ICICI"), "out of ICICI|@ICICI|₹5.00|withdrawn"),
        (view("freeze", payee="@ICICI", amount_minor=0), "at ICICI|-|-|account frozen"),
    ],
)
def test_the_history_has_an_amount_only_where_money_moved(payment, cells):
    assert re.split(" {2,}", render_history("alice", [payment]).lines[1])[2:] == cells.split("|")


def test_a_balance_shows_what_cannot_be_spent():
    balances = Balances((Balance("alice@SBI", 900, 100, 600, "INR", 200, "frozen"),), ())
    assert render_balances(balances).lines == ["alice@SBI  ₹6.00  (₹1.00 held, ₹2.00 reserved, frozen)"]


@pytest.fixture
def void(tmp_path, closed_at_end):
    """Return a function that runs a void, whose attempts get the given answers, and returns the code and keys."""

    def run(*answers, **options):
        shell, keys = closed_at_end(Shell(tmp_path, is_json=True, **options)), []

        def answer(_, idempotency_key, **__):
            keys.append(idempotency_key)
            if isinstance(result := answers[len(keys) - 1], BaseException):
                raise result
            return result

        shell.gateway.void = answer
        return shell.run("login alice", "void a"), keys

    return run


@pytest.mark.parametrize(
    ("error", "code", "words"), [(NotStarted("down"), 1, "not started"), (OutcomeUnknown("lost"), 7, "is unknown")]
)
def test_without_an_outcome_the_user_is_told_the_id_to_repeat(void, capsys, error, code, words):
    exit_code, [key] = void(error)
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (exit_code, result["payment_id"]) == (code, key)
    assert words in result["error"]
    assert f"`id {key}`" in result["error"]


def test_an_interrupted_command_shows_its_id(void, capsys):
    with pytest.raises(KeyboardInterrupt):
        void(KeyboardInterrupt())
    assert re.search("outcome is unknown.*`id [-0-9a-f]{36}`", capsys.readouterr().err)


def test_a_script_retries_under_one_id_until_it_has_an_outcome(void):
    code, keys = void(OutcomeUnknown("lost"), NotStarted("down"), view("void", outcome="declined"), patience_s=60)
    assert (code, len(keys), len(set(keys))) == (3, 3, 1)


@pytest.mark.slow
def test_a_payment_is_shown_with_every_related_transaction():
    ids = {
        "original_transaction_id": "o",
        "ended_by_transaction_id": "e",
        "request_transaction_id": "q",
        "mandate_id": "m",
    }
    lines = render_lookup("alice", view("capture", refund_transaction_ids=("r1", "r2"), **ids)).lines
    assert [line.split()[-1] for line in lines[2:]] == ["o", "e", "r1", "r2", "q", "m"]


@pytest.mark.slow
def test_a_partial_capture_shows_what_was_taken_and_what_was_released():
    [line] = render_transaction(view("capture", released_minor=100)).lines
    assert re.findall(r"₹\d|\w+@", line) == ["₹5", "bob@", "alice@", "₹1"]


@pytest.mark.slow
def test_an_unavailable_bank_is_named_beside_the_other_balances():
    assert "HDFC" in render_balances(Balances((Balance("alice@SBI", 9, 0, 9, "INR"),), ("HDFC",))).lines[-1]


@pytest.mark.parametrize("verb", ["refund", "capture", "charge"])
def test_an_amount_is_read_as_on_the_pages(tmp_path, closed_at_end, verb):
    shell, sent = closed_at_end(Shell(tmp_path, is_json=True)), []
    setattr(shell.gateway, verb, lambda _, amount_minor, **__: sent.append(amount_minor) or view(verb))
    shell.run("login alice", *(f"{verb} a {amount}" for amount in ("145,50", ",5", "3.", "1,250")))
    assert sent == [14550, 50, 300]
