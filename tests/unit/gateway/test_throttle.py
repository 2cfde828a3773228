import math

import grpc
import pytest

from nodes.gateway.auth import login_limiter as throttle
from nodes.gateway.auth.login_limiter import CERTIFICATE, PAIR, USER, LoginLimiter
from nodes.rpc.errors import RpcError
from tests.support.clock import Clock


@pytest.fixture
def gate(clock: Clock) -> LoginLimiter:
    return LoginLimiter(clock)


def is_let_in(gate: LoginLimiter, user: str, thumbprint: str) -> bool:
    try:
        gate.charge(user, thumbprint)
    except RpcError:
        return False
    return True


def count_let_in(gate: LoginLimiter, attempts: list[tuple[str, str]]) -> int:
    return sum(is_let_in(gate, *attempt) for attempt in attempts)


def test_a_guesser_is_stopped_without_locking_the_user_out(gate: LoginLimiter) -> None:
    assert count_let_in(gate, [("alice", "thief")] * 100) == PAIR.failures_max
    assert is_let_in(gate, "alice", "shell")


def test_a_guesser_at_many_users_is_stopped_without_locking_them_out(gate: LoginLimiter) -> None:
    users = [f"user-{number}" for number in range(100)]
    assert count_let_in(gate, [(user, "thief") for user in users]) == CERTIFICATE.failures_max
    assert (
        count_let_in(gate, [(user, "shell") for user in users[: CERTIFICATE.failures_max]])
        == CERTIFICATE.failures_max
    )


def test_many_certificates_guessing_at_one_user_are_stopped(gate: LoginLimiter, clock: Clock) -> None:
    attempts = [("alice", f"thief-{number}") for number in range(100)]
    assert count_let_in(gate, attempts) == USER.failures_max
    assert is_let_in(gate, "bob", "thief-1")
    clock.now_s += USER.melts_s
    assert is_let_in(gate, "alice", "shell")


def test_a_right_password_costs_nothing(gate: LoginLimiter) -> None:
    for _ in range(1000):
        gate.charge("alice", "shell")
        gate.give_back("alice", "shell")
    assert len(gate) == 0


def test_right_passwords_do_not_make_up_for_wrong_ones(gate: LoginLimiter) -> None:
    for _ in range(PAIR.failures_max - 1):
        gate.charge("alice", "shell")
    gate.charge("alice", "shell")
    gate.give_back("alice", "shell")
    assert count_let_in(gate, [("alice", "shell")] * 5) == 1


def test_a_refusal_says_when_to_retry_and_one_attempt_is_allowed_then(gate: LoginLimiter, clock: Clock) -> None:
    count_let_in(gate, [("alice", "shell")] * PAIR.failures_max)
    clock.now_s += 4.5
    with pytest.raises(RpcError) as caught:
        gate.charge("alice", "shell")
    assert caught.value.code == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert caught.value.message == "too many wrong passwords: try again in 11 s"
    assert caught.value.retry_after_s is not None
    assert math.isclose(caught.value.retry_after_s, 10.5)
    clock.now_s += 10.6
    assert count_let_in(gate, [("alice", "shell")] * 5) == 1


def test_a_refused_attempt_adds_no_debt(gate: LoginLimiter, clock: Clock) -> None:
    count_let_in(gate, [("alice", "shell")] * 1000)
    clock.now_s += PAIR.melts_s * PAIR.failures_max
    assert count_let_in(gate, [("alice", "shell")] * 1000) == PAIR.failures_max


def test_memory_is_bounded_and_the_newest_debts_are_kept(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "_DEBTS_MAX", 30)
    gate = LoginLimiter(clock)
    for number in range(100):
        is_let_in(gate, f"user-{number}", f"thumbprint-{number}")
    assert len(gate) == 30
    assert count_let_in(gate, [("user-99", "thumbprint-99")] * 100) == PAIR.failures_max - 1


def test_a_certificate_cannot_push_its_own_debt_out_of_memory(gate: LoginLimiter) -> None:
    count_let_in(gate, [("alice", "thief")] * 100)
    count_let_in(gate, [(f"user-{number}", "thief") for number in range(50_000)])
    assert len(gate) < 100
    assert not is_let_in(gate, "alice", "thief")
