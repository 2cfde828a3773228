"""`cluster user` hashes the password that it is given, unless that is too short."""

from click.testing import CliRunner

from nodes.security.passwords import verify_password
from orchestrator.cli.security import hash_password


def test_the_new_password_is_hashed_and_not_the_one_in_the_environment(monkeypatch):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    result = CliRunner().invoke(hash_password, input="new secret\n")
    assert verify_password("new secret", result.output.strip())


def test_a_short_password_is_rejected():
    result = CliRunner().invoke(hash_password, input="bob1234\n")
    assert (result.exit_code, "at least 8 characters" in result.output) == (1, True)


def test_an_empty_input_is_rejected():
    result = CliRunner().invoke(hash_password)
    assert (result.exit_code, "password" in result.output) == (1, True)
