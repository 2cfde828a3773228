"""Text written by others cannot control the terminal."""

import pytest

from interbank.sanitize import escape_unprintable, validate_memo
from nodes.audit.reconcile import Finding


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("", ""),
        ("₹5 für Ünal", "₹5 für Ünal"),
        ("\x1b[2Jgone", "\\x1b[2Jgone"),
        ("a\nb\r\tc\0", "a\\nb\\r\\tc\\x00"),
        ("\x9b31m", "\\x9b31m"),
        ("\u202egnp.exe", "\\u202egnp.exe"),
        ("\u0930\u094d\u200d\u092f", "\u0930\u094d\u200d\u092f"),
        ("a\u2067b\u202b", "a\\u2067b\\u202b"),
        ("\u2028", "\\u2028"),
        ("\ud800", "\\ud800"),
    ],
)
def test_unprintable_characters_are_escaped(text, shown):
    assert escape_unprintable(text) == shown


def test_audit_findings_contain_no_control_characters():
    found = Finding("double entry", "SBI", "account \x1b[2Jx has posted 5", (bytes(16), "\x1b[2J"))
    assert "\x1b" not in str(found)


@pytest.mark.parametrize(
    "memo",
    [
        "إيجار\u200f 5",
        "ค่า\u200bเช่า",
        "\u2764\ufe0f\u200d\U0001f525",
        "\U0001f3f4\U000e0067\U000e0062\U000e007f",
        "\U0001fae9 \U0003fff0",  # Unicode 16, and unassigned
        "5\u00a0€\u00ad\uf8ff",
    ],
)
def test_what_people_type_is_a_valid_memo_and_shown_as_it_is(memo):
    validate_memo(memo)
    assert escape_unprintable(memo) == memo


@pytest.mark.parametrize(
    ("character", "name"),
    [("\t", "a tab"), ("\u202e", "right-to-left override"), ("\udc80", "a control character")],
)
def test_a_rejected_memo_names_the_character(character, name):
    with pytest.raises(ValueError, match=rf"{name}\)? at position 2"):
        validate_memo(f"a{character}")
