"""A gateway database that is lost or an old copy is rebuilt from the banks' ledgers, without guessing."""

import shutil

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Decided, RecordConflict, Request
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.history.records import ClientReceipt
from nodes.core.history.replay import RecoveryError
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.ledger import LedgerChanges
from nodes.core.models import AttemptKey, Contradiction, DecisionMessage, Outcome, Prepare, Reason, Transaction
from nodes.core.users.registry import StoredPassword
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.gateway.batch import begin_epoch
from nodes.storage.errors import DatabaseError
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from nodes.storage.registry_tables import RegistryWrites
from tests.support.databases import alter, rehash_chain
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import commit_resolution, declare_in_file, open_store, rebuild_gateway, recover_files

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Stop a cluster whose gateway database was copied after the first of its payments."""
    folder = tmp_path_factory.mktemp("original")
    cluster = InProcessCluster(folder)
    cluster.first = cluster.pay()
    cluster.copy_database("gateway", folder / "copy.db")
    cluster.second = cluster.pay(7)
    cluster.half = cluster.pay(8, missed_by="HDFC")
    cluster.declined = cluster.pay(99_999)
    cluster.lost = cluster.pay(9, missed_by="HDFC ICICI")
    cluster.stop()
    return cluster


@pytest.fixture
def cluster(original, tmp_path):
    shutil.copy(original.paths["gateway"].with_name("copy.db"), tmp_path)
    return original.copy(tmp_path)


def put_back_old_copy(cluster):
    shutil.move(cluster.paths["gateway"].with_name("copy.db"), cluster.paths["gateway"])


def recover(cluster, **options):
    return rebuild_gateway(cluster.paths, **options)


def recover_despite(cluster, bank):
    """Require that a recovery from the old copy rebuilds the bank's ledger as damaged, and return the reason."""
    put_back_old_copy(cluster)
    declare_in_file(cluster.paths["gateway"], dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    result = recover_files(cluster.paths)
    step = result.databases[bank]
    assert (step.state, step.source, result.gateway.epoch, cluster.audit().findings) == ("damaged", "empty", 1, [])
    return step.detail


def findings(cluster):
    return sorted(str(found) for found in cluster.audit().findings_and_warnings)


def resend(store, payment_id, amount_minor, memo="rent"):
    """Return the answer that a client gets when it repeats a payment of alice's."""
    coordinator = run_without_loop(begin_epoch(store, timeout_ms=1000)).coordinator
    for name in BANKS:
        coordinator.connect(name, [], {})
    payment = Transaction(payment_id.bytes, "alice", "ICICI", "bob", "HDFC", amount_minor, "INR", memo)
    coordinator.begin(Request(payment, "client"), run_without_loop(store.load_decisions([payment.key])))
    [(_, answer)] = coordinator.take_effects().answers["client"]
    return answer


def send(cluster, bank, prepares=(), decisions=()):
    """Have a stopped bank process one more message."""
    with open_store(cluster.paths[bank]) as store:
        state = run_without_loop(bank_batch.load_state(bank, store))
        received = bank_batch.Received(prepares, [True] * len(prepares), decisions, None)
        run_without_loop(bank_batch.process_batch(state, [received], 7, lambda _: None))


def add_checkpoint_at_hdfc(cluster, head):
    with open_store(cluster.paths["HDFC"]) as store:
        chain = HashChain(run_without_loop(store.chain_head()))
        chain.add_checkpoint("gateway", head)
        chain.flush_checkpoints()
        run_without_loop(store.commit(LedgerChanges(), chain.take_changes()))


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_posted_payments_are_committed_those_held_everywhere_unknown_the_rest_declined(cluster, is_old):
    cluster.paths["gateway"].unlink()
    if is_old:
        put_back_old_copy(cluster)
    result = recover(cluster)
    assert (result.committed, result.declined, result.epoch) == (2 if is_old else 3, 1, 1)
    lost = f"payment {cluster.lost} of alice"
    assert result.unknown == [f"{lost}: {bank} holds it for epoch 1" for bank in ("HDFC", "ICICI")]
    message = "on record: nothing: the gateway's records of it were lost"
    assert findings(cluster) == [
        f"warning: gateway: {lost}: {bank} holds it for epoch 1; {message}" for bank in ("HDFC", "ICICI")
    ]
    [recovery] = cluster.audit().recoveries
    assert (recovery.actor, recovery.reason) == ("eve", "disk lost")

    with open_store(cluster.paths["gateway"]) as store:
        for payment_id, amount_minor in ((cluster.first, 100), (cluster.second, 7), (cluster.half, 8)):
            answer = resend(
                store, payment_id, amount_minor, "" if is_old and payment_id == cluster.first else "rent"
            )
            assert isinstance(answer, Decided)
            assert (answer.decision.outcome, answer.replayed) == (Outcome.COMMITTED, True)
            assert resend(store, payment_id, 5) == IdempotencyConflict("amount_minor")
        declined = resend(store, cluster.declined, 99_999).decision
        assert (declined.outcome, declined.reason) == (Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)
        assert isinstance(resend(store, cluster.lost, 9), RecordConflict)


@pytest.mark.parametrize(
    ("forgery", "message"),
    [
        (
            f"UPDATE peer_checkpoint SET number = {2**56} WHERE entry = (SELECT max(entry) FROM peer_checkpoint)",
            "chain entry",
        ),
        (f"UPDATE journal SET epoch = {2**56} WHERE epoch > 0", "epoch"),
    ],
)
def test_a_compromised_bank_cannot_exhaust_the_gateways_counters(cluster, forgery, message):
    alter(cluster.paths["HDFC"], forgery)
    rehash_chain(cluster.paths["HDFC"], "HDFC")
    assert f"{message} {2**56}" in recover_despite(cluster, "HDFC")


@pytest.mark.parametrize(
    "forgery",
    [
        f"at_us = {2**62}",
        "payer = 'x' || char(27, 34, 10)",
        "reason = 99",
        "kind = 99",
        "reference_id = x'00', reference_payer = 'bob'",
    ],
)
def test_a_compromised_bank_cannot_insert_an_impossible_record(cluster, forgery):
    alter(cluster.paths["ICICI"], f"UPDATE journal SET {forgery} WHERE outcome = {Outcome.DECLINED}")
    rehash_chain(cluster.paths["ICICI"], "ICICI")
    assert "a bank would never write" in recover_despite(cluster, "ICICI")


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_a_heuristic_decision_after_the_recovery_is_final_for_the_payer_too(cluster, tmp_path, commit):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    again = InProcessCluster(tmp_path)
    half = AttemptKey(cluster.half.bytes, "alice", 1)
    held = AttemptKey(cluster.lost.bytes, "alice", 1)
    recorded = run_without_loop(again.gateway.store.load_decisions([held.key, half.key]))
    assert again.gateway.coordinator.answer_inquiry("HDFC", [held, half], recorded) == [
        DecisionMessage(*half.key, 1, commit=True)
    ]
    assert again.gateway.coordinator.in_doubt_status(held, None).explanation.startswith(
        "the gateway's records of epoch 1 were lost"
    )
    again.resolve(cluster.lost, commit=commit)
    again.stop()

    assert findings(cluster) == []
    assert [resolution.commit for resolution in cluster.audit().resolutions] == [commit]
    with open_store(cluster.paths["gateway"]) as store:
        answer = resend(store, cluster.lost, 9)
        assert isinstance(answer, Decided)
        assert (answer.decision.is_committed, answer.replayed) == (commit, True)
        assert resend(store, cluster.lost, 5) == IdempotencyConflict("amount_minor")
        assert run_without_loop(store.history("alice", 99, 1)) == [answer.decision]
        assert (
            run_without_loop(store.history("bob", 99, 1))[0].transaction.payment_id
            == (cluster.lost if commit else cluster.half).bytes
        )


def test_a_heuristic_decision_that_overrules_a_receipt_is_a_warning_but_no_finding(cluster, tmp_path):
    """It is irreversible, so a finding would block every later backup."""
    cluster.paths["gateway"].unlink()
    recover(cluster)
    again = InProcessCluster(tmp_path)
    again.resolve(cluster.lost, commit=False)
    again.stop()
    receipt = ClientReceipt((cluster.lost.bytes, "alice"), "alice@ICICI", "bob@HDFC", 9, "INR", Outcome.COMMITTED)
    report = cluster.audit((receipt,))
    assert report.findings == []
    assert [found.message for found in report.warnings] == [
        "the client was told that it was committed, but the gateway recorded it as declined"
    ]


def test_banks_accept_the_recovered_gateway_and_continue_with_its_new_chain(cluster):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        [recovery] = run_without_loop(store.recoveries())
        assert recovery.entry > max(checkpoint.number for checkpoint in recovery.superseded().values())
        assert run_without_loop(store.chain_head()).number > recovery.entry

        def check(bank, checkpoint):
            return run_without_loop(check_gateway_checkpoint(store, [recovery], bank, checkpoint))

        for bank, checkpoint in recovery.superseded().items():
            assert check("other", checkpoint)
            assert check(bank, checkpoint) == ""
            assert check(bank, replace(checkpoint, hash=bytes(32))).startswith(f"{bank} has a checkpoint of entry")
            assert "was truncated" in check(
                bank, replace(checkpoint, number=run_without_loop(store.chain_head()).number + 1)
            )
            entry = run_without_loop(store.chain_entry(recovery.entry))
            assert check(bank, replace(checkpoint, number=entry.number, hash=entry.hash)) == ""


def test_the_recovered_database_has_a_checkpoint_of_each_banks_chain_head(cluster):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        numbers = {name: run_without_loop(store.newest_checkpoint(name)).number for name in BANKS}
    for name in BANKS:
        with open_store(cluster.paths[name]) as store:
            assert numbers[name] == run_without_loop(store.chain_head()).number


def leave_a_hold_of_epoch_9(cluster):
    """Give SBI a hold of an epoch that the gateway's new database has not started."""
    cluster.paths["gateway"].unlink()
    recover(cluster)
    send(cluster, "SBI", [Prepare(Transaction(bytes(16), "bob", "SBI", "alice", "HDFC", 5, "INR", ""), 9)])


def test_a_hold_of_a_later_epoch_is_reason_enough_to_recover(cluster):
    leave_a_hold_of_epoch_9(cluster)
    assert recover(cluster).epoch == 9
    with open_store(cluster.paths["gateway"]) as store:
        assert run_without_loop(store.begin_epoch()) == 10


def test_recovered_epochs_clear_the_warnings_that_their_absence_had_raised(cluster):
    """Starting the cluster without the lost database raises a warning for each payment that was in flight."""
    leave_a_hold_of_epoch_9(cluster)
    warnings = [Contradiction(bytes(16), "bob", epoch, f"SBI holds epoch {epoch}", "epoch 1") for epoch in (9, 10)]
    with open_store(cluster.paths["gateway"]) as store:
        run_without_loop(store.commit(GatewayChanges(contradictions=warnings)))
    recover(cluster)
    [left] = [found for found in findings(cluster) if found.endswith("on record: epoch 1")]
    assert "SBI holds epoch 10" in left


def test_a_decline_that_reached_no_bank_is_no_finding_after_the_recovery(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    unseen = cluster.pay(5, payer_bank="HDFC", unavailable="HDFC")
    cluster.stop()
    receipt = ClientReceipt((unseen.bytes, "alice"), "alice@HDFC", "bob@HDFC", 5, "INR", Outcome.DECLINED)
    cluster.paths["gateway"].unlink()
    recover(cluster)
    assert cluster.audit((receipt,)).findings == []
    [found] = cluster.audit((replace(receipt, outcome=Outcome.COMMITTED),)).findings
    assert found.message == "the client was told that it was committed, but the gateway has no decision on it"


def test_a_removed_bank_that_never_paid_is_not_needed_though_payments_with_it_were_declined(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    cluster.pay(99_999, payer_bank="SBI")
    cluster.stop()
    cluster.paths["gateway"].unlink()
    result = rebuild_gateway({name: path for name, path in cluster.paths.items() if name != "SBI"})
    assert (result.committed, result.declined) == (1, 1)


def test_a_resolved_payment_raises_no_warning_after_another_recovery(cluster, tmp_path):
    """No operator could clear that warning, because no bank holds the payment any more."""
    cluster.paths["gateway"].unlink()
    recover(cluster)
    shutil.copy(cluster.paths["gateway"], tmp_path / "copy.db")
    again = InProcessCluster(tmp_path)
    again.resolve(cluster.lost, commit=True)
    again.stop()
    put_back_old_copy(cluster)
    assert recover(cluster).committed == 1
    assert findings(cluster) == []


def test_the_swap_is_durable_before_success_is_reported(cluster, monkeypatch):
    synced = []
    monkeypatch.setattr("nodes.storage.sqlite.swap.fsync_directory", synced.append)
    cluster.paths["gateway"].unlink()
    recover(cluster)
    assert synced == [cluster.paths["gateway"].parent]


def test_a_checkpoint_that_arrived_late_is_not_taken_for_the_newest(cluster):
    with open_store(cluster.paths["gateway"]) as store:
        late = run_without_loop(store.chain_entry(1))
    add_checkpoint_at_hdfc(cluster, late)
    cluster.paths["gateway"].unlink()
    recover(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        checkpoint = PeerCheckpoint("gateway", late.number, late.hash)
        assert (
            run_without_loop(
                check_gateway_checkpoint(store, run_without_loop(store.recoveries()), "HDFC", checkpoint)
            )
            == ""
        )


def test_checkpoints_made_after_the_recovery_are_verified_again(cluster):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        [recovery] = run_without_loop(store.recoveries())
    before = findings(cluster)
    add_checkpoint_at_hdfc(cluster, ChainHead(recovery.entry, 0, bytes(32)))
    message = f"its chain was rewritten: entry {recovery.entry} does not match the checkpoint at HDFC"
    assert [line for line in findings(cluster) if line not in before] == [f"checkpoint: gateway: {message}"]


def test_a_heuristic_commit_that_has_not_reached_one_bank_is_money_in_transit(cluster, tmp_path):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    again = InProcessCluster(tmp_path)
    again.resolve(cluster.lost, commit=True, missed_by="HDFC")
    again.stop()
    report = cluster.audit()
    assert report.findings == []
    # The 8 were decided before the database was lost, and HDFC has not received that decision either.
    assert report.money["INR"].in_transit == 8 + 9


def test_a_heuristic_commit_without_a_decision_row_is_no_finding(cluster):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    resolution = Resolution(cluster.lost.bytes, "alice", 1, True, "eve", "the shop has delivered", 5)
    with open_store(cluster.paths["gateway"]) as store:
        commit_resolution(store, HashChain(run_without_loop(store.chain_head())), resolution)
    in_transit = cluster.audit().money["INR"].in_transit
    for bank, change in (("ICICI", 9), ("HDFC", 0)):
        send(cluster, bank, decisions=[DecisionMessage(*resolution.key, 1, commit=True)])
        report = cluster.audit()
        assert report.findings == []
        assert report.money["INR"].in_transit == in_transit + change


def test_a_lost_database_is_rebuilt_even_if_there_were_no_payments(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.stop()
    cluster.paths["gateway"].unlink()
    result = recover(cluster)
    assert (result.committed, result.declined) == (0, 0)
    assert findings(cluster) == []


def test_a_database_that_is_lost_again_is_recovered_again(cluster):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    cluster.paths["gateway"].unlink()
    result = recover(cluster)
    assert (result.committed, result.declined) == (3, 1)
    assert len(findings(cluster)) == 2


def test_the_old_copy_is_kept_and_nothing_else_is_left_behind(cluster, tmp_path):
    put_back_old_copy(cluster)
    before = cluster.paths["gateway"].read_bytes()

    def files():
        return set(tmp_path.glob("gateway*"))

    assert files() == {cluster.paths["gateway"]}
    preview = recover(cluster, dry_run=True)
    assert files() == {cluster.paths["gateway"]}
    result = recover(cluster)
    [kept] = files() - {cluster.paths["gateway"]}
    assert result == preview
    assert kept.read_bytes() == before
    assert cluster.paths["gateway"].stat().st_mode & 0o077 == 0


def test_the_sessions_in_an_old_copy_end_while_its_passwords_and_addresses_are_kept(cluster):
    """They may have been ended since the copy was made."""
    put_back_old_copy(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        own = StoredPassword("another")
        stolen = Session("stolen", "alice", "stamp", "client/shell", "", 1.0, 2e9)
        run_without_loop(store.commit(GatewayChanges(sessions=SessionChanges(created=[stolen]))))
        run_without_loop(store.commit(GatewayChanges(registry=RegistryWrites(passwords={"alice": own}))))
        run_without_loop(store.save_bank("HDFC", "hdfc.example:7001"))
    recover(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        assert (run_without_loop(store.sessions()), run_without_loop(store.registry.read_passwords(0, 9))) == (
            [],
            {"alice": own},
        )
        assert run_without_loop(store.banks()) == {"HDFC": "hdfc.example:7001"}


def test_a_current_database_is_left_unchanged(cluster):
    before = cluster.paths["gateway"].read_bytes()
    assert recover(cluster) is None
    assert cluster.paths["gateway"].read_bytes() == before


@pytest.mark.parametrize(
    "statement", ["account SET posted = posted + 5 WHERE name = 'bob'", "journal SET reason = 7"]
)
def test_no_decision_is_inferred_from_an_altered_ledger(cluster, statement):
    alter(cluster.paths["HDFC"], f"UPDATE {statement}")
    assert recover_despite(cluster, "HDFC")
    assert list(cluster.paths["gateway"].parent.glob("*.recovering*")) == []


@pytest.mark.parametrize(
    "statement", ["decision SET amount_minor = 5", "counters SET committed = 0, declined = 1"]
)
def test_an_altered_old_copy_contributes_nothing(cluster, statement):
    put_back_old_copy(cluster)
    alter(cluster.paths["gateway"], f"UPDATE {statement}")
    result = recover(cluster)
    assert (result.replayed, result.committed) == (0, 3)
    assert cluster.audit().findings == []


def test_an_old_copy_that_has_decided_otherwise_since_is_refused(cluster):
    """It served banks that had missed the same payments, and declined one that another bank had posted."""
    put_back_old_copy(cluster)
    with open_store(cluster.paths["gateway"]) as store:
        [first] = run_without_loop(store.read_decisions(0, 1))
        payment = replace(first.transaction, payment_id=cluster.second.bytes, amount_minor=7)
        declined = replace(first, sequence=2, transaction=payment, outcome=Outcome.DECLINED)
        chain = HashChain(run_without_loop(store.chain_head()))
        chain.append([declined], 0)
        run_without_loop(store.commit(GatewayChanges([declined], chain=chain.take_changes())))
    with pytest.raises(RecoveryError, match=r"contradict each other: .* the gateway recorded it as declined"):
        recover(cluster)


@pytest.mark.parametrize("altered", ["reason = 'nothing happened'", "node = 'SBI'"])
def test_a_database_with_an_altered_recovery_record_is_not_served(cluster, altered):
    cluster.paths["gateway"].unlink()
    recover(cluster)
    alter(cluster.paths["gateway"], f"UPDATE recovery SET {altered}")
    with pytest.raises(DatabaseError, match="operator actions"):
        InProcessCluster(cluster.paths["gateway"].parent)
    assert any("operator actions" in line for line in findings(cluster))
