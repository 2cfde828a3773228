"""A recovery without the commit log rescues a payment group whole, or drops it whole."""

from collections import defaultdict
from random import Random
from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.group_ids import is_leg_id, list_leg_ids
from nodes.audit.groups import GroupChecker
from nodes.bank_history.queries import ReadDecisions
from nodes.core.coordinator import RecordConflict
from nodes.core.groups import group_of
from nodes.core.history.records import BankRecords, Chain
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import BY_OPERATOR, Kind, Outcome, Reason
from nodes.recovery.rules import rebuild_decisions, trace_journals
from tests.support.in_process_cluster import BANKS
from tests.support.recovery_site import gains, read_dropped, unshipped
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

KEY = b"k" * 16
LEGS = ("bob@ICICI", 1), ("bob@HDFC", 2), ("bob@SBI", 4)
PAID = {"alice@HDFC": -7, **dict(LEGS)}
IDS = list_leg_ids(KEY, 3)


def rescued(site):
    return site.contents()["gateway"][len(site.before["gateway"]) :]


@pytest.mark.parametrize("missed_by", ["", "SBI", "HDFC SBI", "HDFC ICICI", "ICICI SBI"])
def test_one_posted_leg_commits_the_group_and_a_retry_pays_nothing(site, missed_by):
    with unshipped(site) as nodes:
        nodes.pay_group(*LEGS, key=KEY, missed_by=missed_by)
    site.recover(accept_loss=True)
    assert [(it.transaction.payment_id, it.is_committed) for it in rescued(site)] == [(it, True) for it in IDS]
    with site.running() as nodes:
        assert [answer.replayed for answer in nodes.pay_group(*LEGS, key=KEY)] == [True] * 3
        nodes.answer_inquiries()
    assert gains(site) == PAID


@pytest.mark.parametrize("lost", BANKS)
def test_a_lost_ledger_that_knew_a_payee_undoes_the_legs_at_the_healthy_banks(site, lost):
    with unshipped(site, lost) as nodes:
        nodes.pay_group(*LEGS, key=KEY)
    result = site.recover(accept_loss=True)
    assert (gains(site), rescued(site)) == ({}, [])
    listed = {account for account, _ in read_dropped(result)}
    assert listed >= {account for account in PAID if not account.endswith(lost)}
    with site.running() as nodes:
        nodes.pay_group(*LEGS, key=KEY)
    assert gains(site) == PAID


def test_the_payees_banks_prove_a_group_whose_payers_ledger_is_lost(site):
    with unshipped(site, "HDFC") as nodes:
        nodes.pay_group(("bob@ICICI", 1), ("bob@SBI", 4), key=KEY)
    site.recover(accept_loss=True)
    assert gains(site) == {"alice@HDFC": -5, "bob@ICICI": 1, "bob@SBI": 4}


def test_a_group_whose_money_is_lost_goes_whole_and_with_what_its_payees_have_spent(site):
    alice, bob = site.before["HDFC"]["alice"], site.before["ICICI"]["bob"]
    with unshipped(site, "HDFC") as nodes:
        nodes.pay(50, payer="bob", payer_bank="HDFC", payee_bank="HDFC")
        nodes.pay_group(("bob@ICICI", 20), ("bob@SBI", alice), key=KEY)
        nodes.pay(bob + 20, payer="bob", payer_bank="ICICI", payee_bank="SBI")
        nodes.pay(3, payer_bank="SBI", payee_bank="ICICI")
    site.recover(accept_loss=True)
    assert gains(site) == {"alice@SBI": -3, "bob@ICICI": 3}


@pytest.mark.parametrize("commit", [True, False])
def test_a_group_that_all_banks_hold_is_in_doubt_and_is_resolved_in_one_chain_entry(site, commit):
    with unshipped(site) as nodes:
        nodes.pay_group(*LEGS, key=KEY, missed_by=" ".join(BANKS))
    assert len(site.recover(accept_loss=True).gateway.unknown) == 5
    with site.running() as nodes:
        assert nodes.pay_group(*LEGS, key=KEY) == [RecordConflict(None)]
        assert nodes.resolve(*(UUID(bytes=leg_id) for leg_id in IDS), commit=commit) == ""
        assert len({it.entry for it in run_without_loop(nodes.gateway.store.resolutions())}) == 1
    assert gains(site) == (PAID if commit else {})


def test_a_group_that_one_bank_never_saw_is_declined_and_stays_so(site):
    with unshipped(site) as nodes:
        nodes.pay(1), nodes.pay(1, payer="bob", payer_bank="HDFC", payee_bank="ICICI")
        nodes.pay_group(*LEGS, key=KEY, unavailable="SBI", missed_by="HDFC ICICI")
    assert site.recover(accept_loss=True).gateway.unknown == []
    with site.running() as nodes:
        assert [answer.decision.outcome for answer in nodes.pay_group(*LEGS, key=KEY)] == [Outcome.DECLINED] * 3
        nodes.answer_inquiries()
    assert gains(site) == {}


def test_no_bank_learns_the_reason_that_concerns_another_leg_and_a_ledger_is_rebuilt_without_it(site):
    with site.running() as nodes:
        answers = nodes.pay_group(("bob@HDFC", 1), ("bob@HDFC", 99_999), key=KEY)
        assert [it.decision.reason for it in answers] == [Reason.OTHER_LEG_DECLINED, Reason.INSUFFICIENT_FUNDS]
        page = run_without_loop(ReadDecisions(0, 99).answer(nodes.gateway.store, "HDFC"))
        assert [it.reason for it in page.decisions[-2:]] == [Reason.NONE, Reason.INSUFFICIENT_FUNDS]
    site.suffer(HDFC="lost")
    site.recover()
    assert gains(site) == {}


def test_no_chain_entry_of_a_rescue_ends_inside_a_group(site, monkeypatch):
    monkeypatch.setattr("nodes.recovery.rescue.RECORDS_PAGE", 2)
    with unshipped(site) as nodes:
        for key in (b"a" * 16, b"b" * 16):
            nodes.pay_group(*LEGS, key=key), nodes.pay()
    site.recover(accept_loss=True)
    with site.running() as nodes:
        entries = run_without_loop(nodes.gateway.store.read_chain(0, 999)).entries
    start = len(site.before["gateway"])
    assert {entry.last_sequence - start for entry in entries if entry.last_sequence > start} == {3, 7, 8}


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.exhaustive] * (seed >= 4)) for seed in range(40)]
)
def test_no_loss_splits_a_group_of_a_random_history(site, seed):
    dice, accounts = Random(seed), [f"{user}@{bank}" for user in ("alice", "bob") for bank in BANKS]
    sizes = {}
    with unshipped(site, *dice.sample(BANKS, seed % 3)) as nodes:
        for number in range(12):
            payer, *others = dice.sample(accounts, len(accounts))
            legs = [(dice.choice(others), dice.choice([1, 150, 400])) for _ in range(dice.randint(2, 4))]
            key, missed_by = bytes([number // 2]) * 16, " ".join(dice.sample(BANKS, dice.choice([0, 0, 1, 2, 3])))
            answers = nodes.pay_group(*legs, key=key, payer=payer, missed_by=missed_by)
            if len(answers) > 1 and answers[0].decision.is_committed:
                sizes[group_of(answers[0].decision.transaction.key)] = len(legs)
            if dice.random() < 0.5:
                nodes.answer_inquiries()
    site.recover(accept_loss=True)
    with site.running() as nodes:
        nodes.answer_inquiries()
    committed = defaultdict(int)
    for decision in rescued(site):  # The audit has compared them with the ledgers.
        assert is_leg_id(decision.transaction.payment_id)
        committed[group_of(decision.transaction.key)] += decision.is_committed
    assert all(count in (0, sizes.get(group)) for group, count in committed.items())


def test_the_audit_finds_a_group_that_is_split_anywhere(site):
    with site.running() as nodes:
        legs = [answer.decision for answer in nodes.pay_group(*LEGS, key=KEY)]

    def count_findings(*pages):
        checker = GroupChecker()
        return len([*(finding for page in pages for finding in checker.feed(page)), *checker.finish()])

    assert count_findings(legs[:1], legs[1:]) == 0
    for index, leg in enumerate(legs):
        for wrong in [], [replace(leg, outcome=Outcome.DECLINED)], [replace(leg, decided_at_us=1)]:
            assert count_findings([*legs[:index], *wrong, *legs[index + 1 :]]) == 1


def order_of(**ledgers):
    """Return the payment IDs of the rebuilt decisions on these journal entries and holds, by bank."""
    banks = [
        BankRecords(
            bank,
            [Account("alice", "INR")],
            [record for record in records if isinstance(record, Hold)],
            lambda records=records: iter([[record for record in records if isinstance(record, Entry)]]),
            Chain(lambda: iter(()), lambda: iter(())),
        )
        for bank, records in ledgers.items()
    ]
    traces = sorted(trace_journals(banks), key=lambda trace: trace.key)
    rebuilt = rebuild_decisions(traces, banks, lambda found: sorted(found, key=lambda it: it.sequence))
    return [decision.transaction.payment_id for decision in rebuilt.decisions]


def entry(payment_id, debit, credit, at_us, **fields):
    posted = Entry(payment_id, "alice", 1, 0, Outcome.COMMITTED, Reason.NONE, at_us, debit, credit, 5, "INR")
    return replace(posted, **fields)


def test_a_rescued_group_follows_the_opening_of_a_payee_whose_bank_has_a_fast_clock():
    first, last = list_leg_ids(KEY, 2)
    opening = entry(b"o" * 16, "@paid-in/INR", "bob", 50, initiator=BY_OPERATOR, kind=Kind.OPEN)
    assert order_of(
        HDFC=[entry(first, "alice", "bob", 10), entry(last, "alice", "@SBI/INR", 10)],
        SBI=[opening, entry(last, "@HDFC/INR", "bob", 60)],
    ) == [opening.payment_id, first, last]


def test_a_rescued_group_follows_the_money_that_arrived_between_two_of_its_holds():
    first, last = list_leg_ids(KEY, 2)
    holds = [
        Hold(leg, "alice", 1, "alice", "@SBI/INR", 5, "INR", at_us) for leg, at_us in ((first, 10), (last, 30))
    ]
    funding = entry(b"f" * 16, "bob", "alice", 20, initiator="bob")
    assert order_of(HDFC=[funding, *holds], SBI=[entry(leg, "@HDFC/INR", "bob", 5) for leg in (first, last)]) == [
        funding.payment_id,
        first,
        last,
    ]
