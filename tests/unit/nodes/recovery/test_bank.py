"""A bank's database that is lost or an old copy is rebuilt from the gateway's decisions."""

import shutil
from datetime import UTC
from uuid import uuid4

import pytest

from interbank.blocking import run_without_loop
from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Coordinator, Request
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import HashChain
from nodes.core.history.replay import RecoveryError
from nodes.core.models import BY_OPERATOR, THE_BANK, DecisionMessage, Kind, Prepare, Reason, Transaction
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.batch import Begin, GatewayState, Voted
from nodes.storage import database_at
from nodes.storage.copy import current_totals
from nodes.storage.errors import DAMAGE_REMEDY, DatabaseError
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.support import stored_records
from tests.support.databases import alter, flip_bit, rehash_chain
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import (
    commit_resolution,
    declare_accounts,
    declare_in_file,
    log_location,
    logging_commits,
    open_store,
    rebuild_bank,
    rebuild_gateway,
    recover_files,
    refuse_losses,
)

pytestmark = pytest.mark.slow

OPENING = {"alice": OPENING_MINOR, "bob": OPENING_MINOR}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Stop a cluster whose HDFC database was copied after the first of its payments, while it held two more.

    Alice's last payment takes everything that she has there. It needs every payment before it, in their order.
    """
    folder = tmp_path_factory.mktemp("original")
    cluster = InProcessCluster(folder)
    declare_accounts(cluster.gateway.store, OPENING, cluster.gateway.chain)
    cluster.pay(600, payer_bank="HDFC", payee_bank="ICICI")
    paid, declined = (cluster.pay(amount_minor, missed_by="HDFC").bytes for amount_minor in (5, 99_999))
    cluster.copy_database("HDFC", folder / "copy.db")
    cluster.send(
        "HDFC",
        [],
        [DecisionMessage(paid, "alice", 1, commit=True), DecisionMessage(declined, "alice", 1, commit=False)],
    )
    cluster.pay(900, payer="bob", payee_bank="HDFC")
    cluster.pay(20, payer="bob", payer_bank="HDFC", payee_bank="HDFC")
    cluster.pay(1320, payer_bank="HDFC", payee_bank="SBI")
    cluster.pay(99_999, payer_bank="HDFC")
    cluster.pay(30, payer_bank="SBI", payee_bank="ICICI")
    cluster.stop()
    return cluster


@pytest.fixture
def cluster(original, tmp_path):
    shutil.copy(original.paths["gateway"].with_name("copy.db"), tmp_path)
    return original.copy(tmp_path)


def lose(cluster, *banks):
    for bank in banks or ("HDFC",):
        cluster.paths[bank].unlink()


def put_back_old_copy(cluster, bank="HDFC"):
    shutil.copy(cluster.paths[bank].with_name("copy.db"), cluster.paths[bank])


def recover(cluster, bank="HDFC", opening=OPENING, **options):
    return rebuild_bank(cluster.paths, bank, opening, **options)


def read_accounts(cluster, bank="HDFC"):
    with database_at(cluster.paths[bank]).read_bank(bank) as ledger:
        accounts = ledger.accounts
    sums = {account.name: (account.posted, account.held) for account in accounts}
    return {name: found for name, found in sums.items() if any(found)}


def findings(cluster):
    return sorted(str(found) for found in cluster.audit().findings)


def handshake(cluster, bank="HDFC"):
    """Return why the gateway would refuse a bank; empty if it would not."""
    with open_store(cluster.paths["gateway"]) as decisions, open_store(cluster.paths[bank]) as store:
        totals = run_without_loop(current_totals(decisions, UTC))
        coordinator = Coordinator(epoch=1, last_sequence=totals.sequence, timeout_ms=0, totals=totals)
        gateway = GatewayState(coordinator, HashChain(run_without_loop(decisions.chain_head())), decisions)
        state, divergence = run_without_loop(bank_batch.load_state(bank, store)), DivergenceCheck()
        challenge = run_without_loop(divergence.challenge(gateway, bank))
        head = run_without_loop(store.chain_entry(challenge.to_proto().number))
        checkpoint, posted = (
            run_without_loop(store.newest_checkpoint("gateway")),
            run_without_loop(store.newest_posted()),
        )
        response = pb.CompareHeadsResponse(
            entry=head_to_proto(head) if head else None,
            peer_checkpoint=pb.ChainHead(number=checkpoint.number, hash=checkpoint.hash) if checkpoint else None,
            knows_committed=not challenge.committed
            or run_without_loop(bank_batch.knows_committed(state, challenge.committed)),
            posted=key_to_proto(posted) if posted else None,
        )
        return run_without_loop(divergence.check(gateway, bank, challenge, response))


def open_accounts(cluster, **opening_minor):
    with open_store(cluster.paths["HDFC"]) as store:
        run_without_loop(
            bank_batch.open_accounts(
                run_without_loop(bank_batch.load_state("HDFC", store)), opening_minor, "INR", 5
            )
        )


def commit_payment(cluster, payment):
    """Pass a payment of any shape through a running cluster."""
    prepares = cluster.process_batch([Begin([Request(payment, None)])]).prepares
    votes = [Voted(bank, cluster.send(bank, each, []), [], cluster.now_us) for bank, each in prepares.items()]
    for bank, decisions in cluster.process_batch(votes).decision_messages.items():
        cluster.send(bank, [], decisions)


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_every_balance_is_restored_and_the_gateway_accepts_the_bank_again(cluster, is_old):
    before = read_accounts(cluster)
    lose(cluster)
    if is_old:
        put_back_old_copy(cluster)
        assert "`cluster recover HDFC`" in handshake(cluster)
    result = recover(cluster)
    assert read_accounts(cluster) == before
    assert (result.committed, result.declined, result.in_doubt) == ((4, 2, 0) if is_old else (5, 2, 0))
    assert (result.opened, result.opened_minor) == ((0, 0) if is_old else (2, 2 * OPENING_MINOR))
    assert handshake(cluster) == ""
    report = cluster.audit()
    assert report.findings == []
    assert report.money["INR"].is_conserved
    [recovery] = report.recoveries
    assert (recovery.actor, recovery.reason, recovery.node) == ("eve", "disk lost", "HDFC")
    assert recovery.summary == "HDFC's ledger was rebuilt from the gateway's decisions"
    assert list(recovery.superseded()) == ["HDFC"]


def test_two_banks_that_were_lost_together_are_recovered_one_after_the_other(cluster):
    before = [read_accounts(cluster, bank) for bank in ("HDFC", "SBI")]
    lose(cluster, "HDFC", "SBI")
    recover(cluster, "SBI")
    recover(cluster, "HDFC")
    assert [read_accounts(cluster, bank) for bank in ("HDFC", "SBI")] == before
    assert findings(cluster) == []


def test_a_bank_that_is_lost_again_is_recovered_again(cluster, tmp_path):
    lose(cluster)
    recover(cluster)
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    before = read_accounts(cluster)
    lose(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []
    assert len(cluster.audit().recoveries) == 2


def test_a_copy_that_lacks_only_the_last_payment_is_noticed_and_gets_it_back(cluster, tmp_path):
    again = InProcessCluster(tmp_path)
    again.copy_database("HDFC", tmp_path / "young.db")
    again.pay(7)
    again.stop(flush_checkpoints=False)
    before = read_accounts(cluster)
    shutil.move(tmp_path / "young.db", cluster.paths["HDFC"])
    assert "it lacks payment" in handshake(cluster)
    assert recover(cluster).committed == 1
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


# -- holds in an old copy ---------------------------------------------------------


def hold(cluster, bank, epoch, amount_minor):
    """Have an old copy hold a payment that alice once wanted to make from there to SBI."""
    payment = Transaction(uuid4().bytes, "alice", bank, "bob", "SBI", amount_minor, "INR", "")
    with open_store(cluster.paths[bank]) as store:
        state = run_without_loop(bank_batch.load_state(bank, store))
        received = bank_batch.Received([Prepare(payment, epoch)], [True], [], None)
        run_without_loop(bank_batch.process_batch(state, [received], 7, lambda _: None))
    return payment


def test_money_held_for_an_undecided_payment_is_free_for_the_payments_made_since(cluster):
    """Otherwise there would be too little money to replay a payment that was committed since."""
    before = read_accounts(cluster)
    put_back_old_copy(cluster)
    hold(cluster, "HDFC", 1, 400)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_money_held_for_a_payment_is_free_where_the_gateways_rebuilt_decline_names_only_the_other_bank(tmp_path):
    cluster = InProcessCluster(tmp_path)
    declined = cluster.pay(900, payer_bank="SBI", unavailable="HDFC", missed_by="SBI")
    cluster.copy_database("SBI", tmp_path / "copy.db")
    for bank in ("HDFC", "SBI"):
        cluster.send(bank, [], [DecisionMessage(declined.bytes, "alice", 1, commit=False)])
    cluster.pay(OPENING_MINOR, payer_bank="SBI")
    cluster.stop()
    before = read_accounts(cluster, "SBI")
    lose(cluster, "gateway")
    rebuild_gateway(cluster.paths)
    put_back_old_copy(cluster, "SBI")
    recover(cluster, "SBI")
    assert read_accounts(cluster, "SBI") == before
    assert findings(cluster) == []


def test_the_hold_of_an_older_attempt_is_posted_for_the_attempt_that_committed(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.stop()
    payment = hold(cluster, "HDFC", 1, 900)
    shutil.copy(cluster.paths["HDFC"], tmp_path / "copy.db")
    again = InProcessCluster(tmp_path)
    commit_payment(again, payment)
    again.stop()
    before = read_accounts(cluster)
    assert before["alice"] == (100, 0)
    put_back_old_copy(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_a_hold_that_needs_a_heuristic_decision_is_kept(cluster, tmp_path):
    again = InProcessCluster(tmp_path)
    unknown = again.pay(9, missed_by="HDFC ICICI")
    again.copy_database("HDFC", tmp_path / "newer.db")
    again.pay(5)
    again.stop()
    lose(cluster, "gateway")
    rebuild_gateway(cluster.paths)
    shutil.copy(tmp_path / "newer.db", cluster.paths["HDFC"])
    assert recover(cluster).in_doubt == 1
    assert handshake(cluster) == ""
    last = InProcessCluster(tmp_path)
    assert last.resolve(unknown, commit=True) == ""
    last.stop()
    assert findings(cluster) == []


def test_a_heuristic_commit_of_another_attempt_than_the_decided_one_is_replayed(cluster, tmp_path):
    """The gateway had served from an old copy, and declined a payment of which banks held a later attempt."""
    again = InProcessCluster(tmp_path)
    payment_id = again.pay(9, payee_bank="HDFC", unavailable="HDFC").bytes
    prepare = Prepare(Transaction(payment_id, "alice", "ICICI", "bob", "HDFC", 9, "INR", ""), 5)
    commit_resolution(
        again.gateway.store,
        again.gateway.chain,
        Resolution(payment_id, "alice", 5, True, "eve", "the shop has delivered", 5),
    )
    for bank in ("HDFC", "ICICI"):
        again.send(bank, [prepare], [])
        again.send(bank, [], [DecisionMessage(payment_id, "alice", 5, commit=True)])
    again.stop()
    before = read_accounts(cluster)
    lose(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


# -- both recoveries --------------------------------------------------------------


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_the_gateway_is_recovered_from_a_recovered_ledger(cluster, tmp_path, is_old):
    lose(cluster)
    recover(cluster)
    again = InProcessCluster(tmp_path)
    again.copy_database("gateway", tmp_path / "gateway-copy.db")
    again.pay(7, payer_bank="HDFC", payee_bank="SBI")
    again.stop()
    lose(cluster, "gateway")
    if is_old:
        shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    rebuild_gateway(cluster.paths)
    assert findings(cluster) == []
    assert [each.node for each in cluster.audit().recoveries] == (["HDFC"] if is_old else []) + ["gateway"]
    # A ledger rebuilt from the rebuilt decisions is the same again.
    before = read_accounts(cluster)
    lose(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []
    assert handshake(cluster) == ""


def make_cluster_with_late_clock(tmp_path, late_us):
    """Return a cluster in which the clock of one bank, SBI, is behind all others."""
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = 1_000_000_000
    cluster.clock_lag_us["SBI"] = late_us
    return cluster


def assert_both_recoveries_work(cluster):
    before = read_accounts(cluster)
    lose(cluster, "gateway")
    rebuild_gateway(cluster.paths)
    lose(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_both_recoveries_work_although_the_banks_clocks_differ(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 60_000_000)
    cluster.pay(600)
    cluster.pay(OPENING_MINOR + 600, payer="bob", payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    assert_both_recoveries_work(cluster)


def test_both_recoveries_work_if_money_moved_in_a_cycle_while_the_clocks_differed(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI")
    cluster.pay(2 * OPENING_MINOR, payer="bob", payer_bank="ICICI", payee_bank="HDFC")
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    assert_both_recoveries_work(cluster)


def test_both_recoveries_work_although_a_bank_received_a_decision_late(tmp_path):
    """Its journal and that of the other bank contradict each other."""
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    first = cluster.pay(OPENING_MINOR, payer="bob", payer_bank="HDFC", payee_bank="SBI", missed_by="SBI")
    cluster.pay(OPENING_MINOR)
    cluster.pay(OPENING_MINOR, payer="bob", payer_bank="HDFC", payee_bank="SBI")
    cluster.send("SBI", [], [DecisionMessage(first.bytes, "bob", 1, commit=True)])
    cluster.stop()
    assert_both_recoveries_work(cluster)


def test_a_rebuilt_decision_spends_no_money_that_is_held_for_a_payment_in_doubt(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI", missed_by="HDFC ICICI")
    cluster.copy_database("HDFC", tmp_path / "copy.db")
    cluster.pay(500, payer="bob", payer_bank="ICICI", payee_bank="HDFC")
    cluster.pay(500, payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    before = read_accounts(cluster)
    lose(cluster, "gateway")
    rebuild_gateway(cluster.paths)
    put_back_old_copy(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_both_recoveries_work_although_the_clock_was_set_back_between_two_starts(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = 1_000_000_000
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="SBI")
    cluster.pay(2 * OPENING_MINOR, payer="bob", payer_bank="SBI", payee_bank="HDFC")
    cluster.stop()
    again = InProcessCluster(tmp_path)  # whose clock starts over
    again.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI")
    again.stop()
    assert_both_recoveries_work(cluster)


def test_a_gateway_copy_older_than_a_recovered_ledger_is_rolled_forward_from_it(cluster, tmp_path):
    shutil.copy(cluster.paths["gateway"], tmp_path / "gateway-copy.db")
    lose(cluster)
    recover(cluster)
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    assert rebuild_gateway(cluster.paths).committed == 1
    assert findings(cluster) == []


# -- a crash between the two writes -----------------------------------------------


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_a_recovery_that_crashes_before_the_gateway_records_it_can_be_repeated(cluster, monkeypatch, is_old):
    before = read_accounts(cluster)
    lose(cluster)
    if is_old:
        put_back_old_copy(cluster)

    def die(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr("nodes.recovery.roll_forward.record_ledger", die)
        with pytest.raises(KeyboardInterrupt):
            recover(cluster)
    assert "`cluster recover HDFC`" in handshake(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before
    assert handshake(cluster) == ""
    assert findings(cluster) == []


# -- errors, with nothing changed --------------------------------------------------


def assert_refused(cluster, message, **options):
    declare_in_file(cluster.paths["gateway"], options.get("opening", OPENING))
    paths = [path for path in cluster.paths.values() if path.exists()]
    before = [path.read_bytes() for path in paths]
    with pytest.raises((RecoveryError, DatabaseError), match=message):
        recover(cluster, **options)
    assert [path.read_bytes() for path in paths] == before
    assert list(cluster.paths["gateway"].parent.glob("*re*cover*")) == []


def test_a_database_that_is_up_to_date_is_left_alone(cluster):
    before = [path.read_bytes() for path in cluster.paths.values()]
    assert recover(cluster) is None
    assert [path.read_bytes() for path in cluster.paths.values()] == before


def test_a_dry_run_changes_nothing(cluster):
    lose(cluster)
    before = cluster.paths["gateway"].read_bytes()
    preview = recover(cluster, dry_run=True)
    assert not cluster.paths["HDFC"].exists()
    assert cluster.paths["gateway"].read_bytes() == before
    assert recover(cluster) == preview


def test_the_old_copy_is_kept(cluster, tmp_path):
    put_back_old_copy(cluster)
    before = cluster.paths["HDFC"].read_bytes()
    result = recover_files(cluster.paths)
    [kept] = tmp_path.glob("HDFC.db*before*")
    assert result.databases["HDFC"].previous == str(kept)
    assert kept.read_bytes() == before


def test_opening_balances_that_do_not_cover_the_payments_are_refused(cluster):
    lose(cluster)
    message = (
        r"6\.00 INR from alice@HDFC to bob@ICICI, was committed, but HDFC declines it now \(insufficient funds"
    )
    assert_refused(cluster, message, opening={**OPENING, "alice": 500})
    assert_refused(cluster, message, opening={"bob": OPENING_MINOR})


def test_an_account_that_the_registry_does_not_list_gets_its_money_back(cluster, tmp_path):
    open_accounts(cluster, cafe=0)
    again = InProcessCluster(tmp_path)
    again.submit(Transaction(b"c" * 16, "alice", "ICICI", "cafe", "HDFC", 7, "INR", ""))
    again.stop()
    lose(cluster)
    assert "cafe@HDFC" in recover(cluster).next_steps("HDFC")[0]
    assert (read_accounts(cluster)["cafe"], findings(cluster)) == ((7, 0), [])


@pytest.mark.parametrize("bank", ["HDFC", "SBI"])
def test_a_gateway_database_older_than_any_banks_checkpoint_needs_more_than_yes(cluster, tmp_path, bank):
    shutil.copy(cluster.paths["gateway"], tmp_path / "gateway-copy.db")
    again = InProcessCluster(tmp_path)
    for _ in range(3):
        again.pay(7, payer_bank="HDFC", payee_bank="SBI")
    again.stop()
    shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    lose(cluster, *(other for other in BANKS if other != bank))
    assert_refused(cluster, "ledgers reach further", confirm=refuse_losses)


def test_no_ledger_is_rebuilt_from_a_gateway_that_has_no_accounts_yet(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    cluster.stop()
    lose(cluster)
    with pytest.raises(RecoveryError, match="does not list the accounts yet"):
        recover_files(cluster.paths)
    assert not cluster.paths["HDFC"].exists()


def test_an_altered_opening_balance_in_the_registry_does_not_reach_a_ledger(cluster):
    alter(cluster.paths["gateway"], "UPDATE user_record SET record = replace(record, ':1000', ':9000')")
    lose(cluster)
    plan = []
    assert_refused(cluster, "--backup", opening=dict.fromkeys(OPENING, 9000), announce=plan.append)
    assert any(line.startswith("gateway: damaged") and "were altered" in line for line in plan)
    assert not any(DAMAGE_REMEDY in line for line in plan), "the operator is already following that advice"


def test_no_ledger_can_be_rebuilt_without_the_gateways_database_and_log(cluster):
    lose(cluster, "HDFC", "gateway")
    assert_refused(cluster, "--backup")
    assert not cluster.paths["gateway"].exists()


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (["UPDATE journal SET amount_minor = 5 WHERE amount_minor = 600"], "posted it as ₹0.05 from alice"),
        (
            [
                "INSERT INTO journal (payment_id, payer, epoch, outcome, reason, debit_account, credit_account,"
                " amount_minor, currency, at_us) VALUES (zeroblob(16), 'bob', 1, 2, 0, 'bob', '@SBI/INR', 7, 'INR', 9)",
                "UPDATE chain_entry SET last_sequence = last_sequence + 1"
                " WHERE number = (SELECT max(number) FROM chain_entry)",
            ],
            "of bob, which the gateway did not commit",
        ),
    ],
    ids=["a payment", "a payment more"],
)
def test_tampering_in_an_old_copy_is_not_taken_over(cluster, statements, message):
    """The chain and the accounts of the copy were rebuilt to match it."""
    put_back_old_copy(cluster)
    path = cluster.paths["HDFC"]
    sides = "(credit_account = name) - (debit_account = name)"
    fold = f"UPDATE account SET posted = (SELECT sum(amount_minor * ({sides})) FROM journal WHERE outcome = 2)"
    alter(path, "INSERT INTO account VALUES ('@SBI/INR', 'INR', 0, 0, 0, 1, 0)", *statements, fold)
    rehash_chain(path, "HDFC")
    assert_refused(cluster, message)


@pytest.mark.parametrize(
    ("node", "index"), [("gateway", "decision_by_payment"), ("HDFC", "journal_by_transaction")]
)
def test_a_forged_index_that_only_a_check_of_the_whole_file_finds_is_not_used(cluster, monkeypatch, node, index):
    """A node does not check all of a large file when it opens it."""
    monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    before, log = read_accounts(cluster), log_location(cluster.paths["gateway"].parent)
    with open_store(cluster.paths["gateway"]) as store, logging_commits(store, log):
        put_back_old_copy(cluster)
    flip_bit(cluster.paths[node], index, b"alice")
    step = recover_files(cluster.paths, log).databases[node]
    assert (step.state, step.source) == ("damaged", "empty")
    assert (read_accounts(cluster), findings(cluster)) == (before, [])


def test_accounts_that_a_copy_has_opened_since_must_be_in_the_registry(cluster, monkeypatch):
    monkeypatch.setattr("nodes.bank.roll_forward.RECORDS_PAGE", 1)
    put_back_old_copy(cluster)
    open_accounts(cluster, carol=70)
    assert_refused(
        cluster, "opened the account of carol with a balance that differs from the declared opening balance"
    )
    recover(cluster, opening={**OPENING, "carol": 70})
    assert read_accounts(cluster)["carol"] == (70, 0)


def test_an_empty_database_created_after_the_loss_does_not_set_the_opening_balances(cluster):
    """It opened the accounts as users.json had them then."""
    before = read_accounts(cluster)
    lose(cluster)
    open_accounts(cluster, alice=5)
    assert_refused(cluster, "differs from the declared opening balance")
    lose(cluster)
    assert recover(cluster).opened == 2
    assert read_accounts(cluster) == before


# -- afterwards -------------------------------------------------------------------


def test_the_old_database_is_refused_when_it_is_put_back(cluster, tmp_path):
    shutil.copy(cluster.paths["HDFC"], tmp_path / "before.db")
    lose(cluster)
    recover(cluster)
    shutil.copy(tmp_path / "before.db", cluster.paths["HDFC"])
    assert "its chain was" in handshake(cluster)
    assert any(message.startswith("checkpoint: HDFC: its chain was") for message in findings(cluster))


def test_an_old_gateway_database_is_detected_by_the_recovered_ledger(cluster, tmp_path):
    shutil.copy(cluster.paths["gateway"], tmp_path / "before.db")
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    lose(cluster)
    recover(cluster)
    shutil.copy(tmp_path / "before.db", cluster.paths["gateway"])
    assert any(
        "gateway: its chain was truncated: HDFC has a checkpoint of entry" in message
        for message in findings(cluster)
    )


def test_a_chain_that_is_rewritten_after_the_recovery_is_detected(cluster):
    lose(cluster)
    recover(cluster)
    alter(cluster.paths["HDFC"], "UPDATE journal SET at_us = at_us + 1")
    rehash_chain(cluster.paths["HDFC"], "HDFC")
    assert "its chain was rewritten" in handshake(cluster)
    assert any(message.startswith("checkpoint: HDFC: its chain was rewritten") for message in findings(cluster))


def test_decisions_are_replayed_in_order_across_batches(cluster, monkeypatch):
    before = read_accounts(cluster)
    monkeypatch.setattr("nodes.storage.copy.RECORDS_PAGE", 2)
    lose(cluster)
    recover(cluster)
    assert read_accounts(cluster) == before


def test_a_recovery_does_not_open_an_account_that_the_ceiling_kept_out(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.banks["HDFC"].participant.ceiling_minor = 2 * OPENING_MINOR
    opening = Transaction(
        uuid4().bytes, THE_BANK, "HDFC", "carol", "HDFC", 1, "INR", "", Kind.OPEN, None, BY_OPERATOR
    )
    assert cluster.submit(opening).decision.reason is Reason.BALANCE_LIMIT_EXCEEDED
    cluster.stop()
    before = read_accounts(cluster)
    lose(cluster)
    recover(cluster, opening={**OPENING, "carol": 1})
    assert read_accounts(cluster) == before


def test_an_opening_balance_that_the_lost_ledger_had_refused_is_not_recovered(tmp_path):
    cluster, declared = InProcessCluster(tmp_path), 10 * OPENING_MINOR
    opening = Transaction(
        uuid4().bytes, THE_BANK, "HDFC", "bob", "HDFC", declared, "INR", "", Kind.OPEN, None, BY_OPERATOR
    )
    assert not cluster.submit(opening).decision.is_committed
    cluster.pay()
    cluster.stop()
    lose(cluster)
    with pytest.raises(RecoveryError, match="account of bob with a different balance"):
        recover(cluster, opening={**OPENING, "bob": declared})


@pytest.mark.parametrize(("kind", "amount_minor"), [(Kind.WITHDRAWAL, 5), (Kind.FREEZE, 0)])
def test_a_committed_change_of_an_account_shows_that_a_lost_ledger_was_built_in(tmp_path, kind, amount_minor):
    """A bank whose empty accounts have no decision declines their OPENs, like a bank with its own ledger."""
    cluster = InProcessCluster(tmp_path)
    run_without_loop(cluster.banks["SBI"].store.close())
    cluster.paths["SBI"].unlink()
    store = run_without_loop(database_at(cluster.paths["SBI"]).open_bank("SBI"))
    run_without_loop(stored_records.open_accounts(store, alice=0, bob=0))
    cluster.banks["SBI"] = run_without_loop(bank_batch.load_state("SBI", store))
    cluster.pay(20, payee_bank="SBI")

    def order(kind, payer, payee, amount_minor):
        fields = uuid4().bytes, payer, "SBI", payee, "SBI", amount_minor, "INR", "why", kind
        return cluster.submit(Transaction(*fields, other_initiator=BY_OPERATOR)).decision.reason

    assert order(Kind.OPEN, THE_BANK, "bob", 0) is Reason.ACCOUNT_EXISTS
    assert order(kind, "bob", THE_BANK, amount_minor) is Reason.NONE
    cluster.stop()
    cluster.paths["SBI"].unlink()
    assert not rebuild_bank(cluster.paths, "SBI", {"alice": 0, "bob": 0}).has_own_ledger
