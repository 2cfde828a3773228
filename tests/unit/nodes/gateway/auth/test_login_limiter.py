"""The rate limit on failed logins slows guessers without locking users out."""

from contextlib import suppress

import pytest

from nodes.common.scheduling.rate_limits import source_of
from nodes.gateway.auth.login_limiter import (
    CREDIT_INTERVAL_S,
    PER_SOURCE,
    PER_USER,
    PER_USER_AND_SOURCE,
    LoginLimiter,
)
from nodes.rpc.errors import ResourceExhausted

BURST = PER_USER_AND_SOURCE.burst


@pytest.fixture
def limiter(clock):
    return LoginLimiter(clock)


def count_allowed(limiter, attempts):
    allowed = 0
    for user, client in attempts:
        try:
            limiter.charge(user, client)
        except ResourceExhausted:
            continue
        allowed += 1
    return allowed


def test_a_guesser_is_stopped_without_locking_the_user_out(limiter):
    assert count_allowed(limiter, [("alice", "thief")] * 100) == BURST
    limiter.check("alice", "shell")


def test_password_spraying_is_stopped_without_locking_the_users_out(limiter):
    assert count_allowed(limiter, [(f"user-{number}", "thief") for number in range(100)]) == PER_SOURCE.burst
    limiter.check("user-0", "shell")


def test_many_certificates_guessing_at_one_user_are_stopped(limiter, clock):
    assert count_allowed(limiter, [("alice", f"thief-{number}") for number in range(100)]) == PER_USER.burst
    limiter.check("bob", "thief-1")
    clock.now_s += PER_USER.interval_s
    limiter.check("alice", "shell")


def test_guessers_at_many_sources_do_not_keep_a_user_from_a_source_that_was_used_before(limiter):
    limiter.accept("alice", "home")
    count_allowed(limiter, [("alice", f"thief-{number}") for number in range(100)])
    assert count_allowed(limiter, [("alice", "home")] * 100) == BURST


def test_the_addresses_of_one_site_are_one_source():
    assert source_of("2001:db8:1:2::1") == source_of("2001:db8:1:ff::9") != source_of("2001:db8:2::1")
    assert source_of("::ffff:192.0.2.1") == source_of("192.0.2.1") != source_of("::ffff:192.0.2.2")


def test_correct_passwords_neither_count_nor_make_up_for_wrong_ones(limiter):
    count_allowed(limiter, [("alice", "shell")] * (BURST - 1))
    for _ in range(100):
        limiter.accept("alice", "shell")
    assert count_allowed(limiter, [("alice", "shell")] * 5) == 1


def test_an_account_earns_a_sprayer_only_one_guess_in_each_interval(limiter, clock):
    for _ in range(2):
        guesses = 0
        with suppress(ResourceExhausted):
            while guesses < 100:
                limiter.charge(f"user-{guesses}", "thief")
                guesses += 1
                limiter.accept("mallory", "thief")
        assert guesses == PER_SOURCE.burst + 1
        clock.now_s += CREDIT_INTERVAL_S + 1


def test_the_error_says_when_one_more_attempt_is_allowed(limiter, clock):
    count_allowed(limiter, [("alice", "shell")] * BURST)
    clock.now_s += 4.5
    with pytest.raises(ResourceExhausted, match="too many failed login attempts: try again in 11 s") as caught:
        limiter.charge("alice", "shell")
    assert caught.value.retry_after_s == pytest.approx(10.5)
    clock.now_s += 10.6
    assert count_allowed(limiter, [("alice", "shell")] * 5) == 1


def test_a_rejected_attempt_is_not_counted(limiter, clock):
    count_allowed(limiter, [("alice", "shell")] * 1000)
    clock.now_s += PER_USER_AND_SOURCE.interval_s * BURST + 1
    assert count_allowed(limiter, [("alice", "shell")] * 1000) == BURST


def test_a_certificate_cannot_evict_its_own_bucket(limiter, clock):
    count_allowed(limiter, [("alice", "thief")] * 100)
    count_allowed(limiter, [(f"user-{number}", "thief") for number in range(11_000)])
    clock.now_s += 2 * PER_SOURCE.interval_s
    assert count_allowed(limiter, [("alice", "thief")]) == 0
