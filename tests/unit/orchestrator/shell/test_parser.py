"""The shell's language: every valid form, and the right form as the answer to every other line."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.core.validation import ValidationError, parse_payment
from orchestrator.shell import parser
from orchestrator.shell.help import OVERVIEW, TOPICS
from orchestrator.shell.parser import COMMAND_WORDS, ParseError, complete, parse
from orchestrator.shell.rendering import relabel_fields

ID = "01932c07-5a7b-7c3e-9d0a-0f3c5a1b2c3d"


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("", None),
        ("   # a comment", None),
        ("login", parser.LogIn("")),
        ("LOGIN alice", parser.LogIn("alice")),
        ("logout", parser.Simple.LOG_OUT),
        ("logout everywhere", parser.Simple.LOG_OUT_EVERYWHERE),
        ("password", parser.Simple.CHANGE_PASSWORD),
        ("sessions", parser.Simple.LIST_SESSIONS),
        ("balance", parser.ShowBalance("")),
        ("balance hdfc", parser.ShowBalance("HDFC")),
        ("pay Bob@hdfc 1,000.50 from icici", parser.Pay("bob@HDFC", "1,000.50", "ICICI", "")),
        ('pay bob@HDFC 1000 from ICICI memo "the rent"', parser.Pay("bob@HDFC", "1000", "ICICI", "the rent")),
        ("pay bob@HDFC 1 from ICICI memo invoice#42", parser.Pay("bob@HDFC", "1", "ICICI", "invoice#42")),
        ("pay bob@HDFC 1 from ICICI memo #42", parser.Pay("bob@HDFC", "1", "ICICI", "#42")),
        ("\ufeffpay\u00a0bob@HDFC\t1\u202ffrom ICICI\r", parser.Pay("bob@HDFC", "1", "ICICI", "")),
        ('pay bob@HDFC "₹\u00a01.02" from ICICI', parser.Pay("bob@HDFC", "₹\u00a01.02", "ICICI", "")),
        ("\ufeff# a comment\r", None),
        ("pay bob@HDFC ₹ 1.02 from ICICI", parser.Pay("bob@HDFC", "₹ 1.02", "ICICI", "")),
        ("pay bob@HDFC 1 from ICICI id K memo from", parser.Pay("bob@HDFC", "1", "ICICI", "from", "K")),
        ("pay bob@HDFC 1 from ICICI memo id id memo", parser.Pay("bob@HDFC", "1", "ICICI", "id", "memo")),
        ("pay bob@HDFC 1 from ICICI --force", parser.Pay("bob@HDFC", "1", "ICICI", "", is_forced=True)),
        ("history", parser.ShowHistory(20)),
        ("history -n 500", parser.ShowHistory(500)),
        (f"payment {ID.upper()}", parser.ShowPayment(ID.upper())),
        ("payment 'Rent 12'", parser.ShowPayment("Rent 12")),
        ("outbox cancel Rent-12", parser.CancelPayment("Rent-12")),
        ("balance of bob", parser.ShowBalance("", "bob")),
        ("balance hdfc of bob", parser.ShowBalance("HDFC", "bob")),
        ("history -n 5 of bob", parser.ShowHistory(5, "bob")),
        ("history of bob", parser.ShowHistory(20, "bob")),
        (f"payment {ID} OF bob", parser.ShowPayment(ID, "bob")),
        ("outbox", parser.Simple.LIST_OUTBOX),
        ("outbox ls", parser.Simple.LIST_OUTBOX),
        ("outbox send", parser.Simple.SEND_OUTBOX),
        (f"outbox cancel {ID}", parser.CancelPayment(ID)),
        ("watch", parser.Watch(0.0)),
        ("watch 10s", parser.Watch(10.0)),
        ("watch --for 10s", parser.Watch(10.0)),
        ("menu", parser.Simple.SHOW_MENU),
        ("2", parser.MenuChoice(2)),
        ("help", parser.ShowHelp()),
        ("? Request create", parser.ShowHelp("request")),
        ("history of bob --wide", parser.ShowHistory(20, "bob", is_wide=True)),
        ("exit", parser.Simple.QUIT),
    ],
)
def test_each_form_is_parsed_as_its_command(line, command):
    assert parse(line) == command


@pytest.mark.parametrize(
    ("typed", "memo"),
    [
        (r"INV\2026\14", r"INV\2026\14"),
        (r'"INV\2026\\14\"', "INV\\2026\\\\14\\"),
        ("O'Brien", "O'Brien"),
        ("O\u2019Brien", "O\u2019Brien"),
        ("'bob's rent'", "bob's rent"),
        ("\u2018bob\u2019s rent\u2019", "bob\u2019s rent"),
        ('27"', '27"'),
        ("""'the "May" rent'""", 'the "May" rent'),
        ('"the “May” rent"', "the “May” rent"),
        ('" flat #4,\u00a0 $HOME "', " flat #4,\u00a0 $HOME "),
        ('"May rent"\r', "May rent"),
        ('""', ""),
        *((f"{left}May rent{right}", "May rent") for left, right in ("“”", "„“", "””", '“"', "«»", "»«", "「」")),
    ],
)
def test_a_memo_is_kept_as_typed(typed, memo):
    assert parse(f"pay bob@HDFC 1 from ICICI memo {typed}").memo == memo


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("statement of bob", ("", "", "", "", "bob")),
        ("statement 2028-02", ("2028-02-01", "2028-02-29")),
        ("statement 2026-12-31", ("2026-12-31", "2026-12-31")),
        ("statement 2026-04-01..2027-03-31", ("2026-04-01", "2027-03-31")),
        ("statement 2026-04..2027-03 in UTC at sbi of bob", ("2026-04-01", "2027-03-31", "UTC", "SBI", "bob")),
    ],
)
def test_a_statement_covers_a_month_a_day_or_a_range(line, fields):
    assert parse(line) == parser.ShowStatement(*fields)


def test_a_statement_takes_a_known_format_anywhere():
    wanted = parser.ShowStatement(bank="SBI", user="bob", file_format="camt053")
    assert parse("statement --format camt053 at SBI of bob") == wanted
    assert parse("statement at SBI of bob --format camt053") == wanted
    for line in ("statement --format", "statement --format pdf"):
        with pytest.raises(ParseError, match="one of csv, camt053"):
            parse(line)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("statement december", "statement 2026-12"),
        ("statement 2026-12..", "2026-04-01..2027-03-31"),
        ("statement 2026-12..2026-11", "2026-11-30 is before 2026-12-01"),
        ("statement 2026-13", "statement 2026-12"),
        ("statement 2026-02-30", "statement 2026-12"),
        ("statement 9999-12", "statement 2026-12"),
        ("statement 0001-01", "statement 2026-12"),
        ("pya bob@HDFC 1 from ICICI", "no command 'pya'"),
        ("login Alice!", "login alice"),
        ("balance HDFC ICICI", "balance HDFC"),
        ("pay", "pay bob@HDFC 1000 from ICICI"),
        ("pay bob 1000 from ICICI", "'bob' is not an account"),
        ("pay bob@HDFC 1000 to ICICI", "pay bob@HDFC 1000 from ICICI"),
        ("pay bob@HDFC 1000 from 7!", "'7!' is not a valid name for a bank"),
        ('pay bob@HDFC 1000 from ICICI memo "rent', "a closing quote is missing"),
        ("pay bob@HDFC 1 from ICICI memo “rent", "a closing quote is missing for the “ in column 32"),
        (r'pay bob@HDFC 1 from ICICI memo "a \"b\" c"', "a backslash does not escape a quote"),
        ("statement 2026-12-00", "2026-12-00 is not a valid date"),
        ("statement 2027-02-29", "2027-02-29 is not a valid date"),
        ("statement 0000-01", "not in the years 1970 to 9998"),
        ("pay bob@HDFC 1 000 from ICICI", "'1 000' is more than one number"),
        ("pay bob@HDFC 1\u202f000 from ICICI", "'1 000' is more than one number"),
        ("pay bob@HDFC 1 from ICICI memo May rent", "'rent' is unexpected; put several words in quotes"),
        ("pay bob@HDFC 1 from ICICI memo flat #4", "a memo of several words needs quotes"),
        ("pay bob@HDFC 1 from ICICI rent", "'rent' is unexpected; only memo"),
        ("pay bob@HDFC 1 from ICICI memo a memo b", "`memo` is given twice"),
        ("pay bob@HDFC 1 from ICICI id", "`id` needs a value"),
        ('pay bob@HDFC 1 from ICICI id ""', "key"),
        ("pay bob@HDFC 1 from ICICI id K --force", "never made twice"),
        ("help pya", "there is no command"),
        ("history -n 0", "history -n 50"),
        ("history -n ²", "history -n 50"),
        ("history -n " + "9" * 5000, "history -n 50"),
        ("9" * 5000, "there is no 9999"),
        ("watch ²s", "watch --for 10s"),
        ("watch --for", "watch --for 10s"),
        ("history of Bob!", "'Bob!' is not a valid name for a user"),
        ("outbox burn", "outbox cancel ID"),
        ("logout now", "logout everywhere"),
    ],
)
def test_the_error_for_an_invalid_line_shows_the_correct_form(line, message):
    with pytest.raises(ParseError) as error:
        parse(line)
    assert message in str(error.value)
    assert len(str(error.value)) < 200


@given(
    st.text()
    | st.lists(st.sampled_from([*COMMAND_WORDS, "-n", "--for", "²", "bob@HDFC", '"', "from"])).map(" ".join)
)
@pytest.mark.slow
def test_any_line_is_either_a_command_or_a_parse_error(line):
    try:
        parse(line)
    except ParseError as error:
        assert str(error)  # noqa: PT017 - both results are valid


@pytest.mark.parametrize("line", ["login alice hunter2", "password hunter2", "password old hunter2"])
def test_a_password_typed_after_a_command_is_not_repeated(line):
    """What a script prints may end up in a log."""
    with pytest.raises(ParseError) as error:
        parse(line)
    assert "hunter2" not in str(error.value)
    assert "old" not in str(error.value)


def test_payment_errors_use_the_words_that_the_user_typed():
    with pytest.raises(ValidationError) as error:
        parse_payment("x", ("alice", "bob"), 0, "rupees", "\n")
    message = relabel_fields(str(error.value))
    assert [part.partition(":")[0] for part in message.split("; ")] == [
        "ID", "payer", "payee", "amount", "currency", "memo",
    ]  # fmt: skip
    used = "this payment id was used for another payment: amount_minor has changed; use a new id"
    assert relabel_fields(used) == used.replace("amount_minor", "amount")


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("bal", ["balance"]),
        (" PAY", ["pay", "pay-group", "pay-file", "payment"]),
        ("pay b", []),
        ("pay bob@h", ["bob@HDFC"]),
        ("pay bob@HDFC 1 f", ["from"]),
        ("pay bob@HDFC 1 from ic", ["ICICI"]),
        ("balance h", ["HDFC"]),
        ("balance ", ["of", "HDFC", "ICICI"]),
        ("outbox s", ["send"]),
        ("quit ", []),
    ],
)
def test_a_word_is_completed_to_what_is_valid_there(line, found):
    assert complete(line, ["HDFC", "ICICI"]) == found


def test_every_help_text_fits_one_screen_with_two_prompts_and_the_status_line():
    for text in (OVERVIEW, *TOPICS.values()):
        assert max(map(len, text.splitlines())) <= 80, text
        assert len(text.splitlines()) <= 24 - 3, text


def test_every_command_is_listed_and_explained():
    assert set(TOPICS) == set(COMMAND_WORDS)
    assert set(COMMAND_WORDS) - {word.strip("`,") for word in OVERVIEW.split()} == {"exit"}
