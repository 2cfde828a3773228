"""Which recoveries are reported to webhook endpoints, and what they do to the IDs of events."""

import shutil
from types import SimpleNamespace

import pytest

from interbank.blocking import run_without_loop
from nodes.core.models import Transaction
from nodes.gateway.services.events.feed import read_events
from tests.support.recovery import open_store, read_truncations
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

HOUR_US = 3600 * 1_000_000


def reported_ends(site):
    return [truncation.ends_at_us for truncation in read_truncations(site.paths["gateway"])]


def event_ids(site):
    with open_store(site.paths["gateway"]) as store:
        state = SimpleNamespace(store=store, last_sequence=run_without_loop(store.chain_head()).last_sequence)
        return [event.event_id for event in run_without_loop(read_events("bob", "", 99, state)).events]


def pay(site, hour, amount_minor=1, memo=""):
    """Pay at that hour, with an idempotency key that depends only on the hour, and return the ID of the event."""
    with site.running() as nodes:
        nodes.now_us = hour * HOUR_US
        nodes.submit(Transaction(bytes([hour]) * 16, "alice", "ICICI", "bob", "HDFC", amount_minor, "INR", memo))
    return event_ids(site)[-1]


def go_back(site, hour):
    return site.recover(to_us=hour * HOUR_US + HOUR_US // 2, accept_loss=True).ends_at_us


def lose_all_but_the_backup(site):
    site.lose("state", "commit-log", "logs")
    return site.recover(accept_loss=True).ends_at_us


@pytest.mark.parametrize("lost", ["gateway", "HDFC"])
def test_an_exact_recovery_is_not_reported(site, lost):
    site.suffer(**{lost: "lost"}), site.recover()
    assert reported_ends(site) == []


def test_a_step_back_that_is_undone_is_not_reported(site):
    pay(site, 2), go_back(site, 1), site.recover()
    assert reported_ends(site) == []


@pytest.mark.parametrize("lost", [["logs"], ["logs", "commit-log"]], ids=["a shipped log", "a backup alone"])
def test_a_recovery_that_cannot_rule_out_a_loss_is_reported_once(site, lost):
    site.lose("state", *lost)
    end = site.recover(accept_loss=True).ends_at_us
    site.recover(), site.pay()
    site.lose("state"), site.recover()
    assert reported_ends(site) == [end]


def test_each_of_two_steps_back_is_reported_although_the_second_discards_the_first(site):
    for hour in 1, 2, 3:
        pay(site, hour)
    first = go_back(site, 2)
    pay(site, 4)
    second = go_back(site, 1)
    assert reported_ends(site) == [first, second]
    assert first > second


def test_one_recovery_that_rescues_payments_and_goes_back_reports_the_earlier_end(site):
    shipped = shutil.copytree(site.root / "commit-log", site.root / "shipped")
    pay(site, 1), pay(site, 2)
    site.lose("commit-log", "logs"), site.suffer(gateway="lost")
    shipped.rename(site.root / "commit-log")
    go_back(site, 1)
    assert reported_ends(site) == [site.before["gateway"][-1].decided_at_us]


@pytest.mark.parametrize("recover", [lambda site: go_back(site, 1), lose_all_but_the_backup], ids=["to", "backup"])
def test_no_payment_reuses_the_event_id_of_a_lost_one_and_the_kept_events_keep_theirs(site, recover):
    before, ids = event_ids(site), [pay(site, 2)]
    for difference in {"amount_minor": 2}, {"memo": "another order"}:
        recover(site)
        kept = event_ids(site)
        assert kept
        assert kept == before[: len(kept)]
        ids.append(pay(site, 2, **difference))
    assert len(set(ids)) == 3


def test_a_rescued_payment_keeps_its_event_id_even_after_an_earlier_truncation(site):
    pay(site, 2), go_back(site, 1), pay(site, 2), site.back_up("second"), pay(site, 3, memo="is lost")
    before = event_ids(site)
    site.lose("commit-log", "logs"), site.suffer(gateway="lost")
    assert site.recover(accept_loss=True).gateway.committed == 1
    assert event_ids(site) == before
