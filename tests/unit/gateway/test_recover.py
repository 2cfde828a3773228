"""A gateway's lost or outdated file is rebuilt from the banks' books, without guessing."""

import shutil

import pytest

from nodes.bank import batch as bank_turn
from nodes.core.coordinator import Coordinator, Decided, IdempotencyConflict, RecordConflict
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Ledger
from nodes.core.models import DecisionMessage, Outcome, Payment, Reason
from nodes.core.participant import Participant
from nodes.core.records import ClientReceipt
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.recovery.gateway import main, recover
from nodes.recovery.rebuilding import Unrecoverable
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import DatabaseError, TamperDetected
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.sessions import PasswordOverride, Session
from tests.support.altered_books import alter, make_chain_anew
from tests.support.in_process_cluster import BANKS, InProcessCluster


@pytest.fixture
def cluster(tmp_path):
    """Stop a cluster whose gateway file was copied after the first of its payments."""
    cluster = InProcessCluster(tmp_path)
    cluster.first = cluster.pay()
    cluster.gateway.copy_to(tmp_path / "copy.db")
    cluster.second = cluster.pay(7)
    cluster.half = cluster.pay(8, missed_by="HDFC")
    cluster.refused = cluster.pay(99_999)
    cluster.lost = cluster.pay(9, missed_by="HDFC ICICI")
    cluster.stop()
    return cluster


def banks(cluster):
    return {name: cluster.paths[name] for name in BANKS}


def restore(cluster):
    shutil.move(cluster.paths["gateway"].with_name("copy.db"), cluster.paths["gateway"])


def run(cluster, **options):
    return recover(cluster.paths["gateway"], banks(cluster), "eve", "disk lost", **options)


def findings(cluster):
    return sorted(str(found) for found in cluster.audit().findings_and_alarms)


def ask(store, payment_id, amount_minor, memo="rent"):
    """Return the answer that a client gets when it repeats a payment of alice's."""
    coordinator = Coordinator(epoch=store.begin_epoch(), last_sequence=store.last_sequence(), timeout_ms=1000)
    for name in BANKS:
        coordinator.connect(name, [], {})
    coordinator.restore_unresolved(store.contradictions())
    payment = Payment(payment_id.bytes, "alice", "ICICI", "bob", "HDFC", amount_minor, "INR", memo)
    coordinator.begin(payment, "client", store.load_decisions([payment.key]).get(payment.key))
    [(_, answer)] = coordinator.take_effects().answers
    return answer


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_posted_payments_are_committed_those_held_everywhere_unknown_the_rest_declined(cluster, is_old):
    cluster.paths["gateway"].unlink()
    if is_old:
        restore(cluster)
    done = run(cluster)
    assert (done.committed, done.declined, done.epoch) == (2 if is_old else 3, 1, 1)
    lost = f"payment {cluster.lost} of alice"
    assert done.unknown == [f"{lost}: {bank} holds it for epoch 1" for bank in ("HDFC", "ICICI")]
    said = "on record: nothing: the gateway's records of it were lost"
    assert findings(cluster) == [
        f"alarm: gateway: {lost}: {bank} holds it for epoch 1; {said}" for bank in ("HDFC", "ICICI")
    ]
    [recovery] = cluster.audit().recoveries
    assert (recovery.who, recovery.why) == ("eve", "disk lost")

    store = GatewayStore.open(cluster.paths["gateway"])
    for payment_id, amount_minor in ((cluster.first, 100), (cluster.second, 7), (cluster.half, 8)):
        answer = ask(store, payment_id, amount_minor, "" if is_old and payment_id == cluster.first else "rent")
        assert isinstance(answer, Decided)
        assert (answer.decision.outcome, answer.replayed) == (Outcome.COMMITTED, True)
        assert ask(store, payment_id, 5) == IdempotencyConflict("amount_minor")
    assert ask(store, cluster.refused, 99_999).decision[3:5] == (Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)
    assert isinstance(ask(store, cluster.lost, 9), RecordConflict)
    store.close()


@pytest.mark.parametrize(
    ("made_up", "said"),
    [
        (
            f"UPDATE peer_checkpoint SET number = {2**56} WHERE link = (SELECT max(link) FROM peer_checkpoint)",
            "link",
        ),
        (f"UPDATE journal SET epoch = {2**56} WHERE payment_id IS NOT NULL", "epoch"),
    ],
)
def test_a_bad_bank_cannot_use_up_the_numbers_of_the_gateway(cluster, made_up, said):
    cluster.paths["gateway"].unlink()
    alter(cluster.paths["HDFC"], made_up)
    make_chain_anew(cluster.paths["HDFC"], "HDFC")
    with pytest.raises(Unrecoverable, match=f"HDFC's books name {said} {2**56} of the gateway"):
        run(cluster)
    assert not cluster.paths["gateway"].exists()


@pytest.mark.parametrize("made_up", [f"at_us = {2**62}", "payer = 'x' || char(27, 34, 10)", "reason = 99"])
def test_a_bad_bank_cannot_plant_an_impossible_record_in_the_gateways_file(cluster, made_up):
    cluster.paths["gateway"].unlink()
    alter(cluster.paths["ICICI"], f"UPDATE journal SET {made_up} WHERE outcome = {Outcome.DECLINED}")
    make_chain_anew(cluster.paths["ICICI"], "ICICI")
    with pytest.raises(Unrecoverable, match="ICICI's books have a record that no bank writes"):
        run(cluster)
    assert not cluster.paths["gateway"].exists()


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_a_resolution_after_the_recovery_is_final_for_the_payer_too(cluster, tmp_path, commit):
    cluster.paths["gateway"].unlink()
    run(cluster)
    again = InProcessCluster(tmp_path)
    half = cluster.half.bytes, "alice", 1
    held = cluster.lost.bytes, "alice", 1
    recorded = again.gateway.load_decisions([held[:2], half[:2]])
    assert again.coordinator.answer_inquiry("HDFC", [held, half], recorded) == [
        DecisionMessage(*half, commit=True)
    ]
    assert again.coordinator.in_doubt_status(held, None).explanation.startswith(
        "the gateway's records of epoch 1 were lost"
    )
    again.settle(cluster.lost, commit=commit)
    again.stop()

    assert findings(cluster) == []
    assert [word.commit for word in cluster.audit().resolutions] == [commit]
    store = GatewayStore.open(cluster.paths["gateway"])
    answer = ask(store, cluster.lost, 9)
    assert isinstance(answer, Decided)
    assert (answer.decision.is_committed, answer.replayed) == (commit, True)
    assert ask(store, cluster.lost, 5) == IdempotencyConflict("amount_minor")
    assert store.history("alice", 99, 1) == [answer.decision]
    assert store.history("bob", 99, 1)[0].payment.payment_id == (cluster.lost if commit else cluster.half).bytes
    store.close()


def test_a_resolution_against_what_the_payer_was_told_is_reported_but_fails_no_audit(cluster, tmp_path):
    """It cannot be taken back, and no backup was possible any more."""
    cluster.paths["gateway"].unlink()
    run(cluster)
    again = InProcessCluster(tmp_path)
    again.settle(cluster.lost, commit=False)
    again.stop()
    told = ClientReceipt((cluster.lost.bytes, "alice"), "alice@ICICI", "bob@HDFC", 9, "INR", Outcome.COMMITTED)
    report = cluster.audit((told,))
    assert report.findings == []
    assert [found.said for found in report.alarms] == ["was told committed; on record: declined"]


def test_banks_accept_the_recovered_gateway_and_continue_with_its_new_chain(cluster):
    cluster.paths["gateway"].unlink()
    run(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    [recovery] = store.recoveries()
    assert recovery.link > max(told.number for told in recovery.superseded().values())
    assert store.chain.head.number > recovery.link
    assert store.chain.check_links(whole=True) == []

    def explain(bank, told):
        return check_gateway_checkpoint(store.chain, [recovery], bank, told)

    for bank, told in recovery.superseded().items():
        assert explain("other", told)
        assert explain(bank, told) == ""
        assert explain(bank, told._replace(hash=bytes(32))).startswith(f"{bank} has a checkpoint of entry")
        assert "was truncated" in explain(bank, told._replace(number=store.chain.head.number + 1))
        link = store.chain.head_at(recovery.link)
        assert explain(bank, told._replace(number=link.number, hash=link.hash)) == ""
    store.close()


def test_the_recovered_file_knows_the_newest_link_of_each_bank(cluster):
    cluster.paths["gateway"].unlink()
    run(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    heard = {name: store.chain.last_checkpoint(name).number for name in BANKS}
    store.close()
    for name in BANKS:
        books = BankStore.open(cluster.paths[name], name)
        assert heard[name] == books.chain.head.number
        books.close()


def leave_a_hold_of_epoch_9(cluster):
    """Give SBI a hold of an epoch that the gateway's new file has not begun."""
    cluster.paths["gateway"].unlink()
    run(cluster)
    alter(
        cluster.paths["SBI"],
        "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 9, 'bob', '@HDFC/INR', 5, 'INR', 7)",
        "UPDATE account SET held = 5 WHERE name = 'bob'",
        "INSERT INTO account VALUES ('@HDFC/INR', 'INR', 0, 0, 5)",
    )


def test_a_hold_of_a_later_epoch_is_reason_enough_to_recover(cluster):
    leave_a_hold_of_epoch_9(cluster)
    assert run(cluster).epoch == 9
    store = GatewayStore.open(cluster.paths["gateway"])
    assert store.begin_epoch() == 10
    store.close()


def test_recovered_epochs_clear_the_alarms_that_their_absence_had_raised(cluster):
    """After an `up` without the lost file, every later audit reported each payment that had been in flight."""
    leave_a_hold_of_epoch_9(cluster)
    said = "INSERT INTO contradiction VALUES (NULL, zeroblob(16), 'bob', {0}, 'SBI holds epoch {0}', 'epoch 1', 7)"
    alter(cluster.paths["gateway"], said.format(9), said.format(10))
    run(cluster)
    [left] = [found for found in findings(cluster) if found.endswith("on record: epoch 1")]
    assert "SBI holds epoch 10" in left


def test_a_payment_declined_before_any_bank_had_heard_of_it_is_no_finding_after_the_recovery(tmp_path):
    """Every later audit failed, and every backup was refused."""
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    unheard = cluster.pay(5, payer_bank="HDFC", unavailable="HDFC")
    cluster.stop()
    told = ClientReceipt((unheard.bytes, "alice"), "alice@HDFC", "bob@HDFC", 5, "INR", Outcome.DECLINED)
    cluster.paths["gateway"].unlink()
    run(cluster)
    assert cluster.audit((told,)).findings == []
    [found] = cluster.audit((told._replace(outcome=Outcome.COMMITTED),)).findings
    assert found.said == "was told committed; on record: no decision"


def test_a_removed_bank_that_never_paid_is_not_needed_though_payments_with_it_were_declined(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    cluster.pay(99_999, payer_bank="SBI")
    cluster.stop()
    cluster.paths["gateway"].unlink()
    done = recover(cluster.paths["gateway"], {name: cluster.paths[name] for name in ("HDFC", "ICICI")}, "eve", "x")
    assert (done.committed, done.declined) == (1, 1)


def test_a_payment_that_was_unknown_and_is_settled_raises_no_alarm_after_another_recovery(cluster, tmp_path):
    """No operator could settle it any more, since no bank held it."""
    cluster.paths["gateway"].unlink()
    run(cluster)
    shutil.copy(cluster.paths["gateway"], tmp_path / "copy.db")
    again = InProcessCluster(tmp_path)
    again.settle(cluster.lost, commit=True)
    again.stop()
    restore(cluster)
    assert run(cluster).committed == 1
    assert findings(cluster) == []


def test_the_new_file_is_durably_in_place_before_success_is_reported(cluster, monkeypatch):
    synced = []
    monkeypatch.setattr("nodes.storage.sqlite.swap.fsync_directory", synced.append)
    cluster.paths["gateway"].unlink()
    run(cluster)
    assert synced == [cluster.paths["gateway"].parent]


def test_an_old_head_that_a_bank_heard_late_is_not_taken_for_the_newest(cluster):
    store = GatewayStore.open(cluster.paths["gateway"])
    late = store.chain.head_at(1)
    store.close()
    hdfc = BankStore.open(cluster.paths["HDFC"], "HDFC")
    hdfc.chain.add_checkpoint("gateway", late)
    hdfc.close()
    cluster.paths["gateway"].unlink()
    run(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    assert (
        check_gateway_checkpoint(
            store.chain, store.recoveries(), "HDFC", PeerCheckpoint("gateway", late.number, late.hash)
        )
        == ""
    )
    store.close()


def test_heads_heard_since_the_recovery_are_checked_from_its_own_link_on(cluster):
    cluster.paths["gateway"].unlink()
    run(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    [recovery] = store.recoveries()
    store.close()
    before = findings(cluster)
    hdfc = BankStore.open(cluster.paths["HDFC"], "HDFC")
    hdfc.chain.add_checkpoint("gateway", ChainHead(recovery.link, 0, bytes(32)))
    hdfc.chain.append([], 10**12)
    hdfc.close()
    said = f"its chain was rewritten: entry {recovery.link} does not match the checkpoint at HDFC"
    assert [line for line in findings(cluster) if line not in before] == [f"heads: gateway: {said}"]


def test_a_commit_by_hand_that_one_bank_has_not_heard_of_counts_as_on_its_way(cluster, tmp_path):
    cluster.paths["gateway"].unlink()
    run(cluster)
    again = InProcessCluster(tmp_path)
    again.settle(cluster.lost, commit=True, missed_by="HDFC")
    again.stop()
    report = cluster.audit()
    assert report.findings == []
    # The 8 were decided before the file was lost, and HDFC has not heard of that either.
    assert report.money["INR"].in_transit == 8 + 9


def test_an_earlier_commit_by_hand_without_a_decision_is_no_fault(cluster):
    cluster.paths["gateway"].unlink()
    run(cluster)
    word = Resolution(cluster.lost.bytes, "alice", 1, True, "eve", "the shop has delivered", 5)
    store = GatewayStore.open(cluster.paths["gateway"])
    store.commit([], [], 5, [word])
    store.close()
    in_transit = cluster.audit().money["INR"].in_transit
    for bank, change in (("ICICI", 9), ("HDFC", 0)):
        books = BankStore.open(cluster.paths[bank], bank)
        participant = Participant(bank, Ledger(books.load_account, books.holds()))
        bank_turn.process_batch(
            participant, books, [bank_turn.Received([], [], [DecisionMessage(*word[:3], commit=True)], None)], 7
        )
        books.close()
        report = cluster.audit()
        assert report.findings == []
        assert report.money["INR"].in_transit == in_transit + change


def test_a_lost_file_is_rebuilt_even_if_nobody_had_paid(tmp_path):
    """`cluster audit` advised it, and the missing file was then said to be no older than the banks'."""
    cluster = InProcessCluster(tmp_path)
    cluster.stop()
    cluster.paths["gateway"].unlink()
    assert run(cluster)[:2] == (0, 0)
    assert findings(cluster) == []


def test_a_file_that_is_lost_again_is_recovered_again(cluster):
    cluster.paths["gateway"].unlink()
    run(cluster)
    cluster.paths["gateway"].unlink()
    done = run(cluster)
    assert (done.committed, done.declined) == (3, 1)
    assert len(findings(cluster)) == 2


def test_the_old_file_is_kept_and_nothing_else_is_left_behind(cluster, tmp_path):
    restore(cluster)
    before = cluster.paths["gateway"].read_bytes()

    def files():
        return set(tmp_path.glob("gateway*"))

    assert files() == {cluster.paths["gateway"]}
    trial = run(cluster, is_trial=True)
    assert files() == {cluster.paths["gateway"]}
    assert trial.kept is None
    done = run(cluster)
    [kept] = files() - {cluster.paths["gateway"]}
    assert done == trial._replace(kept=str(kept))
    assert kept.read_bytes() == before
    assert cluster.paths["gateway"].stat().st_mode & 0o077 == 0


def test_the_logins_in_an_old_copy_end(cluster):
    """They may have been ended since the copy was made."""
    restore(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    own = PasswordOverride("another", "first")
    store.sessions.commit(
        created=[Session("stolen", "alice", "stamp", "client/shell", "", 1.0, 2e9)], overrides={"alice": own}
    )
    store.close()
    run(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    assert (store.sessions.load_sessions(), store.sessions.load_overrides()) == ([], {"alice": own})
    store.close()


@pytest.mark.parametrize(
    ("node", "statement", "said"),
    [
        (None, None, "is no older than its banks' books: there is nothing to recover"),
        ("HDFC", None, "there is no database"),
        (
            "HDFC",
            "UPDATE account SET posted = posted + 5 WHERE name = 'bob'",
            "books are damaged: double entry: HDFC",
        ),
        ("HDFC", "UPDATE journal SET reason = 7", "books are damaged: chain: HDFC"),
        ("gateway", "UPDATE decision SET amount_minor = 5", "was changed by something other than its node"),
    ],
)
def test_a_recovery_from_unsound_books_or_without_need_changes_nothing(cluster, node, statement, said):
    if node == "gateway":
        restore(cluster)
    if statement:
        alter(cluster.paths[node], statement)
    elif node:
        cluster.paths[node].unlink()
    before = cluster.paths["gateway"].read_bytes()
    with pytest.raises((Unrecoverable, TamperDetected, DatabaseError), match=said):
        run(cluster)
    assert cluster.paths["gateway"].read_bytes() == before
    assert list(cluster.paths["gateway"].parent.glob("*.recovering*")) == []


def test_an_old_copy_that_has_decided_otherwise_since_is_refused(cluster):
    """It served banks that had missed the same payments, and declined one that another bank had posted."""
    restore(cluster)
    store = GatewayStore.open(cluster.paths["gateway"])
    [first] = store.decisions_since(0)
    payment = first.payment._replace(payment_id=cluster.second.bytes, amount_minor=7)
    declined = first._replace(sequence=2, payment=payment, outcome=Outcome.DECLINED)
    store.commit([declined], [], 0)
    store.close()
    with pytest.raises(Unrecoverable, match=r"contradict each other: .* the gateway's decision is: declined"):
        run(cluster)


@pytest.mark.parametrize("altered", ["why = 'nothing happened'", "node = 'SBI'"])
def test_a_file_with_an_altered_recovery_is_not_served(cluster, altered):
    cluster.paths["gateway"].unlink()
    run(cluster)
    alter(cluster.paths["gateway"], f"UPDATE recovery SET {altered}")
    with pytest.raises(TamperDetected, match="operator actions after record 0 were altered"):
        GatewayStore.open(cluster.paths["gateway"])
    assert any("operator actions" in line for line in findings(cluster))


def test_the_program_says_in_one_line_why_it_failed(cluster, capsys, monkeypatch):
    words = ["recover", f"--database={cluster.paths['gateway']}", "--who=eve", "--why=because"]
    monkeypatch.setattr("sys.argv", [*words, "--bank", "SBI", str(cluster.paths["SBI"])])
    assert main() == 1
    monkeypatch.setattr("sys.argv", [*words, "--bank", "HDFC", str(cluster.paths["HDFC"])])
    assert main() == 1
    said = capsys.readouterr().err.splitlines()
    assert said[1] == "HDFC has had payments with ICICI, whose books are also needed"
    monkeypatch.setattr("sys.argv", [*words[:-1], "--why=", "--bank", "SBI", str(cluster.paths["SBI"])])
    with pytest.raises(SystemExit):
        main()
