"""A bank replaces its database only with a ledger that follows from the gateway's decisions."""

import asyncio
import csv
import shutil

import pytest
from msgspec import msgpack

from nodes.bank.recover import recover_ledger
from nodes.bank_history.queries import HistoryPage, HistoryQuery, ReadAccounts
from nodes.bank_history.reader import BankHistory
from nodes.common.errors import ConfigError
from nodes.core.models import DecisionMessage
from nodes.gateway.banks.readmission import order_rebuild
from nodes.storage import database_at
from nodes.storage.errors import DatabaseInUse
from tests.support.checkout import write_checkout_history
from tests.support.databases import alter, damage, rehash_chain
from tests.support.every_kind import write_history
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster
from tests.support.recovery import declare_in_file, open_store, record_gateway_recovery

OPENING = dict.fromkeys(("alice", "bob"), OPENING_MINOR)


@pytest.fixture
def folder(tmp_path):
    """Provide a stopped cluster, and older copies of two databases. HDFC's copy contains a hold."""
    cluster = InProcessCluster(tmp_path)
    cluster.pay(3)
    undelivered = cluster.pay(50, missed_by="HDFC")
    cluster.copy_database("HDFC", tmp_path / "old")
    cluster.copy_database("gateway", tmp_path / "old-gateway")
    cluster.send("HDFC", [], [DecisionMessage(undelivered.bytes, "alice", 1, commit=True)])
    cluster.pay(7)
    cluster.stop()
    declare_in_file(cluster.paths["gateway"], OPENING)
    return tmp_path


def recover(folder, backup=None, *, target=None, has_own_ledger=False, meanwhile=None):
    """Recover HDFC with encoded queries. ``meanwhile`` runs midway, and may return another gateway's store."""
    with open_store(folder / "gateway.db") as store:

        async def send(query):
            nonlocal store
            if meanwhile and query == ReadAccounts(""):
                store = await meanwhile() or store
            page = await msgpack.decode(msgpack.encode(query), type=HistoryQuery).answer(store, "HDFC")
            return msgpack.decode(msgpack.encode(page), type=HistoryPage)

        database = database_at(target or folder / "HDFC.db")
        history = BankHistory(send, "HDFC")
        return asyncio.run(recover_ledger(database, backup, history, has_own_ledger, reports=folder))


def contents(location):
    with database_at(location).read_bank("HDFC") as records:
        return {account.name: account for account in records.accounts}, records.holds


def first_entry(location):
    with database_at(location).read_bank("HDFC") as records:
        return next(records.chain.entries())


def forge(path):
    """Credit a payment to another customer, which changes none of the bank's totals."""
    alter(
        path,
        "UPDATE journal SET credit_account = 'alice' WHERE amount_minor = 3",
        "UPDATE account SET posted = posted + iif(name = 'alice', 3, -3) WHERE name IN ('alice', 'bob')",
    )
    rehash_chain(path, "HDFC")


def spoil(path):
    damage(path, 5000)


@pytest.mark.parametrize("write", [write_history, write_checkout_history])
def test_every_kind_of_transaction_is_rebuilt_and_the_command_can_be_repeated(tmp_path, write):
    write(tmp_path)
    declare_in_file(tmp_path / "gateway.db", OPENING)
    for _ in range(2):
        recover(tmp_path, target=tmp_path / "new" / "HDFC.db")
        assert contents(tmp_path / "new" / "HDFC.db") == contents(tmp_path / "HDFC.db")


@pytest.mark.parametrize("harm", [lambda path: None, spoil, lambda path: path.write_bytes(b"x" * 9000)])
def test_a_stale_or_damaged_database_is_replaced_and_kept(folder, harm):
    expected, path = contents(folder / "HDFC.db"), (folder / "old").replace(folder / "HDFC.db")
    harm(path)
    assert recover(folder), "an operator must readmit the new chain"
    assert contents(path) == expected
    assert list(folder.glob("HDFC.db.before-recovery-*"))


@pytest.mark.parametrize("harm", [None, spoil, forge])
def test_a_backup_is_used_only_if_it_is_intact_and_is_never_changed(folder, harm):
    backup, target = folder / "old", folder / "new.db"
    if harm:
        harm(backup)
    before = backup.read_bytes()
    recover(folder, backup, target=target)
    assert (contents(target), backup.read_bytes()) == (contents(folder / "HDFC.db"), before)
    assert (first_entry(target) == first_entry(folder / "HDFC.db")) is (harm is None)


def test_a_current_database_is_left_alone(folder):
    assert not recover(folder, folder / "old")
    assert not list(folder.glob("HDFC.db.before-recovery-*"))


@pytest.mark.parametrize("fault", ["forged", "ahead of the gateway", "other kind", "other bank"])
def test_a_database_that_is_not_merely_old_is_never_replaced(folder, fault):
    if fault == "forged":
        forge(folder / "HDFC.db")
    elif fault == "ahead of the gateway":
        declare_in_file(shutil.copy(folder / "old-gateway", folder / "gateway.db"), OPENING)
    elif fault == "other bank":
        shutil.copy(folder / "SBI.db", folder / "HDFC.db")
    with pytest.raises(ConfigError):
        recover(folder, has_own_ledger=fault == "other kind")
    assert not list(folder.glob("HDFC.db.*"))


def go_back(folder, **accepted):
    declare_in_file(shutil.copy(folder / "old-gateway", folder / "gateway.db"), OPENING)
    record_gateway_recovery(folder / "gateway.db", **accepted)


@pytest.mark.parametrize(("is_ordered", "backup"), [(True, None), (True, "old"), (False, None)])
def test_a_ledger_that_is_ahead_of_a_recovery_is_set_aside_and_its_postings_are_listed(
    folder, capsys, is_ordered, backup
):
    ahead = contents(path := folder / "HDFC.db")
    go_back(folder, **{"HDFC": first_entry(path)} if is_ordered else {})
    if is_ordered:
        with open_store(folder / "gateway.db") as store:
            asyncio.run(order_rebuild(store, "HDFC", "eve", "host lost"))
    for _ in range(2):
        assert recover(folder, backup and folder / backup) is not is_ordered
        assert contents(path)[0]["bob"].posted == OPENING_MINOR + 53
    assert contents(min(folder.glob("HDFC.db.before-recovery-*"))) == ahead
    [listed] = folder.glob("dropped-*.csv")
    rows = csv.DictReader(listed.read_text().splitlines())
    assert [(row["account"], row["amount"]) for row in rows] == [("bob@HDFC", "0.07")]
    assert str(listed) in capsys.readouterr().out


def test_a_recovery_that_accepted_the_ledger_explains_no_contradiction(folder):
    go_back(folder, HDFC=first_entry(folder / "HDFC.db"))
    with pytest.raises(ConfigError):
        recover(folder)


def test_a_recovery_after_which_the_ledger_has_served_explains_no_contradiction(folder):
    record_gateway_recovery(folder / "gateway.db")
    cluster = InProcessCluster(folder)
    cluster.pay(1)
    cluster.stop()
    forge(folder / "HDFC.db")
    with pytest.raises(ConfigError):
        recover(folder)


def test_a_restore_of_the_gateway_during_the_rebuild_is_noticed(folder):
    (folder / "restored").mkdir()
    declare_in_file(path := shutil.copy(folder / "old-gateway", folder / "restored" / "gateway.db"), OPENING)
    with open_store(path) as restored, pytest.raises(ConfigError):
        recover(folder, target=folder / "new.db", meanwhile=lambda: asyncio.sleep(0, restored))
    assert not (folder / "new.db").exists()


def test_a_second_rebuild_of_the_same_database_is_refused(folder):
    async def compete():
        with pytest.raises(DatabaseInUse):
            await recover_ledger(
                database_at(folder / "new.db"), None, BankHistory(None, "HDFC"), False, reports=folder
            )

    recover(folder, target=folder / "new.db", meanwhile=compete)
    assert contents(folder / "new.db") == contents(folder / "HDFC.db")


@pytest.mark.slow
def test_a_ledger_moves_to_postgresql_and_is_recovered_there(folder, postgres):
    target = postgres.create_database()
    recover(folder, folder / "HDFC.db", target=target)
    assert first_entry(target) == first_entry(folder / "HDFC.db")
    for loss in ("SELECT 1", "DROP TABLE journal", "SELECT 1", "DROP SCHEMA interbank CASCADE"):
        postgres.sql(loss, target)
        recover(folder, target=target)
        assert contents(target) == contents(folder / "HDFC.db")


@pytest.mark.parametrize("write", [write_history, write_checkout_history])
@pytest.mark.slow
def test_a_history_of_many_pages_is_rebuilt_and_its_original_is_found_current(tmp_path, monkeypatch, write):
    write(tmp_path)
    declare_in_file(tmp_path / "gateway.db", OPENING)
    for module in "bank_history.reader", "bank_history.queries", "bank.roll_forward", "bank.recover":
        for name, size in {"RECORDS_PAGE": 5, "DECISIONS_PAGE": 2, "CHAIN_PAGE": 2, "LOOKUPS_PAGE": 1}.items():
            monkeypatch.setattr(f"nodes.{module}.{name}", size, raising=False)
    for _ in range(2):
        recover(tmp_path, target=tmp_path / "new.db")
    assert contents(tmp_path / "new.db") == contents(tmp_path / "HDFC.db")
    recover(tmp_path)
    assert not list(tmp_path.glob("HDFC.db.before-recovery-*"))


@pytest.mark.slow
def test_a_database_that_only_awaits_a_decision_is_current(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(50, missed_by="HDFC")
    cluster.stop()
    recover(tmp_path)
    assert not list(tmp_path.glob("HDFC.db.before-recovery-*"))
