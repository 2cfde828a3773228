"""Parsers are linear. Each input is so long that a quadratic one would run into the suite's timeout."""

from contextlib import suppress

import pytest

from interbank.errors import _from_connection_failure
from interbank.sanitize import escape_formula, escape_unprintable
from interbank.tls import PRIVATE_KEY_BLOCK
from nodes.common.errors import ConfigError
from nodes.security.passwords import validate_new_password
from nodes.security.tls import read_forwarded_peer
from nodes.telemetry import log_reader
from orchestrator.config.strict_yaml import YamlDocument
from orchestrator.config.users_json import parse_users
from orchestrator.shell.parser import ParseError, parse

LENGTH = 2_000_000


@pytest.mark.parametrize(
    ("read", "start", "repeated"),
    [
        (lambda text: _from_connection_failure(text, "HDFC", ""), "", "a"),
        (lambda text: PRIVATE_KEY_BLOCK.findall(text.encode()), "", "-----BEGIN PRIVATE KEY-----"),
        (read_forwarded_peer, "", ';Cert="'),
        (escape_formula, ";", ' "'),
        (escape_unprintable, "", "abcdefg\x1b"),
        (validate_new_password, "", "\u0301\u0316"),
        (lambda text: parse_users(text, "INR", file="users.json"), '{"users": ', "9"),
        (YamlDocument, "", "- "),
        (parse, "pay ", "'abcdef "),
        (parse, "statement ", "at HDFC in UTC "),
    ],
)
def test_a_long_hostile_text_is_read_or_refused(read, start, repeated):
    with suppress(ValueError, ParseError, ConfigError):
        read(start + repeated * (LENGTH // len(repeated)))


def test_a_log_line_of_many_blocks_is_read_backwards(tmp_path, monkeypatch):
    monkeypatch.setattr(log_reader, "_BLOCK_BYTES", 1)
    (path := tmp_path / "HDFC.log").write_text(f"a\n{'b' * LENGTH}\ncc\n")
    assert [len(line.text) for line in log_reader.read_reversed(path, "HDFC")] == [2, LENGTH, 1]
