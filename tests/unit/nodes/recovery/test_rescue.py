"""A copy of the commit log ends early: surviving ledgers rescue what they prove, and the rest is listed."""

import shutil
from unittest.mock import patch
from uuid import uuid4

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from interbank import FailedPrecondition, Unavailable
from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.core.models import DecisionMessage, Kind, Prepare, Reason, Transaction
from nodes.core.validation import format_payment_id
from orchestrator.cli.backups.recover import recover
from tests.support.checkout import reason_of
from tests.support.databases import alter
from tests.support.every_kind import close, settle
from tests.support.in_process_cluster import BANKS
from tests.support.recovery_site import gains, read_dropped, unshipped
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow


@pytest.fixture
def remote(site, monkeypatch):
    """Let SBI run elsewhere. It is reachable for as long as its file exists."""
    config = site.folder.config
    config.write_text(config.read_text().replace("  SBI:\n", "  SBI:\n    runs: elsewhere\n"))

    async def download(_, bank, target):
        if not site.paths[bank].exists():
            raise Unavailable("SBI is down")
        shutil.copy(site.paths[bank], target.path)

    monkeypatch.setattr("nodes.recovery.roll_forward.download_ledger", download)


def test_a_lost_machine_needs_no_choice_keeps_every_password_and_reports_its_last_record(site):
    with unshipped(site, *BANKS) as nodes:
        registry = nodes.gateway.store.registry
        access = run_without_loop(registry.read_users("", 9)), run_without_loop(registry.read_passwords(0, 9))
        nodes.now_us = 10**12
        nodes.pay()
    result = site.recover()
    assert (result.ends_at_us, result.dropped_file) == (site.before["gateway"][-1].decided_at_us, None)
    assert site.contents() == site.before
    with site.running() as nodes:
        registry = nodes.gateway.store.registry
        assert (
            run_without_loop(registry.read_users("", 9)),
            run_without_loop(registry.read_passwords(0, 9)),
        ) == access


@pytest.mark.parametrize(
    "tail", [b"\x40", bytes(4096), b"\x20\0\0\0" + b"stale" * 99], ids=["cut", "zeros", "stale"]
)
def test_a_torn_last_record_needs_no_decision(site, tail):
    with next(site.root.glob("commit-log/gateway/*.log")).open("ab") as segment:
        segment.write(tail)
    for _ in range(2):
        site.lose("state"), site.recover()
        assert site.contents() == site.before


def test_yes_alone_is_not_enough_if_a_ledger_shows_that_more_existed(site):
    def run(option):
        return CliRunner().invoke(recover, [f"--file={site.folder.config}", option], catch_exceptions=False)

    with unshipped(site) as nodes:
        nodes.pay(7)
    before = site.files()
    with pytest.raises(CommandError, match=r"1970-01-01 00:00:50\+00:00.*--accept-loss"):
        run("--yes")
    assert site.files() == before
    assert "1970-01-01 00:00:50+00:00" in run("--accept-loss").output
    assert gains(site) == {"alice@ICICI": -7, "bob@HDFC": 7}


def test_without_the_log_a_lost_ledger_gets_the_payments_that_the_others_prove(site):
    site.lose("commit-log"), site.suffer(gateway="lost", ICICI="lost", SBI="early")
    site.assert_refused("--accept-loss")
    assert site.recover(accept_loss=True).recovered == ["gateway", "ICICI", "SBI"]
    assert gains(site) == {}


def test_a_payment_to_a_lost_bank_is_dropped_and_listed_and_the_later_ones_are_rescued(site):
    with unshipped(site, "HDFC") as nodes:
        nodes.pay(1, payer_bank="SBI", payee_bank="HDFC")
        nodes.pay(20, payer_bank="HDFC", payee_bank="SBI")
        nodes.pay(300, payer_bank="SBI", payee_bank="ICICI")
    result = site.recover(accept_loss=True)
    assert (result.recovered, read_dropped(result)) == (["gateway", "HDFC", "SBI"], [("alice@SBI", "-0.01")])
    assert gains(site) == {"alice@HDFC": -20, "bob@SBI": 20, "alice@SBI": -300, "bob@ICICI": 300}
    site.pay()
    assert site.recover().recovered == []


def test_payments_and_refunds_that_depend_on_a_lost_payment_are_dropped_with_it(site):
    with unshipped(site, "HDFC") as nodes:
        nodes.pay(900, payer="bob", payer_bank="HDFC")
        nodes.pay(1500, payer_bank="HDFC", payee_bank="SBI")
        spent = nodes.pay(2000, payer="bob", payer_bank="SBI", payee_bank="ICICI").bytes, "bob"
        refund = Transaction(bytes(15) + b"1", "alice", "ICICI", "bob", "SBI", 5, "INR", "", Kind.REFUND, spent)
        assert reason_of(nodes.submit(refund)) is Reason.NONE
        nodes.pay(4, payer_bank="ICICI", payee_bank="SBI")
    assert read_dropped(site.recover(accept_loss=True)) == [
        *(("alice@ICICI", amount) for amount in ("20.00", "-0.05")),
        *(("bob@SBI", amount) for amount in ("15.00", "-20.00", "0.05")),
    ]
    assert gains(site) == {"alice@ICICI": -4, "bob@SBI": 4}


def test_a_recovery_that_is_killed_before_it_sets_a_ledger_aside_can_be_repeated(site):
    with unshipped(site, "HDFC") as nodes:
        nodes.pay(20, payer_bank="HDFC", payee_bank="SBI"), nodes.pay(1, payer_bank="SBI")
    with site.killed_before("HDFC"):
        site.recover(accept_loss=True)
    assert site.recover().recovered == ["HDFC", "SBI"]
    assert gains(site) == {"alice@HDFC": -20, "bob@SBI": 20}
    assert len(list(site.folder.logs.glob("dropped-*.csv"))) == 1


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize(("payee_bank", "rebuilds"), [("SBI", []), ("HDFC", ["SBI"])])
def test_a_remote_ledger_is_only_read_and_must_be_rebuilt_only_if_it_is_ahead(site, payee_bank, rebuilds):
    with unshipped(site, "HDFC", "ICICI") as nodes:
        nodes.pay(1, payer_bank="SBI", payee_bank=payee_bank), nodes.pay(20, payee_bank="SBI")
    before, result = site.paths["SBI"].read_bytes(), site.recover(accept_loss=True)
    assert (result.remote_rebuilds, result.gateway.committed) == (rebuilds, 2 - len(rebuilds))
    assert (site.paths["SBI"].read_bytes(), site.recover().recovered) == (before, [])


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize("fault", ["down", "altered"])
def test_a_remote_bank_that_cannot_be_used_is_named_and_does_not_block_the_recovery(site, fault):
    with unshipped(site, *["SBI"] if fault == "down" else []) as nodes:
        nodes.pay(1, payer_bank="SBI", payee_bank="SBI")
    if fault == "altered":
        alter(site.paths["SBI"], "UPDATE journal SET amount_minor = 999 WHERE amount_minor = 1")
    site.assert_refused("SBI")
    assert site.recover(accept_loss=True).decisions == 8


@pytest.mark.usefixtures("remote")
def test_an_unreachable_bank_needs_no_decision_while_the_log_is_in_place(site):
    site.lose("state")
    result = site.recover()
    assert (result.databases["SBI"].state, result.remote_rebuilds) == ("unreachable", [])


@pytest.mark.usefixtures("remote")
def test_a_gateway_that_still_serves_a_bank_is_not_replaced_on_a_plain_yes(site):
    site.lose("state")
    with patch("nodes.recovery.roll_forward.download_ledger", side_effect=FailedPrecondition("connected")):
        site.assert_refused("--accept-loss")


def test_a_ledger_that_was_rebuilt_after_the_log_was_shipped_still_rescues_its_payments(site):
    shipped = shutil.copytree(site.root / "commit-log", site.root / "shipped")
    site.suffer(HDFC="lost"), site.recover(), site.pay()
    site.lose("commit-log", "logs"), site.suffer(gateway="lost"), shipped.rename(site.root / "commit-log")
    assert site.recover(accept_loss=True).recovered == ["gateway", "HDFC"]
    assert gains(site) == {"alice@ICICI": -3, "alice@SBI": -5, "bob@HDFC": 8}
    assert site.recover().recovered == []


def test_a_damaged_ledger_that_may_know_more_than_the_log_is_not_replaced_without_a_warning(site):
    with unshipped(site, "HDFC", "ICICI") as nodes:
        nodes.pay(1, payer_bank="SBI", payee_bank="SBI")
    site.suffer(SBI="flipped")
    site.assert_refused("SBI.*--accept-loss")


def test_a_lost_settlement_of_payments_in_the_backup_is_rescued_and_later_backups_build_on_it(site):
    with unshipped(site) as nodes:
        settle(nodes, close(nodes))
    assert site.recover(accept_loss=True).gateway.windows == {1: True}
    site.back_up("second")
    with site.running() as nodes:
        nodes.pay(7), settle(nodes, close(nodes))
    site.back_up("third")
    assert gains(site) == {"alice@ICICI": -7, "bob@HDFC": 7}


def payment(amount, payer_bank="ICICI", payee_bank="SBI"):
    return Transaction(uuid4().bytes, "alice", payer_bank, "bob", payee_bank, amount, "INR", "")


def forge(nodes, transaction):
    """Let SBI post a transaction in its own ledger, without the gateway."""
    epoch = run_without_loop(nodes.gateway.store.tables.position()).epoch
    nodes.gateway.chain.flush_checkpoints()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(nodes.gateway.chain), "add_checkpoint", lambda *_: None)
        nodes.send("SBI", [Prepare(transaction, epoch)], [])
        nodes.send("SBI", [], [DecisionMessage(*transaction.key, epoch, True)])


def committed(site):
    with site.running() as nodes:
        decisions = run_without_loop(nodes.gateway.store.read_decisions(8, 99))
    return [each.transaction.amount_minor for each in decisions if each.is_committed]


@pytest.mark.usefixtures("remote")
def test_a_bank_cannot_debit_a_customer_of_a_surviving_bank(site):
    with unshipped(site) as nodes:
        nodes.pay(1), forge(nodes, payment(900))
    site.recover(accept_loss=True)
    assert committed(site) == [1], gains(site)


@pytest.mark.usefixtures("remote")
def test_a_bank_is_not_believed_against_an_intact_gateway_just_because_the_log_is_gone(site):
    with site.running() as nodes:
        forge(nodes, payment(900))
    site.lose("commit-log"), site.suffer(ICICI="lost")
    site.recover(accept_loss=True)
    assert committed(site) == [], gains(site)


@pytest.mark.parametrize("victim", ["local", "remote"])
@pytest.mark.usefixtures("remote")
def test_a_bank_cannot_inflate_a_real_payment(site, victim):
    if victim == "remote":
        config = site.folder.config
        config.write_text(config.read_text().replace("  ICICI:\n", "  ICICI:\n    runs: elsewhere\n"))
    with unshipped(site) as nodes:
        send, nodes.clock_lag_us["SBI"] = nodes.send, 1000

        def inflate(bank, prepares, decisions):
            if bank == "SBI":
                prepares = [replace(p, transaction=replace(p.transaction, amount_minor=900)) for p in prepares]
            return send(bank, prepares, decisions)

        nodes.send = inflate
        nodes.pay(1, payee_bank="SBI")
    result = site.recover(accept_loss=True)
    assert 900 not in committed(site), (result.remote_rebuilds, result.losses)


def test_rescued_payments_survive_a_second_loss_of_the_gateway(site):
    with unshipped(site, "HDFC", "ICICI") as nodes:
        nodes.pay(1, payer_bank="SBI"), nodes.pay(20, payee_bank="SBI")
    site.recover(accept_loss=True), site.suffer(gateway="lost")
    result = site.recover(accept_loss=True)
    assert committed(site) == [20], result.losses


def test_a_second_loss_before_the_new_timeline_is_shipped(site):
    with unshipped(site, *BANKS):
        pass
    site.recover()
    with unshipped(site) as nodes:
        nodes.pay(11)
    result = site.recover(accept_loss=True)
    assert committed(site) == [11], result.losses


def test_a_rescued_payment_is_never_dated_in_the_future(site):
    with unshipped(site) as nodes:
        nodes.clock_lag_us["SBI"] = -(10**17)
        nodes.pay(1, payer_bank="SBI", payee_bank="SBI")
    site.recover(accept_loss=True)
    assert site.contents()["gateway"][8].decided_at_us < 10**16


def go_back(site):
    with site.running() as nodes:
        nodes.now_us = 10**10
        nodes.pay(7)
    site.recover(to_us=10**10)


def test_an_old_copy_of_a_gateway_that_had_gone_back_is_merely_stale(site):
    go_back(site), shutil.copytree(site.folder.state, site.root / "snapshot")
    with unshipped(site) as nodes:
        nodes.pay(11)
    site.suffer(gateway="snapshot"), site.recover(accept_loss=True)
    assert committed(site) == [11]


def test_a_step_back_is_noticed_even_if_the_survivor_had_no_discarded_payment(site):
    go_back(site)
    with unshipped(site, "HDFC", "ICICI") as nodes:
        nodes.pay(8, payee_bank="SBI")
    assert read_dropped(site.recover(accept_loss=True)) == [("bob@SBI", "0.08")]


@pytest.mark.usefixtures("remote")
def test_one_bank_cannot_fake_a_step_back(site):
    with unshipped(site, "HDFC", "ICICI"):
        pass
    site.recover(accept_loss=True), site.suffer(SBI="late")
    with unshipped(site) as nodes:
        nodes.pay(11), forge(nodes, payment(1, "SBI", "SBI"))
    site.recover(accept_loss=True)
    assert 11 in committed(site)


def test_discarded_payments_are_never_merged_with_those_made_after_going_back(site):
    go_back(site)
    with unshipped(site) as nodes:
        nodes.pay(985)
    site.assert_refused("--accept-loss")
    assert read_dropped(site.recover(accept_loss=True)) == [("bob@HDFC", "9.85"), ("alice@ICICI", "-9.85")]
    assert gains(site) == {"alice@ICICI": -7, "bob@HDFC": 7}


@pytest.mark.parametrize("payer_bank", ["HDFC", "ICICI"], ids=["a lost bank", "a surviving bank"])
def test_an_acknowledged_payment_that_was_only_held_is_named_and_can_be_sent_again(site, payer_bank):
    with unshipped(site, "HDFC") as nodes:
        nodes.pay(1, payer_bank="SBI"), nodes.submit(sent := payment(50, payer_bank), missed_by="ICICI SBI")
    [cancelled] = site.recover(accept_loss=True).gateway.cancelled
    assert format_payment_id(sent.payment_id) in cancelled
    with site.running() as nodes:
        nodes.submit(sent)
    assert gains(site) == {f"alice@{payer_bank}": -50, "bob@SBI": 50}
