"""Any history can be recovered from any part of its log and its ledgers, and taken back to any moment."""

import os
from itertools import chain
from random import Random

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.coordinator import Decided
from nodes.core.follow_ons import capture_of, expiry_of, refund_of, void_of
from nodes.core.kinds import GATEWAY_ONLY
from nodes.core.mandates import revocation_of, termination_of
from nodes.core.models import BY_OPERATOR, Kind, Outcome
from nodes.core.payment_requests import cancellation_of, request_expiry_of
from nodes.core.validation import format_payment_id
from nodes.storage import database_at
from tests.support.checkout import TERMS, approval, charge, request
from tests.support.every_kind import DEADLINE_US, authorization, close, new_id, opening, order, payment, settle
from tests.support.in_process_cluster import BANKS
from tests.support.recovery import log_location
from tests.support.recovery_site import original as original
from tests.support.recovery_site import read_dropped
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

START_US = 1_000_000_000
"""A time after everything that the fixture `site` has done."""


class History:
    """Interleaves random stories. A story yields transactions, and ends when one of them is declined."""

    def __init__(self, nodes, random):
        self.nodes, self.random = nodes, random
        self.accounts = [(user, bank) for user in ("alice", "bob") for bank in BANKS]

    def write(self, steps):
        kinds = [*[self.pay] * 3, self.authorize, self.ask, self.subscribe, self.join, self.administer]
        nodes, random, stories = self.nodes, self.random, []
        nodes.now_us = START_US
        for _ in range(steps):
            if random.random() < 0.1:
                window = close(nodes)
                if random.random() < 0.8:
                    settle(nodes, window)
            if len(stories) < 3:
                stories.append(random.choice(kinds)())
            transaction = next(story := random.choice(stories), None)
            answer = transaction and nodes.submit(transaction)
            if not (isinstance(answer, Decided) and answer.decision.is_committed):
                stories.remove(story)
        for transaction in filter(None, [next(story, None) for story in (*stories, self.pay())]):
            nodes.submit(transaction, missed_by=" ".join(random.sample(BANKS, random.randint(1, 3))))

    def route(self, transaction):
        (payer, payer_bank), (payee, payee_bank) = self.random.sample(self.accounts, 2)
        return replace(transaction, payer=payer, payer_bank=payer_bank, payee=payee, payee_bank=payee_bank)

    def pay(self):
        yield (paid := self.route(payment(self.random.randint(10, 1200))))
        if self.random.random() < 0.4:
            yield refund_of(paid, new_id(), self.random.choice([5, None]))

    def authorize(self):
        is_expired = self.random.random() < 0.2
        yield (held := self.route(authorization(self.random.randint(200, 900), 1 if is_expired else DEADLINE_US)))
        if is_expired:
            yield expiry_of(held, 2)
        elif self.random.random() < 0.3:
            yield void_of(held, new_id(), BY_OPERATOR)
        else:
            yield (captured := capture_of(held, new_id(), 150))
            yield refund_of(captured, new_id(), 5)

    def ask(self):
        is_expired = self.random.random() < 0.2
        yield (asked := request(300, deadline_us=1 if is_expired else DEADLINE_US))
        endings = [cancellation_of(asked, 1), *(approval(asked, bank) for bank in BANKS)]
        yield request_expiry_of(asked, 1) if is_expired else self.random.choice(endings)

    def subscribe(self):
        yield (asked := request(self.random.choice([0, 5]), TERMS))
        yield (granted := approval(asked, self.random.choice(BANKS), now_us=self.nodes.now_us))
        yield (charged := charge(self.nodes, granted, 60))
        yield refund_of(charged, new_id(), 5)
        yield (revocation := revocation_of(granted, "alice", 1))
        yield termination_of(revocation, 1)

    def join(self):
        user, bank = f"user{self.nodes.now_us}", self.random.choice(BANKS)
        yield opening(user, self.random.choice([0, 500]), bank)
        self.accounts.append((user, bank))
        yield replace(payment(50), payee=user, payee_bank=bank)
        [account] = run_without_loop(self.nodes.banks[bank].store.load_accounts([user]))
        yield replace(payment(account.posted or 1), payer=user, payer_bank=bank)
        yield replace(order(Kind.CLOSE, user), payer_bank=bank, payee_bank=bank)

    def administer(self):
        user, bank = self.random.choice(self.accounts)
        for kind, minor in ((Kind.DEPOSIT, 500), (Kind.FREEZE, 0), (Kind.UNFREEZE, 0), (Kind.WITHDRAWAL, 900)):
            yield replace(order(kind, user, minor), payer_bank=bank, payee_bank=bank)


def read_commits(site, until_us=2**62):
    """Return the terms of each commit that concerns a bank, by payment ID, after a full audit."""
    return {
        format_payment_id(terms.payment_id): (
            terms.kind,
            terms.payer,
            terms.payee,
            terms.banks,
            terms.amount_minor,
        )
        for decision in site.contents()["gateway"]
        if decision.is_committed
        and decision.decided_at_us <= until_us
        and (terms := decision.transaction).kind not in GATEWAY_ONLY
    }


def read_postings(site, bank):
    with database_at(site.paths[bank]).read_bank(bank) as ledger:
        return [
            (bank, format_payment_id(entry.payment_id))
            for entry in chain.from_iterable(ledger.entries())
            if entry.payment_id and entry.outcome is Outcome.COMMITTED
        ]


@pytest.mark.parametrize("seed", [4, 8, 16, 40, 73, 80])
def test_every_posting_of_a_surviving_ledger_is_either_recovered_or_listed(site, seed):
    random, location = Random(seed), log_location(site.root)
    [segment] = location.folder.glob("*.log")
    shipped_bytes = segment.stat().st_size
    with site.running() as nodes:
        History(nodes, random).write(60)
    lost, truth = random.sample(BANKS, random.choice([0, 1, 1, 1, 2, 2, 3])), read_commits(site)
    postings = [posting for bank in BANKS if bank not in lost for posting in read_postings(site, bank)]
    os.truncate(segment, random.randint(shipped_bytes, segment.stat().st_size))
    location.delete_heads(), site.suffer(**dict.fromkeys(("gateway", *lost), "lost"))
    site.lose(*random.choice([[], ["backups"]]))

    listed, recovered = read_dropped(site.recover(accept_loss=True), ("bank", "payment_id")), read_commits(site)
    assert recovered == {payment_id: truth[payment_id] for payment_id in recovered}
    assert set(listed) == {(bank, payment_id) for bank, payment_id in postings if payment_id not in recovered}
    assert lost or not listed
    site.pay()
    assert site.recover().recovered == []


@pytest.mark.parametrize("seed", [1])
def test_a_step_back_to_each_moment_lists_the_later_commits_and_can_be_undone(site, seed):
    with site.running() as nodes:
        History(nodes, Random(seed)).write(8)
    decisions, truth = site.contents()["gateway"], read_commits(site)
    for to_us in (decision.decided_at_us for decision in decisions if decision.decided_at_us > START_US):
        kept, listed = read_commits(site, to_us), read_dropped(site.recover(to_us=to_us), ["payment_id"])
        found = read_commits(site)
        assert set(chain(*listed)) == {
            key for key in truth.keys() - found.keys() if truth[key][0] is not Kind.TERMINATION
        }
        assert {key: terms for key, terms in found.items() if key in kept} == kept
        assert {found[key][0] for key in found.keys() - kept.keys()} <= {Kind.VOID, Kind.FREEZE}
        site.recover()
        assert site.contents()["gateway"] == decisions
