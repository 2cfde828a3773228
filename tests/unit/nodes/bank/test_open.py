"""An OPEN creates its account when it commits, and not before: at the bank, in audits and in recoveries."""

from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.audit.checks import audit, check_journal
from nodes.bank import batch
from nodes.core.consent import TokenClaims, fingerprint, has_consent
from nodes.core.ledger import Account, Ledger, check_accounts
from nodes.core.models import BY_OPERATOR, Consent, DecisionMessage, Kind, Prepare, Reason, Transaction
from nodes.storage import database_at
from nodes.storage.sqlite import history_index
from tests.support.banks import open_bank
from tests.support.every_kind import new_id, opening, order
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster
from tests.support.recovery import rebuild_bank, rebuild_gateway

PRELOADED = dict.fromkeys(("alice", "bob"), OPENING_MINOR)


@pytest.fixture
def cluster(tmp_path):
    return InProcessCluster(tmp_path)


def pay(payer: str, payee: str, amount_minor: int = 1) -> Transaction:
    return Transaction(new_id(), *payer.split("@"), *payee.split("@"), amount_minor, "INR", "")


def reason_of(cluster, transaction) -> Reason:
    return cluster.submit(transaction).decision.reason


def balances(cluster) -> dict[str, int]:
    """Return those of the customers at SBI."""
    accounts = run_without_loop(cluster.banks["SBI"].store.read_accounts("", 99))
    return {each.name: each.posted for each in accounts if each.is_customer}


def restart(cluster, *lost, accounts=PRELOADED) -> InProcessCluster:
    """Stop the cluster, recover the nodes that are ``lost``, require a clean audit, and start it."""
    cluster.stop()
    for node in lost:
        cluster.paths[node].unlink()
        rebuild_gateway(cluster.paths) if node == "gateway" else rebuild_bank(cluster.paths, node, accounts)
    assert cluster.audit().findings == []
    restarted = InProcessCluster(cluster.paths["gateway"].parent)
    restarted.now_us = cluster.now_us
    return restarted


@pytest.mark.parametrize("amount_minor", [0, 70])
def test_an_opened_account_pays_and_is_paid_and_its_opening_counts_towards_nothing(cluster, amount_minor):
    assert not reason_of(cluster, opening("carol", amount_minor))
    totals = cluster.gateway.coordinator.totals
    assert not any([totals.flows, totals.net_debit, totals.spent])
    assert not reason_of(cluster, pay("alice@HDFC", "carol@SBI", 5))
    assert not reason_of(cluster, pay("carol@SBI", "bob@HDFC", amount_minor + 4))
    assert balances(restart(cluster))["carol"] == 1


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("amount_minor", [0, 70])
def test_a_held_open_shows_no_account_even_after_a_restart_and_an_abort_leaves_none(cluster, amount_minor, commit):
    held = opening("carol", amount_minor)
    if commit:
        cluster.submit(held, missed_by="SBI")
    else:
        cluster.send("SBI", [Prepare(held, 1)], [])
    for _ in range(2):
        assert not run_without_loop(batch.open_accounts(cluster.banks["SBI"], {"carol": 1}, "INR", 1))
        assert balances(cluster) == PRELOADED
        assert reason_of(cluster, pay("alice@HDFC", "carol@SBI")) is Reason.PAYEE_ACCOUNT_NOT_FOUND
        assert reason_of(cluster, order(Kind.FREEZE, "carol")) is Reason.PAYER_ACCOUNT_NOT_FOUND
        assert reason_of(cluster, opening("carol", amount_minor)) is Reason.ABORTED_BY_BANK
        cluster = restart(cluster)
    cluster.send("SBI", [], [DecisionMessage(*held.key, 1, commit)])
    assert balances(cluster).get("carol") == (amount_minor if commit else None)
    assert reason_of(cluster, opening("carol", 9)) is (Reason.OPENING_BALANCE_DIFFERS if commit else Reason.NONE)
    restart(cluster)


def test_a_held_open_survives_the_eviction_of_cached_accounts(cluster, monkeypatch):
    monkeypatch.setattr(Ledger, "_CACHED_ACCOUNTS_MAX", -9)
    assert not reason_of(cluster, opening("carol", 7))
    assert balances(cluster)["carol"] == 7


@pytest.mark.parametrize(
    ("user", "amount_minor", "reason"),
    [
        ("alice", OPENING_MINOR, Reason.ACCOUNT_EXISTS),
        ("alice", OPENING_MINOR - 1, Reason.OPENING_BALANCE_DIFFERS),  # its balance now
        ("alice", 0, Reason.OPENING_BALANCE_DIFFERS),
        ("closed", 0, Reason.ACCOUNT_EXISTS),
        ("closed", 1, Reason.OPENING_BALANCE_DIFFERS),
    ],
)
def test_an_account_that_exists_is_recognized_by_its_opening_balance(cluster, user, amount_minor, reason):
    run_without_loop(batch.open_accounts(cluster.banks["SBI"], {"closed": 0}, "INR", 1))
    assert not reason_of(cluster, order(Kind.CLOSE, "closed"))
    assert not reason_of(cluster, pay("alice@SBI", "bob@SBI"))
    assert reason_of(restart(cluster), opening(user, amount_minor)) is reason


async def vote(state, *transactions, decisions=()) -> list[Reason]:
    prepares, responses = [Prepare(each, 1) for each in transactions], []
    event = batch.Received(prepares, [True] * len(prepares), list(decisions), None)
    await batch.process_batch(state, [event], 1, responses.append)
    return [each.reason for each in responses[0].votes]


async def test_a_ledger_with_only_empty_accounts_has_their_currency(tmp_path):
    state = await open_bank(tmp_path, alice=0)
    in_dollars = [replace(opening(user, 0, "HDFC"), currency="USD") for user in ("alice", "carol")]
    assert await vote(state, *in_dollars) == [Reason.CURRENCY_MISMATCH] * 2


async def test_the_first_open_that_commits_sets_the_currency(tmp_path):
    state = await open_bank(tmp_path)
    aborted, first, dollars = (replace(opening("bob", 1, "HDFC"), currency=each) for each in ("USD", "INR", "USD"))
    assert await vote(state, aborted, opening("carol", 1, "HDFC")) == [Reason.NONE, Reason.ABORTED_BY_BANK]
    assert await vote(state, first, decisions=[DecisionMessage(*aborted.key, 1, False)]) == [Reason.NONE]
    committed = [DecisionMessage(*first.key, 1, True)]
    assert await vote(state, replace(dollars, payee="carol"), decisions=committed) == [Reason.CURRENCY_MISMATCH]
    assert state.participant.ledger.opened == 1


@pytest.mark.parametrize("initiator", [BY_OPERATOR, "carol"])
def test_only_an_operator_may_open_an_account(initiator):
    transaction = replace(opening("carol", 5), other_initiator=initiator)
    consent = Consent("", fingerprint(transaction), 1)
    assert has_consent(transaction, consent, TokenClaims(initiator, 0, 2)) == (initiator == BY_OPERATOR)


def test_the_audit_finds_an_account_that_is_opened_twice_or_too_early(cluster):
    cluster.submit(opening("carol", 0))
    cluster.submit(opening("dave", 0), missed_by="SBI")
    cluster.stop()
    with database_at(cluster.paths["SBI"]).read_bank("SBI") as ledger:
        *preloaded, opened = [entry for page in ledger.entries() for entry in page]
        twice = replace(ledger, entries=lambda: iter([[*preloaded, replace(opened, credit_account="bob")]]))
        assert "journal entry 3 opens the account of bob a second time" in [
            each.message for each in check_journal(twice)
        ]
        [error] = check_accounts([*ledger.accounts, Account("dave", "INR")], ledger.holds, None)
        assert error == "account dave exists, but a hold is about to open it"


def test_the_audit_passes_without_a_bank_that_has_only_opened_accounts(cluster, monkeypatch):
    monkeypatch.setattr(history_index, "_MERGE_THRESHOLD", 1)  # so that the audit compares the stored histories
    cluster.submit(opening("carol", 70))
    cluster.pay()
    cluster.stop()
    gateway, hdfc, icici, _ = map(database_at, cluster.paths.values())
    with gateway.read_gateway() as records, hdfc.read_bank("HDFC") as one, icici.read_bank("ICICI") as other:
        assert audit(records, [one, other]).findings == []


@pytest.mark.parametrize("accounts", [PRELOADED, PRELOADED | {"carol": 70, "dave": 0}], ids=["unlisted", "listed"])
@pytest.mark.parametrize("lost", [("SBI",), ("gateway",), ("gateway", "SBI")], ids=" ".join)
def test_a_recovery_opens_each_account_once(cluster, lost, accounts):
    opens = [opening("carol", 70), opening("dave", 0), opening("alice", OPENING_MINOR)]
    for transaction in (*opens, pay("carol@SBI", "dave@SBI", 20)):
        cluster.submit(transaction)
    cluster = restart(cluster, *lost, accounts=accounts)
    assert balances(cluster) == PRELOADED | {"carol": 50, "dave": 20}
    answers = [cluster.submit(each) for each in opens]
    assert [each.decision.reason for each in answers] == [Reason.NONE, Reason.NONE, Reason.ACCOUNT_EXISTS]
    assert all(each.replayed for each in answers)


@pytest.mark.parametrize("amount_minor", [0, 70])
def test_an_open_in_doubt_when_the_gateway_is_lost_can_be_resolved(cluster, amount_minor):
    cluster.submit(held := opening("carol", amount_minor), missed_by="SBI")
    cluster = restart(cluster, "gateway")
    assert cluster.resolve(UUID(bytes=held.payment_id), commit=True, payer=BY_OPERATOR) == ""
    assert balances(restart(cluster, "SBI"))["carol"] == amount_minor


def test_a_bank_is_rebuilt_although_a_rebuilt_gateway_has_a_credit_before_the_open(cluster):
    late = cluster.submit(pay("alice@HDFC", "bob@SBI"), missed_by="HDFC").decision
    cluster.submit(opening("carol", 0))
    cluster.submit(pay("alice@HDFC", "carol@SBI"))
    cluster.send("HDFC", [], [DecisionMessage(*late.transaction.key, late.epoch, True)])
    cluster = restart(cluster, "gateway", "SBI")
    assert run_without_loop(cluster.gateway.store.read_decisions(0, 9))[-1].transaction.kind is Kind.OPEN
    assert balances(cluster)["carol"] == 1
