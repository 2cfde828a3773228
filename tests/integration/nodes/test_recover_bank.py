"""An operator rebuilds a bank's lost or outdated file from the gateway's decisions."""

import shutil
from uuid import uuid4

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.bank import batch as bank_turn
from nodes.bank.batch import knows_committed
from nodes.bank.provisioning import OpeningAccounts
from nodes.core.hash_chain import ChainHead
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, DecisionMessage, Outcome, Payment, Prepare, Reason
from nodes.core.participant import Participant
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.recovery import bank as recover_bank
from nodes.recovery import gateway as recover_gateway
from nodes.recovery.bank import Bank, main, recover
from nodes.recovery.rebuilding import Unrecoverable
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.storage.sqlite.database import TamperDetected
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.support.altered_books import alter, make_chain_anew
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster

OPENING = {"alice": OPENING_MINOR, "bob": OPENING_MINOR}


@pytest.fixture
def cluster(tmp_path):
    """Stop a cluster whose HDFC file was copied after the first of its payments, while it held two more.

    Alice's last payment takes everything that she has there. It needs every payment before it, in their order.
    """
    cluster = InProcessCluster(tmp_path)
    cluster.pay(600, payer_bank="HDFC", payee_bank="ICICI")
    paid, refused = (cluster.pay(amount_minor, missed_by="HDFC").bytes for amount_minor in (5, 99_999))
    cluster.banks["HDFC"].copy_to(tmp_path / "copy.db")
    cluster.send(
        "HDFC",
        [],
        [DecisionMessage(paid, "alice", 1, commit=True), DecisionMessage(refused, "alice", 1, commit=False)],
    )
    cluster.pay(900, payer="bob", payee_bank="HDFC")
    cluster.pay(20, payer="bob", payer_bank="HDFC", payee_bank="HDFC")
    cluster.pay(1320, payer_bank="HDFC", payee_bank="SBI")
    cluster.pay(99_999, payer_bank="HDFC")
    cluster.pay(30, payer_bank="SBI", payee_bank="ICICI")
    cluster.stop()
    return cluster


def lose(cluster, *banks):
    for bank in banks or ("HDFC",):
        cluster.paths[bank].unlink()


def restore(cluster, bank="HDFC"):
    shutil.copy(cluster.paths[bank].with_name("copy.db"), cluster.paths[bank])


def run(cluster, bank="HDFC", opening=OPENING, **options):
    others = {name: cluster.paths[name] for name in BANKS if name != bank}
    lost = Bank(bank, cluster.paths[bank], OpeningAccounts("INR", opening))
    return recover(lost, cluster.paths["gateway"], others, "eve", "disk lost", **options)


def run_gateway(cluster):
    banks = {name: cluster.paths[name] for name in BANKS}
    return recover_gateway.recover(cluster.paths["gateway"], banks, "eve", "disk lost")


def read_accounts(cluster, bank="HDFC"):
    store = BankStore.open(cluster.paths[bank], bank)
    accounts = store.accounts()
    store.close()
    sums = {account.name: (account.posted, account.held, account.incoming) for account in accounts}
    return {name: found for name, found in sums.items() if any(found)}


def findings(cluster):
    return sorted(str(found) for found in cluster.audit().findings)


def compare(cluster, bank="HDFC"):
    """Return why the gateway would refuse a bank; empty if it would not."""
    gateway = GatewayStore.open(cluster.paths["gateway"])
    books = BankStore.open(cluster.paths[bank], bank)
    heads = DivergenceCheck(gateway)
    asked = heads.challenge(bank)
    link = books.chain.head_at(asked.checkpoint.number if asked.checkpoint else 0)
    heard = books.chain.last_checkpoint("gateway")
    posted, ledger = books.newest_posted(), Ledger(books.load_account, books.holds())
    response = pb.CompareHeadsResponse(
        entry=head_to_proto(link) if link else None,
        peer_checkpoint=head_to_proto(ChainHead(heard.number, 0, heard.hash)) if heard else None,
        knows_committed=not asked.committed or knows_committed(ledger, books, asked.committed),
        posted=key_to_proto(posted) if posted else None,
    )
    said = heads.check(bank, asked, response)
    books.close()
    gateway.close()
    return said


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_every_balance_is_restored_and_the_gateway_accepts_the_bank_again(cluster, is_old):
    before = read_accounts(cluster)
    lose(cluster)
    if is_old:
        restore(cluster)
        assert "`cluster down` and `cluster recover HDFC --reason WHY`" in compare(cluster)
    done = run(cluster)
    assert read_accounts(cluster) == before
    assert (done.committed, done.declined, done.in_doubt) == ((4, 2, 0) if is_old else (5, 2, 0))
    assert (done.opened, done.paid_in_minor) == (0 if is_old else 2, 2 * OPENING_MINOR)
    assert compare(cluster) == ""
    report = cluster.audit()
    assert report.findings == []
    assert report.money["INR"].is_conserved
    [recovery] = report.recoveries
    assert (recovery.who, recovery.why, recovery.node) == ("eve", "disk lost", "HDFC")
    assert recovery.summary == "HDFC's ledger was rebuilt from the gateway's decisions"
    assert list(recovery.superseded()) == ["HDFC"]


def test_two_banks_that_were_lost_together_are_recovered_one_after_the_other(cluster):
    before = [read_accounts(cluster, bank) for bank in ("HDFC", "SBI")]
    lose(cluster, "HDFC", "SBI")
    run(cluster, "SBI")
    run(cluster, "HDFC")
    assert [read_accounts(cluster, bank) for bank in ("HDFC", "SBI")] == before
    assert findings(cluster) == []


def test_a_bank_that_is_lost_again_is_recovered_again(cluster, tmp_path):
    lose(cluster)
    run(cluster)
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    before = read_accounts(cluster)
    lose(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []
    assert len(cluster.audit().recoveries) == 2


def test_a_copy_that_lacks_only_the_last_payment_is_noticed_and_gets_it_back(cluster, tmp_path, monkeypatch):
    again = InProcessCluster(tmp_path)
    again.banks["HDFC"].copy_to(tmp_path / "young.db")
    again.pay(7)
    with monkeypatch.context() as killed:
        killed.setattr(ChainTable, "flush_checkpoints", lambda _: None)
        again.stop()
    before = read_accounts(cluster)
    shutil.move(tmp_path / "young.db", cluster.paths["HDFC"])
    assert "its books lack payment" in compare(cluster)
    assert run(cluster).committed == 1
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


# -- holds in an old copy ---------------------------------------------------------


def hold(cluster, bank, epoch, amount_minor, payment_id=None):
    """Have an old copy hold a payment that alice once wanted to make from there to SBI."""
    store = BankStore.open(cluster.paths[bank], bank)
    participant = Participant(bank, Ledger(store.load_account, store.holds()))
    asked = Prepare(payment_id or uuid4().bytes, "alice", epoch, bank, "bob", "SBI", amount_minor, "INR")
    bank_turn.process_batch(participant, store, [bank_turn.Received([asked], [True], [], None)], 7)
    store.close()
    return asked


def test_money_held_for_an_undecided_payment_is_free_for_the_payments_made_since(cluster):
    """Otherwise there would be too little money to replay a payment that was committed since."""
    before = read_accounts(cluster)
    restore(cluster)
    hold(cluster, "HDFC", 1, 400)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_money_held_for_a_payment_is_free_where_the_gateways_rebuilt_decline_names_only_the_other_bank(tmp_path):
    cluster = InProcessCluster(tmp_path)
    declined = cluster.pay(900, payer_bank="SBI", unavailable="HDFC", missed_by="SBI")
    cluster.banks["SBI"].copy_to(tmp_path / "copy.db")
    for bank in ("HDFC", "SBI"):
        cluster.send(bank, [], [DecisionMessage(declined.bytes, "alice", 1, commit=False)])
    cluster.pay(OPENING_MINOR, payer_bank="SBI")
    cluster.stop()
    before = read_accounts(cluster, "SBI")
    lose(cluster, "gateway")
    run_gateway(cluster)
    restore(cluster, "SBI")
    run(cluster, "SBI")
    assert read_accounts(cluster, "SBI") == before
    assert findings(cluster) == []


def test_the_hold_of_an_older_attempt_is_posted_for_the_attempt_that_committed(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.stop()
    asked = hold(cluster, "HDFC", 1, 900)
    shutil.copy(cluster.paths["HDFC"], tmp_path / "copy.db")
    again = InProcessCluster(tmp_path)
    payment = Payment(*asked[:2], *asked[3:8], "")
    decided = Decision(1, 2, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)
    again.gateway.commit([decided], [], 7)
    for bank in ("HDFC", "SBI"):
        again.send(bank, [asked._replace(epoch=2)], [])
        again.send(bank, [], [DecisionMessage(*asked[:2], 2, commit=True)])
    again.stop()
    before = read_accounts(cluster)
    assert before["alice"] == (100, 0, 0)
    restore(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_a_hold_that_only_an_operator_can_settle_is_kept(cluster, tmp_path):
    again = InProcessCluster(tmp_path)
    unknown = again.pay(9, missed_by="HDFC ICICI")
    again.banks["HDFC"].copy_to(tmp_path / "newer.db")
    again.pay(5)
    again.stop()
    lose(cluster, "gateway")
    run_gateway(cluster)
    shutil.copy(tmp_path / "newer.db", cluster.paths["HDFC"])
    assert run(cluster).in_doubt == 1
    assert compare(cluster) == ""
    last = InProcessCluster(tmp_path)
    assert last.settle(unknown, commit=True) == ""
    last.stop()
    assert findings(cluster) == []


def test_a_commit_by_hand_of_another_attempt_than_the_decided_one_is_not_forgotten(cluster, tmp_path):
    """The gateway had served from an old copy, and declined a payment of which banks held a later attempt."""
    again = InProcessCluster(tmp_path)
    payment_id = again.pay(9, payee_bank="HDFC", unavailable="HDFC").bytes
    asked = Prepare(payment_id, "alice", 5, "ICICI", "bob", "HDFC", 9, "INR")
    again.gateway.commit([], [], 5, [Resolution(*asked[:3], True, "eve", "the shop has delivered", 5)])
    for bank in ("HDFC", "ICICI"):
        again.send(bank, [asked], [])
        again.send(bank, [], [DecisionMessage(*asked[:3], commit=True)])
    again.stop()
    before = read_accounts(cluster)
    lose(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


# -- both ways --------------------------------------------------------------------


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_the_gateways_file_is_recovered_from_recovered_books(cluster, tmp_path, is_old):
    lose(cluster)
    run(cluster)
    again = InProcessCluster(tmp_path)
    again.gateway.copy_to(tmp_path / "gateway-copy.db")
    again.pay(7, payer_bank="HDFC", payee_bank="SBI")
    again.stop()
    lose(cluster, "gateway")
    if is_old:
        shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    run_gateway(cluster)
    assert findings(cluster) == []
    assert [each.node for each in cluster.audit().recoveries] == (["HDFC"] if is_old else []) + ["gateway"]
    # Books rebuilt from the rebuilt records are the same again.
    before = read_accounts(cluster)
    lose(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []
    assert compare(cluster) == ""


def make_cluster_with_late_clock(tmp_path, late_us):
    """Return a cluster in which the clock of one bank, SBI, is behind all others."""
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = 1_000_000_000
    cluster.clock_lag_us["SBI"] = late_us
    return cluster


def require_that_each_rebuilds_the_other(cluster):
    before = read_accounts(cluster)
    lose(cluster, "gateway")
    run_gateway(cluster)
    lose(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_books_and_records_rebuild_each_other_even_if_the_banks_clocks_differ(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 60_000_000)
    cluster.pay(600)
    cluster.pay(OPENING_MINOR + 600, payer="bob", payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    require_that_each_rebuilds_the_other(cluster)


def test_books_and_records_rebuild_each_other_if_money_went_round_while_the_banks_clocks_differed(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI")
    cluster.pay(2 * OPENING_MINOR, payer="bob", payer_bank="ICICI", payee_bank="HDFC")
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    require_that_each_rebuilds_the_other(cluster)


def test_books_and_records_rebuild_each_other_even_if_a_bank_heard_late_of_a_payment(tmp_path):
    """Its journal and that of the other bank contradict each other."""
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    first = cluster.pay(OPENING_MINOR, payer="bob", payer_bank="HDFC", payee_bank="SBI", missed_by="SBI")
    cluster.pay(OPENING_MINOR)
    cluster.pay(OPENING_MINOR, payer="bob", payer_bank="HDFC", payee_bank="SBI")
    cluster.send("SBI", [], [DecisionMessage(first.bytes, "bob", 1, commit=True)])
    cluster.stop()
    require_that_each_rebuilds_the_other(cluster)


def test_a_rebuilt_record_spends_no_money_that_a_payment_in_doubt_has_been_promised(tmp_path):
    cluster = make_cluster_with_late_clock(tmp_path, 600_000_000)
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI", missed_by="HDFC ICICI")
    cluster.banks["HDFC"].copy_to(tmp_path / "copy.db")
    cluster.pay(500, payer="bob", payer_bank="ICICI", payee_bank="HDFC")
    cluster.pay(500, payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    before = read_accounts(cluster)
    lose(cluster, "gateway")
    run_gateway(cluster)
    restore(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert findings(cluster) == []


def test_books_and_records_rebuild_each_other_even_if_the_clock_was_set_back_between_two_starts(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = 1_000_000_000
    cluster.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="SBI")
    cluster.pay(2 * OPENING_MINOR, payer="bob", payer_bank="SBI", payee_bank="HDFC")
    cluster.stop()
    again = InProcessCluster(tmp_path)  # whose clock starts over
    again.pay(OPENING_MINOR, payer_bank="HDFC", payee_bank="ICICI")
    again.stop()
    require_that_each_rebuilds_the_other(cluster)


def test_a_gateways_copy_older_than_a_banks_new_books_must_be_moved_away(cluster, tmp_path):
    shutil.copy(cluster.paths["gateway"], tmp_path / "gateway-copy.db")
    lose(cluster)
    run(cluster)
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    with pytest.raises(Unrecoverable, match=r"heads: HDFC: its chain was .*; if its books were rebuilt since"):
        run_gateway(cluster)
    lose(cluster, "gateway")
    run_gateway(cluster)
    assert findings(cluster) == []


# -- a crash between the two writes -----------------------------------------------


@pytest.mark.parametrize("is_old", [True, False], ids=["old copy", "lost"])
def test_a_recovery_that_dies_before_the_gateway_is_told_can_be_repeated(cluster, monkeypatch, is_old):
    before = read_accounts(cluster)
    lose(cluster)
    if is_old:
        restore(cluster)

    def die(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(GatewayStore, "record_bank_recovery", die)
        with pytest.raises(KeyboardInterrupt):
            run(cluster)
    assert "`cluster recover HDFC --reason WHY`" in compare(cluster)
    run(cluster)
    assert read_accounts(cluster) == before
    assert compare(cluster) == ""
    assert findings(cluster) == []


# -- refusals, with nothing changed -----------------------------------------------


def refused(cluster, said, **options):
    paths = [path for path in cluster.paths.values() if path.exists()]
    before = [path.read_bytes() for path in paths]
    with pytest.raises((Unrecoverable, TamperDetected), match=said):
        run(cluster, **options)
    assert [path.read_bytes() for path in paths] == before
    assert list(cluster.paths["gateway"].parent.glob("*re*cover*")) == []


def test_a_file_that_is_up_to_date_is_left_alone(cluster):
    refused(cluster, "HDFC's file is no older than the gateway's records: there is nothing to recover")


def test_a_trial_changes_nothing(cluster):
    lose(cluster)
    before = cluster.paths["gateway"].read_bytes()
    trial = run(cluster, is_trial=True)
    assert not cluster.paths["HDFC"].exists()
    assert cluster.paths["gateway"].read_bytes() == before
    assert run(cluster) == trial


def test_the_old_file_is_kept(cluster, tmp_path):
    restore(cluster)
    before = cluster.paths["HDFC"].read_bytes()
    done = run(cluster)
    [kept] = tmp_path.glob("HDFC.db*before*")
    assert done.kept == str(kept)
    assert kept.read_bytes() == before


def test_opening_balances_that_do_not_cover_the_payments_are_refused(cluster):
    lose(cluster)
    said = r"6\.00 INR from alice@HDFC to bob@ICICI, was committed, but HDFC refuses it now \(insufficient funds"
    refused(cluster, said, opening={**OPENING, "alice": 500})
    refused(cluster, "payer account not found", opening={"bob": OPENING_MINOR})


@pytest.mark.parametrize("bank", ["HDFC", "SBI"])
def test_a_gateways_file_that_is_older_than_any_banks_is_refused(cluster, tmp_path, bank):
    shutil.copy(cluster.paths["gateway"], tmp_path / "gateway-copy.db")
    again = InProcessCluster(tmp_path)
    for _ in range(3):
        again.pay(7, payer_bank="HDFC", payee_bank="SBI")
    again.stop()
    shutil.move(tmp_path / "gateway-copy.db", cluster.paths["gateway"])
    lose(cluster, *(other for other in BANKS if other != bank))
    said = f"the gateway's file is an old copy, or the wrong one: its chain was truncated: {bank} has a checkpoint"
    refused(cluster, said, bank="SBI" if bank == "HDFC" else "HDFC")
    refused(cluster, said)


def test_without_the_gateways_file_no_books_can_be_rebuilt(cluster):
    lose(cluster, "HDFC", "gateway")
    refused(cluster, "the gateway's records are needed, but are also lost")
    assert not cluster.paths["gateway"].exists()


@pytest.mark.parametrize(
    ("statements", "said"),
    [
        (["UPDATE journal SET amount_minor = 5 WHERE amount_minor = 600"], "posted as 5 INR from alice"),
        (
            [
                "INSERT INTO journal VALUES (NULL, zeroblob(16), 'bob', 1, 2, 0, 'bob', '@SBI/INR', 7, 'INR', 9)",
                "UPDATE chain_link SET last_sequence = last_sequence + 1"
                " WHERE number = (SELECT max(number) FROM chain_link)",
            ],
            "posted here, but the gateway has no decision on it",
        ),
    ],
    ids=["a payment", "a payment more"],
)
def test_an_alteration_in_an_old_copy_is_not_taken_over(cluster, statements, said):
    """The chain and the accounts of the copy were rebuilt to match it."""
    restore(cluster)
    path = cluster.paths["HDFC"]
    sides = "(credit_account = name) - (debit_account = name)"
    fold = f"UPDATE account SET posted = (SELECT sum(amount_minor * ({sides})) FROM journal WHERE outcome = 2)"
    alter(path, "INSERT INTO account VALUES ('@SBI/INR', 'INR', 0, 0, 0)", *statements, fold)
    make_chain_anew(path, "HDFC")
    refused(cluster, said)


def test_accounts_that_a_copy_has_opened_since_must_be_in_the_accounts_file(cluster):
    restore(cluster)
    store = BankStore.open(cluster.paths["HDFC"], "HDFC")
    store.open_accounts({"carol": 70}, "INR", 5)
    store.close()
    refused(cluster, "has opened the account of carol with a different balance than its accounts file says")
    assert run(cluster, opening={**OPENING, "carol": 70}).opened == 1


def test_an_empty_file_created_since_does_not_set_the_opening_balances(cluster):
    """It opened the accounts as users.json had them then."""
    before = read_accounts(cluster)
    lose(cluster)
    store = BankStore.open(cluster.paths["HDFC"], "HDFC")
    store.open_accounts({"alice": 5}, "INR", 5)
    store.close()
    assert run(cluster).opened == 2
    assert read_accounts(cluster) == before


def test_a_damaged_file_must_be_moved_away(cluster):
    alter(cluster.paths["HDFC"], "UPDATE journal SET reason = 7")
    refused(cluster, "restore the newest intact copy, or move it away and have everything rebuilt from")


# -- afterwards -------------------------------------------------------------------


def test_the_old_file_is_refused_when_it_is_put_back(cluster, tmp_path):
    shutil.copy(cluster.paths["HDFC"], tmp_path / "before.db")
    lose(cluster)
    run(cluster)
    shutil.copy(tmp_path / "before.db", cluster.paths["HDFC"])
    assert "its chain was" in compare(cluster)
    assert any(said.startswith("heads: HDFC: its chain was") for said in findings(cluster))


def test_an_old_file_of_the_gateway_is_noticed_by_the_new_books(cluster, tmp_path):
    shutil.copy(cluster.paths["gateway"], tmp_path / "before.db")
    again = InProcessCluster(tmp_path)
    again.pay(7)
    again.stop()
    lose(cluster)
    run(cluster)
    shutil.copy(tmp_path / "before.db", cluster.paths["gateway"])
    assert any(
        "gateway: its chain was truncated: HDFC has a checkpoint of entry" in said for said in findings(cluster)
    )


def test_a_chain_that_is_rebuilt_after_the_recovery_is_detected(cluster):
    lose(cluster)
    run(cluster)
    alter(cluster.paths["HDFC"], "UPDATE journal SET at_us = at_us + 1")
    make_chain_anew(cluster.paths["HDFC"], "HDFC")
    assert "its chain was rewritten" in compare(cluster)
    assert any(said.startswith("heads: HDFC: its chain was rewritten") for said in findings(cluster))


def test_many_decisions_are_carried_out_in_order(cluster, monkeypatch):
    before = read_accounts(cluster)
    monkeypatch.setattr(recover_bank, "_DECISIONS_AT_ONCE", 2)
    lose(cluster)
    run(cluster)
    assert read_accounts(cluster) == before


def test_the_program_says_in_one_line_why_it_failed(cluster, capsys, monkeypatch, tmp_path):
    accounts = tmp_path / "accounts.json"
    words = [
        "recover_bank", "--name=HDFC", f"--database={cluster.paths['HDFC']}", f"--accounts={accounts}",
        f"--gateway={cluster.paths['gateway']}", "--other", "SBI", str(cluster.paths["SBI"]), "--who=eve",
        "--why=lost",
    ]  # fmt: skip
    monkeypatch.setattr("sys.argv", words)
    assert main() == 1
    accounts.write_text('{"currency": "INR", "accounts": {"alice": 1000, "bob": 1000}}')
    assert main() == 1
    lose(cluster)
    assert main() == 0
    told = capsys.readouterr()
    missing, needless = told.err.splitlines()
    assert "there is no accounts file" in missing
    assert "there is nothing to recover" in needless
    assert '"committed": 5' in told.out
