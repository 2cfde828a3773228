"""An API key in place of the password. tests/e2e/test_shell_api_keys.py has scopes, limits and real outages."""

import pytest

from interbank import OutboxState, Unauthenticated
from interbank.api_key_format import api_key_id, new_api_key
from nodes.common.errors import CommandError
from orchestrator.shell.parser import ParseError, parse, parse_user
from orchestrator.shell.repl import _CommandHistory
from tests.support.shell import SessionDriver
from tests.support.timing import wait_until

KEY, OTHER_KEY, BOBS_KEY = new_api_key("alice"), new_api_key("alice"), new_api_key("bob")
PAY = "pay bob@HDFC 1 from ICICI"


@pytest.fixture
def open_shell(tmp_path, closed_at_end):
    """Return a function that opens a shell whose user gives these answers at the password prompt, and no more."""

    def open_shell(*answers):
        remaining = iter(answers)
        shell = closed_at_end(SessionDriver(tmp_path, prompt=lambda _: next(remaining)))
        shell.gateway.api_keys = {KEY, OTHER_KEY, BOBS_KEY}
        return shell

    return open_shell


def test_logout_forgets_a_key_and_says_that_it_has_not_ended(open_shell):
    shell = open_shell(f" {KEY} ", "bob123")
    assert shell.text("login alice") == f"Logged in as alice with the API key {api_key_id(KEY)}."
    assert "is still valid. You can revoke it in the console" in shell.text("logout")
    assert (shell.gateway.api_key_id, shell.gateway.ended) == ("", [])
    shell.do("login bob")
    assert shell.text("logout") == "Logged out bob."


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize(
    ("key", "message"), [(BOBS_KEY, "belongs to bob"), (KEY[:-1], "misspelled")], ids=["bob's", "cut short"]
)
def test_a_key_that_cannot_be_the_users_is_refused_even_during_an_outage(open_shell, key, message, is_down):
    shell = open_shell(key)
    shell.gateway.is_down = is_down
    with pytest.raises(Unauthenticated, match=message):
        shell.do("login alice")
    with pytest.raises(CommandError, match="log in first"):
        shell.do(PAY)


def test_a_login_during_an_outage_is_completed_when_the_gateway_is_back(open_shell):
    shell = open_shell(KEY)
    shell.gateway.is_down = True
    shell.do("login alice")
    assert shell.item(PAY).state is OutboxState.NEVER_SENT
    assert not shell.session.is_logged_in
    shell.gateway.is_down = False
    assert shell.next_outcome().state is OutboxState.COMMITTED
    assert shell.session.is_logged_in


def test_a_key_that_was_revoked_during_an_outage_sends_nothing_and_the_next_key_sends_once(open_shell):
    shell = open_shell(KEY, OTHER_KEY)
    shell.gateway.is_down = True
    shell.do("login alice")
    item = shell.item(PAY)
    shell.gateway.api_keys.remove(KEY)
    shell.gateway.is_down = False
    wait_until(lambda: shell.session.needs_login, "the refusal of the key")
    with pytest.raises(CommandError, match="was revoked; write: login alice"):
        shell.do("balance")
    assert shell.gateway.sent == []
    shell.do("login alice")
    assert shell.next_outcome().state is OutboxState.COMMITTED
    assert shell.gateway.sent == [item.request.payment_id]


def test_a_user_whose_new_passkey_has_ended_the_session_gives_a_key_at_the_prompt(open_shell):
    shell = open_shell("alice123", KEY)
    shell.do("login alice")
    shell.gateway.expire()
    assert shell.item(PAY).state is OutboxState.COMMITTED
    assert shell.session.api_key_id == api_key_id(KEY)


def test_a_refused_password_mentions_api_keys(open_shell):
    with pytest.raises(Unauthenticated, match="is wrong; if you have a passkey, give an API key"):
        open_shell("wrong").do("login alice")


def test_a_password_that_only_begins_like_a_key_is_a_password(open_shell):
    shell = open_shell("ibk_alice_plover")
    shell.gateway.passwords["alice"] = "ibk_alice_plover"
    assert "(customer)" in shell.text("login alice")


@pytest.mark.parametrize("form", ["{}", "login {}", "key revoke {}", PAY + " memo {}", "# {}"])
def test_a_key_in_a_line_is_neither_run_nor_repeated_nor_stored(tmp_path, form):
    line = form.format(BOBS_KEY)  # short enough to be a user's name
    for read in (parse, parse_user):
        with pytest.raises(ParseError, match="must never be part of a command") as refusal:
            read(line)
        assert "ibk_" not in str(refusal.value)
    _CommandHistory(str(tmp_path / "history")).store_string(line)
    assert not (tmp_path / "history").exists()
