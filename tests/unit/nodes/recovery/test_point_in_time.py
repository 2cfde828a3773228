"""`recover --to` takes the money back to any moment, can be undone, and revives no withdrawn access."""

import json
import shutil
from contextlib import contextmanager

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from interbank import Outbox, OutboxState, PaymentOrder, new_payment_id
from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.core import mandates
from nodes.core.api_keys import ApiKey, KeyStatus
from nodes.core.models import Kind, Reason
from nodes.core.payment_requests import cancellation_of
from nodes.core.records import RegisteredFile
from nodes.core.registry import (
    Bank,
    Merchant,
    ProviderIdentity,
    RegistryChange,
    StoredPassword,
    digest_password,
    import_user,
    lock,
    new_user,
    secure,
    stamp,
)
from nodes.core.roles import Scope
from nodes.core.validation import format_payment_id
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_change import store_registry_change
from orchestrator.cli.backup import backup
from orchestrator.cli.recover import restore
from tests.support.checkout import approval, charge, grant, reason_of, request
from tests.support.every_kind import close, opening, order, settle
from tests.support.recovery import open_store, record_retirement
from tests.support.recovery_site import original as original
from tests.support.recovery_site import read_dropped
from tests.support.recovery_site import site as site
from tests.support.registry import declare
from tests.support.user_records import WITH_BOTH

pytestmark = pytest.mark.slow

MOMENT_US = 3600 * 1_000_000
"""A time after everything that the fixture `site` has done."""


@contextmanager
def later(site, hours=1):
    with site.running() as nodes:
        nodes.now_us = (1 + hours) * MOMENT_US
        yield nodes


def load_user(nodes, name):
    return run_without_loop(nodes.gateway.store.registry.load_users([name])).get(name)


def store_user(nodes, user, password=""):
    user = replace(user, password_digest=digest_password(password)) if password else user
    users = [stamp(load_user(nodes, user.name), user, "eve", nodes.now_us)]
    change, passwords = RegistryChange(0, "eve", "why", nodes.now_us), {user.name: StoredPassword(password)}
    state = nodes.gateway
    run_without_loop(store_registry_change(state.store, state.chain, change, users, passwords if password else {}))


@pytest.fixture
def paid(site):
    """Pay after the moment, and return the cluster's contents."""
    with later(site) as nodes:
        nodes.pay(7)
    return site.contents()


@pytest.mark.parametrize("lost", [[], ["state"]], ids=["current databases", "lost databases"])
def test_going_back_keeps_exactly_the_payments_up_to_that_time_and_lists_the_others(site, paid, lost):
    site.back_up("second"), site.lose(*lost)
    result = site.recover(to_us=paid["gateway"][-1].decided_at_us - 1)
    assert (result.step_back.payments, result.step_back.locked) == (1, {})
    assert read_dropped(result) == [("alice@ICICI", "-0.07"), ("bob@HDFC", "0.07")]
    assert site.contents() == site.before


def test_a_step_back_is_undone_or_corrected_until_the_cluster_starts(site, paid):
    arguments = [f"--file={site.folder.config}", str(site.root / "backups/first"), "--yes", "-ojson"]
    assert json.loads(CliRunner().invoke(restore, arguments, catch_exceptions=False).stdout)["decisions"] == 4
    site.recover(to_us=MOMENT_US)
    assert site.contents() == site.before
    with pytest.raises(CommandError, match="cluster up"):
        site.back_up("scheduled")
    site.recover()
    assert not list(site.folder.logs.glob("dropped-*"))
    assert site.contents() == paid
    assert site.recover().recovered == []
    site.pay(), site.lose("state")
    assert site.recover().decisions == 11


@pytest.mark.usefixtures("paid")
def test_once_the_cluster_has_started_the_discarded_payments_never_return(site):
    second = site.back_up("second")
    site.recover(to_us=MOMENT_US), site.pay()
    before = site.contents()
    assert site.recover().recovered == []
    site.lose("state")
    site.assert_refused("abandoned", backup=second)
    site.recover()
    assert site.contents() == before


def test_a_step_back_and_its_undoing_can_be_repeated_after_a_kill(site, paid):
    for options, expected in (({"to_us": MOMENT_US}, site.before), ({}, paid)):
        with site.killed_before("ICICI"):
            site.recover(**options)
        site.recover(**options)
        assert site.contents() == expected


@pytest.mark.usefixtures("paid")
def test_a_time_outside_the_kept_history_is_refused_with_the_times_that_are_possible(site):
    site.assert_refused(r"from 1970-01-01 00:00:50\+00:00 to 1970-01-01 02:00:20\+00:00", to_us=1)
    site.assert_refused(r"ends at 1970-01-01 02:00:20\+00:00", to_us=9 * MOMENT_US)


@pytest.mark.usefixtures("paid")
def test_a_step_back_that_the_log_could_not_undo_needs_more_than_yes(site):
    shipped = shutil.copytree(site.root / "commit-log", site.root / "shipped")
    with later(site, 2) as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), is_disabled=True))
    site.lose("commit-log"), shipped.rename(site.root / "commit-log")
    site.assert_refused("--accept-loss", to_us=MOMENT_US)


@pytest.mark.parametrize(
    ("withdraw", "password", "still_valid"),
    [
        (lambda user: user, "new", (False, False)),
        (lambda user: secure(user, 5), "", (False, False)),
        (lambda user: replace(user, is_disabled=True), "", (True, False)),
        (lambda user: replace(user, api_keys=(replace(user.api_keys[0], revoked_at_us=5),)), "", (True, False)),
        (lambda user: lock(user, 5), "", (True, True)),
    ],
    ids=["password changed", "secured", "disabled", "key revoked", "locked"],
)
def test_a_user_whose_access_was_withdrawn_later_is_locked_without_it(site, withdraw, password, still_valid):
    with site.running() as nodes:
        store_user(nodes, load_user(nodes, "bob"), "chosen after the backup")
        alice, bob = load_user(nodes, "alice"), load_user(nodes, "bob")
        key = ApiKey("ab" * 32, "till", (Scope.PAY,), alice.credential_digest, 1)
        store_user(nodes, replace(alice, api_keys=(key,)))
    with later(site) as nodes:
        store_user(nodes, withdraw(load_user(nodes, "alice")), password)
        store_user(nodes, new_user(declare("mallory"), "", "eve"), "hers")
    back = site.recover(to_us=MOMENT_US).step_back
    assert (list(back.locked), back.removed) == (["alice"], ["mallory"])
    with site.running() as nodes:
        alice, passwords = (
            load_user(nodes, "alice"),
            run_without_loop(nodes.gateway.store.registry.read_passwords(0, 9)),
        )
        assert (alice.is_enabled, load_user(nodes, "bob"), load_user(nodes, "mallory")) == (False, bob, None)
    has_key = any(alice.status_of(key, 1) is KeyStatus.ACTIVE for key in alice.api_keys)
    assert ("alice" in passwords, has_key) == still_valid
    assert (passwords["bob"].password_hash, "mallory" in passwords) == ("chosen after the backup", False)


def test_the_former_subject_of_a_relinked_customer_does_not_return(site):
    old, new = (ProviderIdentity("HDFC", "https://id.example", subject) for subject in ("thief", "owner"))
    with site.running() as nodes:
        store_user(nodes, replace(new_user(declare("ravi"), "", "eve"), identity=old))
    with later(site) as nodes:
        store_user(nodes, replace(load_user(nodes, "ravi"), identity=new))
    site.recover(to_us=MOMENT_US)
    with site.running() as nodes:
        found = run_without_loop(nodes.gateway.store.registry.find_subjects("HDFC", ["thief", "owner"]))
    assert [user.identity for user in found] == [new]


def test_later_revocations_and_the_second_approver_stay_but_a_later_payment_file_is_forgotten(site):
    with site.running() as nodes:
        revoked, kept, asked = grant(nodes), grant(nodes), request(10, deadline_us=2**62)
        nodes.submit(asked)
    with later(site) as nodes:
        store = nodes.gateway.store
        files = [
            RegisteredFile("bob", str(at_us), bytes(32), registered_at_us=at_us) for at_us in (1, nodes.now_us)
        ]
        run_without_loop(store.commit(GatewayChanges(files=files)))
        nodes.submit(mandates.revocation_of(revoked, "alice", 1)), nodes.submit(cancellation_of(asked, 1))
        settings = replace(
            run_without_loop(store.registry.newest_banks()), second_approver=True, at_us=nodes.now_us
        )
        run_without_loop(store_registry_change(store, nodes.gateway.chain, settings))
    site.recover(to_us=MOMENT_US)
    with later(site) as nodes:
        tried = charge(nodes, revoked, 1), approval(asked), charge(nodes, kept, 1)
        assert [reason_of(nodes.submit(attempt)) is Reason.NONE for attempt in tried] == [False, False, True]
        assert run_without_loop(nodes.gateway.store.registry.newest_banks()).second_approver
        assert run_without_loop(nodes.gateway.store.read_files(0, 9)) == files[:1]


@pytest.mark.usefixtures("paid")
@pytest.mark.parametrize(("is_terminal", "answer"), [(False, "y"), (True, ""), (True, "y")])
def test_only_a_yes_on_a_terminal_changes_anything(site, monkeypatch, is_terminal, answer):
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: is_terminal)
    before, is_confirmed = site.files(), is_terminal and answer == "y"
    arguments = [str(site.root / "backups/first"), f"--file={site.folder.config}"]
    done = CliRunner().invoke(restore, arguments, input=f"{answer}\n")
    assert "5 payments" in done.stderr
    assert (done.exit_code == 0, site.files() != before) == (is_confirmed, is_confirmed)


def test_a_retired_bank_stays_retired_unless_that_would_strand_a_debt(site):
    with later(site) as nodes:
        settle(nodes, close(nodes))
        settled_at_us = nodes.now_us
        record_retirement(nodes.gateway.store, "SBI", settled_at_us + 1, nodes.gateway.chain)
    site.folder.config.write_text(site.folder.config.read_text() + "retired_banks: [SBI]\n")
    site.paths["SBI"].unlink()
    site.assert_refused("SBI", to_us=MOMENT_US)
    for options in ({"to_us": settled_at_us}, {}):
        assert site.recover(**options).recovered == ["gateway", "HDFC", "ICICI"]
        with open_store(site.paths["gateway"]) as store:
            assert run_without_loop(store.registry.newest_banks()).retired == ("SBI",)


def test_a_bank_that_joined_later_stays_a_member_with_an_empty_ledger(site):
    config = site.folder.config
    config.write_text(config.read_text().replace("\nbanks:\n", "\nbanks:\n  AXIS:\n    address: localhost:7999\n"))
    with later(site) as nodes:
        settings = run_without_loop(nodes.gateway.store.registry.newest_banks())
        settings = replace(settings, banks=(Bank("AXIS"), *settings.banks), at_us=nodes.now_us)
        run_without_loop(store_registry_change(nodes.gateway.store, nodes.gateway.chain, settings))
    assert site.recover().recovered == ["AXIS"]
    assert site.recover(to_us=MOMENT_US).databases["AXIS"].source == "empty"
    with site.running() as nodes:
        assert run_without_loop(nodes.gateway.store.registry.newest_banks()).banks == settings.banks
    assert site.recover().recovered == []


def test_the_owner_of_an_account_that_was_frozen_later_is_locked_unless_it_was_unfrozen(site):
    with later(site) as nodes:
        for kind, user in ((Kind.FREEZE, "alice"), (Kind.FREEZE, "bob"), (Kind.UNFREEZE, "bob")):
            nodes.submit(order(kind, user))
    assert list(site.recover(to_us=MOMENT_US).step_back.locked) == ["alice"]
    with site.running() as nodes:
        assert [load_user(nodes, name).is_enabled for name in ("alice", "bob")] == [False, True]


def test_a_user_whom_the_file_added_later_is_locked_if_her_account_was_frozen(site):
    with later(site) as nodes:
        store_user(nodes, import_user(declare("gina", accounts={"SBI": 9}), "dave"))
        nodes.submit(opening("gina", 9))
        nodes.submit(order(Kind.FREEZE, "gina"))
    assert list(site.recover(to_us=MOMENT_US).step_back.locked) == ["gina"]
    with site.running() as nodes:
        assert not load_user(nodes, "gina").is_enabled


def test_the_shells_outbox_forgets_only_the_discarded_payments(site, paid):
    outbox = Outbox(site.folder.outbox)
    ids = [format_payment_id(decision.transaction.payment_id) for decision in paid["gateway"][-2:]]
    kept, discarded, waiting = (
        outbox.save("alice", PaymentOrder(payment_id, "alice@ICICI", "bob@HDFC", 7, "INR"))
        for payment_id in (*ids, new_payment_id())
    )
    outbox.settle(kept, OutboxState.COMMITTED, ""), outbox.settle(discarded, OutboxState.COMMITTED, "")
    site.recover(to_us=MOMENT_US)
    assert [item.request for item in outbox.items("alice")] == [kept.request, waiting.request]
    assert outbox.waiting("alice") == [waiting]


def test_a_pruned_log_still_allows_a_step_back_and_its_undoing(site, monkeypatch):
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._compress", lambda *_: None)
    site.lose("backups"), site.pay()
    done = CliRunner().invoke(backup, [f"--file={site.folder.config}", "--keep=1", "-ojson"])
    assert json.loads(done.stdout)["deleted_segments"]
    site.pay()
    before = site.contents()
    with later(site) as nodes:
        nodes.pay(7)
    for options, expected in (({"to_us": MOMENT_US}, before), ({}, site.contents())):
        site.recover(**options)
        assert site.contents() == expected


def test_a_passkey_that_was_removed_later_stays_removed_and_a_former_merchant_is_locked(site):
    with site.running() as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), passkeys=WITH_BOTH.passkeys, password_digest=""))
        store_user(nodes, replace(load_user(nodes, "bob"), merchant=Merchant("Shop", ("https://shop.example",))))
    with later(site) as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), passkeys=WITH_BOTH.passkeys[1:]))
        store_user(nodes, replace(load_user(nodes, "bob"), merchant=None))
    assert list(site.recover(to_us=MOMENT_US).step_back.locked) == ["alice", "bob"]
    with site.running() as nodes:
        assert load_user(nodes, "alice").passkeys == WITH_BOTH.passkeys[1:]
