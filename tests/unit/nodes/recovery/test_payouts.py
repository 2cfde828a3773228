"""After any recovery, a payout whose money may have left is recorded, and cannot get into a second file."""

import shutil
import time
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.closed_loop.payout_resolutions import with_resolution, with_withdrawal
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    Payout,
    PayoutDestination,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    state_of,
)
from nodes.core.closed_loop.recalls import take_back
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id, payout_id_of
from nodes.core.history.step_back import Repair
from nodes.core.ledger import AccountStatus
from nodes.core.models import Kind
from nodes.gateway.services.payments.committed import find_status_change
from nodes.storage.gateway_tables import save_payouts
from orchestrator.backup.report import describe_plan
from tests.support.every_kind import new_id, opening, order
from tests.support.in_process_cluster import OPENING_MINOR
from tests.support.recovery import log_location, open_store
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

HOUR_US = 3600 * 1_000_000
DOWNLOADED = {"downloads": "1 eve\n"}


def save(nodes, *payouts, runs=(), destinations=()):
    run_without_loop(nodes.gateway.store.commit(save_payouts(payouts, runs, destinations)))


def plan(nodes, user="bob", run_id="run", amount_minor=100, **fields):
    save(
        nodes, payout := Payout(new_payout_id(new_id()), run_id, user, "SBI", amount_minor, nodes.now_us, **fields)
    )
    return payout


def move(nodes, payout, kind=Kind.WITHDRAWAL):
    terms = order(kind, payout.user, payout.amount_minor)
    decision = nodes.submit(replace(terms, payment_id=first_payment_id(payout.id, kind))).decision
    assert decision.is_committed
    return decision


def withdraw(nodes, *terms, **fields):
    payout = plan(nodes, *terms, **fields)
    save(nodes, payout := with_withdrawal(payout, move(nodes, payout)))
    return payout


def seal(nodes, run_id="run", **fields):
    times = {"started_at_us": nodes.now_us, "sealed_at_us": nodes.now_us, "payout_count": 1}
    save(nodes, runs=[PayoutRun(run_id, "SBI", 0, "INR", 1, "eve", pain_version="09", **times | fields)])


def ask(nodes, user, set_at_us, requested_at_us=0):
    terms = user, "DE02", "Holder", DestinationSource.MEMBER, set_at_us, user, "SBI"
    save(nodes, destinations=[PayoutDestination(*terms, requested_at_us=requested_at_us)])


def read(site, function):
    with open_store(site.paths["gateway"]) as store:
        return run_without_loop(function(store.tables.payouts))


def load(site, payout):
    return read(site, lambda reader: reader.load(payout.id))


def states(site, *payouts):
    return [found and state_of(found) for found in (load(site, payout) for payout in payouts)]


def account(site, user="bob"):
    """Return what an account at SBI has gained, and whether it is frozen."""
    with open_store(site.paths["SBI"]) as store:
        [found] = run_without_loop(store.load_accounts({user}))
    return found.posted - site.before["SBI"][user], found.status is AccountStatus.FROZEN


def is_frozen_for_a_payout(site):
    with open_store(site.paths["gateway"]) as store:
        last = run_without_loop(find_status_change(store, "bob", "SBI", 2**62))
    return bool(payout_id_of(last.payment_id, Kind.FREEZE))


@contextmanager
def thief(site):
    """Run the nodes after the moment to which `go_back` returns."""
    site.moment_us = time.time_ns() // 1000
    with site.running() as nodes:
        nodes.now_us = site.moment_us + HOUR_US
        yield nodes
        nodes.pay()


def go_back(site):
    result = site.recover(to_us=site.moment_us)
    site.contents()  # which audits the databases
    return result


def test_later_destinations_and_requests_are_erased_and_reported(site):
    with thief(site) as nodes:
        ask(nodes, "alice", 1, nodes.now_us), ask(nodes, "bob", nodes.now_us, nodes.now_us)
    assert go_back(site).step_back.repairs == {Repair.PAYOUT_DESTINATION: ["alice", "bob"]}
    alice, bob = read(site, lambda it: it.destinations())
    assert (bool(alice.iban), alice.requested_at_us, bob.iban, bob.holder) == (True, 0, "", "")


def test_a_later_run_that_nobody_has_downloaded_is_dropped_and_its_requests_are_open_again(site):
    with thief(site) as nodes:
        ask(nodes, "bob", 1)
        payouts = withdraw(nodes, requested_at_us=2), plan(nodes, run_id="plan")
        seal(nodes), seal(nodes, "plan", started_at_us=0, sealed_at_us=0)
    result = go_back(site)
    assert (states(site, *payouts), read(site, lambda it: it.runs())) == ([None, None], [])
    assert (account(site), result.dropped.payouts) == ((0, False), [])
    assert result.step_back.dropped_payout_runs == ["run"]
    assert read(site, lambda it: it.load_destination("bob")).requested_at_us == 2


def test_a_downloaded_run_is_kept_and_its_discarded_payouts_are_in_doubt_and_frozen(site):
    with site.running() as nodes:
        earlier = withdraw(nodes, "alice")
    with thief(site) as nodes:
        later = withdraw(nodes, is_erased=True, sent_date="2027-01-04", sent_entry_id="forged")
        seal(nodes, started_at_us=1, **DOWNLOADED)
    result = go_back(site)
    assert states(site, earlier, later) == [PayoutState.OPEN, PayoutState.IN_DOUBT]
    assert (account(site, "alice"), account(site)) == ((-100, False), (0, True))
    assert (load(site, later).is_erased, load(site, later).sent_date) == (True, "")
    assert read(site, lambda it: it.load_run("run")).downloads == DOWNLOADED["downloads"]
    report = "\n".join(describe_plan(result))
    assert ("bob@SBI" in report, "cluster account" in report) == (True, False)


def test_an_interrupted_run_that_nobody_has_downloaded_can_be_finished_again(site):
    with thief(site) as nodes:
        payout = withdraw(nodes)
        seal(nodes, started_at_us=1)
    go_back(site)
    assert (states(site, payout), account(site)) == ([PayoutState.PLANNED], (0, False))
    assert [run.id for run in read(site, lambda it: it.unsealed_runs())] == ["run"]


@pytest.mark.parametrize("resolution", [PayoutResolution.PUT_BACK, PayoutResolution.PAID_BY_HAND])
def test_a_later_resolution_leaves_its_payout_in_doubt_and_an_earlier_one_stays(site, resolution):
    def resolve(nodes, payout):
        sequence = move(nodes, payout, Kind.DEPOSIT).sequence if resolution is PayoutResolution.PUT_BACK else 1
        save(nodes, with_resolution(payout, resolution, nodes.now_us, "eve", sequence))

    with site.running() as nodes:
        payouts = withdraw(nodes, "alice"), withdraw(nodes)
        seal(nodes), resolve(nodes, payouts[0])
    with thief(site) as nodes:
        resolve(nodes, payouts[1])
    go_back(site)
    assert states(site, *payouts) == [PayoutState[resolution.name], PayoutState.IN_DOUBT]
    assert account(site) == (-100, False)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({}, [PayoutState.OWED, None]), (DOWNLOADED, [PayoutState.REPLACED, PayoutState.IN_DOUBT])],
)
def test_a_claim_that_a_later_run_took_over_is_owed_again_unless_the_file_was_downloaded(site, fields, expected):
    with site.running() as nodes:
        claim = withdraw(nodes, run_id="")
    with thief(site) as nodes:
        successor = plan(nodes, replaces=claim.id, withdrawal_id=claim.withdrawal_id)
        save(nodes, replace(claim, replaced_by=successor.id)), seal(nodes, **fields)
    go_back(site)
    assert (states(site, claim, successor), account(site)) == (expected, (-100, False))


@pytest.mark.parametrize("ending", [Kind.CLOSE, Kind.FREEZE])
def test_a_leavers_account_is_frozen_for_her_payout_but_another_freeze_is_left_alone(site, ending):
    with thief(site) as nodes:
        withdraw(nodes, amount_minor=site.before["SBI"]["bob"]), seal(nodes, **DOWNLOADED)
        assert nodes.submit(order(ending, "bob")).decision.is_committed
    go_back(site)
    assert (account(site), is_frozen_for_a_payout(site)) == ((0, True), ending is Kind.CLOSE)


def test_a_payout_of_a_later_account_is_kept_without_a_freeze(site):
    with thief(site) as nodes:
        assert nodes.submit(opening("carol", OPENING_MINOR)).decision.is_committed
        payout = withdraw(nodes, "carol")
        seal(nodes, **DOWNLOADED)
    assert [doubt.id for doubt in go_back(site).step_back.payouts_in_doubt] == [payout.id]


def test_a_later_part_of_a_debit_is_in_doubt_and_no_longer_counts_as_sent(site):
    with thief(site) as nodes:
        part = withdraw(nodes, run_id="", sent_date="2027-01-04", is_in_doubt=True)
        save(
            nodes, with_resolution(part, PayoutResolution.BANK_PAID, nodes.now_us, "eve", part.withdrawn_sequence)
        )
    go_back(site)
    assert (states(site, part), load(site, part).sent_date, account(site)) == (
        [PayoutState.IN_DOUBT],
        "",
        (0, True),
    )


def test_going_back_twice_undoes_the_resolution_of_a_doubt(site):
    with thief(site) as nodes:
        payout = withdraw(nodes)
        seal(nodes, **DOWNLOADED)
    go_back(site)
    with site.running() as nodes:
        nodes.pay()
    site.back_up("second")
    with thief(site) as nodes:
        move(nodes, replace(payout, amount_minor=0), Kind.UNFREEZE)
        paid = with_withdrawal(replace(payout, is_in_doubt=True), decision := move(nodes, payout))
        save(nodes, with_resolution(paid, PayoutResolution.BANK_PAID, nodes.now_us, "eve", decision.sequence))
    go_back(site)
    assert (states(site, payout), account(site)) == ([PayoutState.IN_DOUBT], (0, True))
    assert is_frozen_for_a_payout(site)


# -- a history whose end is lost ------------------------------------------------


@contextmanager
def forgotten(site, *lost):
    """Run the nodes after a backup, and then recover without the commit log and the ``lost`` ledgers."""
    site.back_up("second")
    with site.running() as nodes:
        yield nodes
    shutil.rmtree(log_location(site.root).folder)
    site.suffer(**dict.fromkeys(("gateway", *lost), "lost"))
    site.result = site.recover(accept_loss=True)


def test_a_rescued_withdrawal_gets_a_record_again(site):
    with forgotten(site) as nodes:
        payouts = withdraw(nodes), withdraw(nodes, "alice")
        seal(nodes, **DOWNLOADED), move(nodes, payouts[1], Kind.DEPOSIT)
    assert states(site, *payouts) == [PayoutState.IN_DOUBT, PayoutState.PUT_BACK]
    assert (load(site, payouts[0]).withdrawal_id, account(site)) == (payouts[0].withdrawal_id, (-100, False))
    assert any("bob@SBI" in line for line in describe_plan(site.result))


@pytest.mark.parametrize("lost", [(), ("SBI",)])
def test_a_plan_that_may_have_been_carried_out_cannot_be_started_again(site, lost):
    with site.running() as nodes:
        payouts = plan(nodes), plan(nodes, "alice")
        seal(nodes, started_at_us=0, sealed_at_us=0)
    with forgotten(site, *lost) as nodes:
        move(nodes, payouts[0])
    assert (states(site, *payouts), read(site, lambda it: it.unsealed_runs())) == ([PayoutState.IN_DOUBT] * 2, [])
    assert bool(load(site, payouts[0]).withdrawal_id) == (not lost)


def test_a_sealed_run_keeps_its_file_but_counts_as_downloaded(site):
    with site.running() as nodes:
        payouts = withdraw(nodes), plan(nodes, run_id="plan")
        seal(nodes), seal(nodes, "plan", started_at_us=0, sealed_at_us=0)
    with forgotten(site) as nodes:
        nodes.pay()
    assert states(site, *payouts) == [PayoutState.OPEN, PayoutState.PLANNED]
    assert {run.id: bool(run.downloads) for run in read(site, lambda it: it.runs())} == {
        "run": True,
        "plan": False,
    }


def test_a_claim_that_a_lost_run_could_have_paid_is_in_doubt(site):
    with site.running() as nodes:
        claims = withdraw(nodes, run_id=""), withdraw(nodes, "alice", run_id="")
        ask(nodes, "bob", 1)
    with forgotten(site) as nodes:
        nodes.pay()
    assert states(site, *claims) == [PayoutState.IN_DOUBT] * 2


@pytest.mark.parametrize("fields", [{}, {"returned_date": "2027-01-05"}])
def test_a_closed_accounts_payout_that_a_lost_run_could_have_replaced_is_in_doubt(site, fields):
    with site.running() as nodes:
        payouts = withdraw(nodes, amount_minor=site.before["SBI"]["bob"], **fields), withdraw(nodes, "alice")
        assert nodes.submit(order(Kind.CLOSE, "bob")).decision.is_committed
        seal(nodes, **DOWNLOADED)
    with forgotten(site) as nodes:
        move(nodes, replace(payouts[1], id=new_payout_id(new_id())))
    assert states(site, *payouts) == [PayoutState.IN_DOUBT, PayoutState.OPEN]


def test_a_recovery_with_the_whole_commit_log_changes_no_payout(site):
    with site.running() as nodes:
        payouts = withdraw(nodes), plan(nodes, "alice")
        seal(nodes, sealed_at_us=0)
    site.suffer(gateway="lost")
    site.recover()
    assert states(site, *payouts) == [PayoutState.OPEN, PayoutState.PLANNED]


def recall(nodes, claim, amount_minor=80):
    """Return a claim as a recall has left it, the part that is taken back, and the rest."""
    save(nodes, *(records := take_back([claim], amount_minor, "reversal", nodes.now_us, "eve")))
    return records


def take_over(nodes, owed, run_id):
    withdrawal = {name: getattr(owed, name) for name in ("withdrawal_id", "withdrawn_sequence", "withdrawn_at_us")}
    payout = plan(nodes, "bob", run_id, owed.amount_minor, replaces=owed.id, **withdrawal)
    save(nodes, replace(owed, replaced_by=payout.id))
    return payout


def owed(site):
    found = read(site, lambda reader: reader.in_states([PayoutState.OWED]))
    assert not any(payout.shortfall_minor for payout in found)
    return sorted(payout.amount_minor for payout in found)


def test_a_step_back_keeps_what_was_taken_back_in_time(site):
    with site.running() as nodes:
        _, taken, _ = recall(nodes, withdraw(nodes, run_id=""))
    with thief(site):
        pass
    go_back(site)
    assert (owed(site), states(site, taken)) == ([20], [PayoutState.TAKEN_BACK])


@pytest.mark.parametrize("was_in_a_run", [False, True])
def test_a_step_back_undoes_a_later_recall_and_owes_the_claim_once(site, was_in_a_run):
    with site.running() as nodes:
        claim = withdraw(nodes, run_id="")
    with thief(site) as nodes:
        if was_in_a_run:
            claim = with_resolution(take_over(nodes, claim, "run"), PayoutResolution.OWED_AGAIN, nodes.now_us)
            seal(nodes)
        recall(nodes, claim)
    go_back(site)
    assert (sum(owed(site)), account(site)) == (100, (-100, False))


def test_a_step_back_before_her_departure_leaves_only_the_paid_rest_in_doubt(site):
    with thief(site) as nodes:
        *_, rest = recall(nodes, withdraw(nodes, run_id=""))
        paid = take_over(nodes, rest, "run")
        seal(nodes, **DOWNLOADED)
    go_back(site)
    doubts = read(site, lambda reader: reader.in_states([PayoutState.IN_DOUBT]))
    assert (owed(site), [(it.id, it.amount_minor) for it in doubts]) == ([], [(paid.id, 20)])


def test_a_claim_that_a_second_run_has_paid_is_not_owed_again_when_the_first_run_is_dropped(site):
    with site.running() as nodes:
        claim = withdraw(nodes, run_id="")
    with thief(site) as nodes:
        put_back = with_resolution(take_over(nodes, claim, "first"), PayoutResolution.OWED_AGAIN, nodes.now_us)
        paid = take_over(nodes, put_back, "second")
        seal(nodes, "first"), seal(nodes, "second", **DOWNLOADED)
    go_back(site)
    assert (owed(site), states(site, paid)) == ([], [PayoutState.IN_DOUBT])


def test_a_lost_end_of_the_history_leaves_only_the_rest_of_a_recalled_claim_in_doubt(site):
    with site.running() as nodes:
        records = recall(nodes, withdraw(nodes, run_id=""))
    with forgotten(site) as nodes:
        nodes.pay()
    assert states(site, *records) == [PayoutState.REPLACED, PayoutState.TAKEN_BACK, PayoutState.IN_DOUBT]
    assert (load(site, records[2]).amount_minor, load(site, records[2]).shortfall_minor) == (20, 0)
