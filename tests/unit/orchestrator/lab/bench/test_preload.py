"""A preloaded history is in the databases as if the payments had been made, and passes the audit."""

import shutil
import time
from collections import Counter
from contextlib import closing

import pytest
from click.testing import CliRunner

from interbank.blocking import run_without_loop
from nodes.core.models import Kind
from nodes.gateway.logs.transaction_log import TransactionLog
from orchestrator.admin.money.audit import audit_files, bank_databases
from orchestrator.config.cluster_yaml import load_config
from orchestrator.lab.bench.history import DAY_US, NEEDLE_AMOUNT_MINOR, NEEDLE_DECLINE_KEY, NEEDLES_US
from orchestrator.lab.bench.preload import main
from tests.support.history import write_declarations
from tests.support.recovery import open_store

pytestmark = pytest.mark.slow

PAYMENTS = 3000
OPENINGS = {"shop": {"HDFC": 10**9}, "alice": {"ICICI": 10**10}, "bob": {"SBI": 10**10}, "rare": {"SBI": 10**9}}


def preload(folder, *options):
    return CliRunner().invoke(main, [f"--config={folder / 'cluster.yaml'}", *options], catch_exceptions=False)


def audit(folder):
    config = load_config(folder / "cluster.yaml")
    return audit_files(config.database("gateway"), bank_databases(config, {}))


def read_decisions(folder):
    with open_store(folder / "state" / "gateway.db") as gateway:
        return run_without_loop(gateway.read_decisions(0, 10 * PAYMENTS))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    write_declarations(folder, OPENINGS)
    done = preload(folder, "--payees=50", f"--payments={PAYMENTS}")
    assert done.exit_code == 0, done.output
    return folder


def test_the_audit_finds_nothing_wrong(folder):
    report = audit(folder)
    assert report.findings == []
    assert report.decisions > PAYMENTS
    assert report.money["INR"].paid_in == report.money["INR"].customers == 22 * 10**9


def test_the_history_is_two_years_of_a_shop_with_checkout_refunds_and_text_keys(folder):
    decisions = read_decisions(folder)
    transactions = [decision.transaction for decision in decisions]
    kinds = Counter(transaction.kind for transaction in transactions)
    assert all(
        kinds[kind] > 1 for kind in (Kind.REFUND, Kind.CAPTURE, Kind.CHARGE, Kind.REQUEST_EXPIRY, Kind.SETTLEMENT)
    )
    assert sum(bool(transaction.request_key) for transaction in transactions) > PAYMENTS / 4
    assert all(transaction.key_text for transaction in transactions if not transaction.initiator.startswith("@"))
    times_us = [decision.decided_at_us for decision in decisions]
    assert times_us == sorted(times_us)
    assert times_us[0] + 700 * DAY_US < times_us[-1] <= time.time_ns() // 1000


def test_each_needle_is_the_only_match_in_the_merchants_history(folder):
    decisions = [decision for decision in read_decisions(folder) if decision.is_visible_to("shop")]
    needles = [
        decision for decision in decisions if decision.decided_at_us < decisions[0].decided_at_us + NEEDLES_US // 2
    ]
    assert all(
        ("rare" in (other.transaction.payer, other.transaction.payee)) <= (other in needles) for other in decisions
    )
    assert [needle.transaction.key_text for needle in decisions if not needle.is_committed] == [NEEDLE_DECLINE_KEY]
    assert sum(decision.transaction.kind is Kind.VOID for decision in decisions) == 1
    assert sum(decision.transaction.amount_minor == NEEDLE_AMOUNT_MINOR for decision in decisions) == 1


def test_the_gateway_has_nothing_to_catch_up_at_its_first_start(folder):
    log = folder / "logs" / "transactions.json"
    lines = log.read_bytes()
    with open_store(folder / "state" / "gateway.db") as gateway, closing(TransactionLog(log)) as transactions:
        run_without_loop(transactions.open(gateway))
        assert (
            run_without_loop(gateway.totals()).sequence
            == run_without_loop(gateway.chain_head()).last_sequence
            == lines.count(b"\n")
        )
    assert log.read_bytes() == lines


def test_a_second_run_extends_the_history_and_refunds_payments_of_the_first(folder, tmp_path):
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    earlier = {decision.transaction.key for decision in read_decisions(tmp_path)}
    assert preload(tmp_path, "--payments=1000").exit_code == 0
    added = [decision.transaction for decision in read_decisions(tmp_path)[len(earlier) :]]
    assert any(transaction.kind is Kind.REFUND and transaction.reference in earlier for transaction in added)
    report = audit(tmp_path)
    assert report.findings == []
    assert report.decisions > len(earlier) + 1000


def test_a_history_needs_three_customers(tmp_path):
    write_declarations(tmp_path, {"shop": {"HDFC": 100}, "alice": {"SBI": 100}})
    done = preload(tmp_path, "--payments=1")
    assert done.exit_code == 1
    assert "needs a merchant and two more customers" in done.output


def test_without_payments_only_the_payees_accounts_are_opened(tmp_path):
    write_declarations(tmp_path, OPENINGS)
    assert preload(tmp_path, "--payees=3").exit_code == 0
    with open_store(tmp_path / "state" / "gateway.db") as store:
        assert run_without_loop(store.registry.read_holders("SBI", "", 9)) == ["payee-0", "payee-1", "payee-2"]
    with open_store(tmp_path / "state" / "SBI.db") as store:
        assert run_without_loop(store.count_customers()) == 3
