"""Text written by others cannot control the terminal."""

import pytest

from interbank.sanitize import escape_unprintable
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
        ("\u2028", "\\u2028"),
        ("\ud800", "\\ud800"),
    ],
)
def test_unprintable_characters_are_escaped(text, shown):
    assert escape_unprintable(text) == shown


def test_audit_findings_contain_no_control_characters():
    found = Finding("double entry", "SBI", "account \x1b[2Jx has posted 5", (bytes(16), "\x1b[2J"))
    assert "\x1b" not in str(found)
