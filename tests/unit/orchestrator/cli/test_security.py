"""`cluster user` hashes the password that it is given, unless that is too short."""

import pytest
from click.testing import CliRunner

from nodes.security.passwords import verify_password
from orchestrator.cli.security import hash_password


def test_the_new_password_is_hashed_and_not_the_one_in_the_environment(monkeypatch):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    result = CliRunner().invoke(hash_password, input="new secret\n")
    assert verify_password("new secret", result.output.strip())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_password_from_windows_is_the_same_password(tmp_path, encoding):
    content = "žluťoučký kůň\r\n".encode(encoding)
    (tmp_path / "password").write_bytes(content)
    for arguments in ([], ["--password-file", str(tmp_path / "password")]):
        result = CliRunner().invoke(hash_password, arguments, input=content)
        assert verify_password("žluťoučký kůň", result.output.strip())


def test_a_password_in_a_legacy_encoding_is_rejected():
    result = CliRunner().invoke(hash_password, input="žluťoučký kůň".encode("cp1250"))
    assert "save it as UTF-8" in str(result.exception)


def test_a_short_password_is_rejected():
    result = CliRunner().invoke(hash_password, input="bob1234\n")
    assert (result.exit_code, "at least 8 characters" in result.output) == (1, True)


def test_an_empty_input_is_rejected():
    result = CliRunner().invoke(hash_password)
    assert (result.exit_code, "password" in result.output) == (1, True)
