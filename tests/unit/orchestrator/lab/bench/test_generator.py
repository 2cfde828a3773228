"""The load generator's account pairs, and the windows of its samples."""

from collections import Counter
from itertools import islice, permutations

import pytest

from orchestrator.lab.bench import generator
from orchestrator.lab.bench.generator import CallStyle, GeneratorConfig, Samples

BANKS = ["AA", "BB", "CC"]


def make_config(payees):
    return GeneratorConfig("localhost:1", None, "secret", "INR", BANKS, ["ann"], payees, CallStyle.UNARY, 1)


def test_every_payment_is_counted_but_only_commits_in_the_window_are_measured(monkeypatch):
    samples = Samples()
    for now_s, outcome, sent_s, payments in [
        (100.0, "committed", 99.0, 1),
        (101.25, "committed", 101.0, 3),
        (101.5, "failed: ABORTED", 101.0, 1),
        (101.75, "committed", 101.625, 1),
        (102.0, "committed", 101.9, 1),
    ]:
        with monkeypatch.context() as patch:
            patch.setattr(generator.time, "monotonic", lambda now_s=now_s: now_s)
            samples.record(outcome, sent_s, payments)
    window = samples.window(101.0, 102.0)
    assert samples.outcomes == {"committed": 6, "failed: ABORTED": 1}
    assert window.latencies_ms == pytest.approx([125, 250, 250, 250])
    assert window.timeline == [0, 0, 3, 0, 0, 0, 0, 1, 0, 0]
    assert window.payments_per_s == 4


def test_a_payer_pays_every_payee_between_all_pairs_of_different_banks():
    pairs = [(*a.split("@"), *b.split("@")) for a, b in islice(make_config(3).account_pairs("ann"), 600)]
    assert {(payer, payee) for payer, _, payee, _ in pairs} == {("ann", f"payee-{number}") for number in range(3)}
    assert {(source, target) for _, source, _, target in pairs} == set(permutations(BANKS, 2))


def test_without_payees_each_account_receives_what_it_pays():
    paid, received = zip(*islice(make_config(0).account_pairs("ann"), 9), strict=True)
    assert Counter(paid) == Counter(received) == {f"ann@{bank}": 3 for bank in BANKS}


def test_the_configuration_does_not_show_the_password():
    assert "secret" not in repr(make_config(0))
