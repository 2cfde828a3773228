"""A late response to a login does not undo a logout, and a session shows no secret."""

import pytest

from interbank.session import Session, SessionState
from interbank.v1 import payment_pb2 as pb


def log_in(state, previous, *, renew=True):
    request, response = pb.LoginRequest(password="secret"), pb.LoginResponse(user="alice", token="secret")
    state.accept_login(previous, request, response, renew=renew)
    return state.current


@pytest.mark.parametrize("renew", [True, False])
def test_a_login_that_is_answered_during_a_logout_does_not_undo_it(renew):
    state = SessionState()
    session = log_in(state, state.current, renew=renew)
    with state.logging_out(everywhere=False):
        log_in(state, session, renew=renew)
    assert state.current == Session()


def test_a_printed_session_shows_neither_token_nor_password():
    printed = repr(log_in(SessionState(), Session()))
    assert "alice" in printed
    assert "secret" not in printed


@pytest.mark.parametrize(
    ("renew", "renewal"), [(True, pb.LoginRequest(user="alice", password="new")), (False, None)]
)
@pytest.mark.slow
def test_a_session_is_renewed_with_the_new_password_and_only_if_that_was_wanted(renew, renewal):
    state, request = SessionState(), pb.LoginRequest(password="old", new_password="new")
    state.accept_login(state.current, request, pb.LoginResponse(user="alice"), renew=renew)
    assert state.renewal(state.current) == renewal
