"""`recover --to` takes the money back to any moment, can be undone, and revives no withdrawn access."""

import json
import re
import shutil
from contextlib import contextmanager

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from interbank import GroupOrder, Outbox, OutboxState, PaymentOrder, new_payment_id
from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.core import mandates
from nodes.core.history.records import RegisteredFile
from nodes.core.history.step_back import Repair
from nodes.core.models import Kind, Reason
from nodes.core.payment_requests import cancellation_of
from nodes.core.roles import Role, Scope
from nodes.core.settlement import Debt
from nodes.core.users.activation import Activation
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.banks import Bank
from nodes.core.users.changes import activate, import_user, lock, new_user, secure, stamp
from nodes.core.users.display_names import DisplayName
from nodes.core.users.enrolment import enrol, relink
from nodes.core.users.providers import STAFF
from nodes.core.users.registry import Merchant, ProviderIdentity, StoredPassword, digest_password
from nodes.core.users.registry_log import RegistryChange
from nodes.core.users.user_plan import plan_overwrite
from nodes.core.users.webhooks import Endpoint
from nodes.core.validation import format_payment_id
from nodes.gateway.services.users.codec import user_to_proto
from nodes.presentation.users import LINK_EXPIRED, describe_status
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import save_endpoints
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import RegistryWrites, with_index
from orchestrator.backup.retention import delete_old_backups
from orchestrator.cli.backups.backup import backup
from orchestrator.cli.backups.recover import recover, restore
from tests.support.checkout import approval, charge, grant, reason_of, request
from tests.support.every_kind import close, opening, order, settle
from tests.support.in_process_cluster import BANKS, OPENING_MINOR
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


@pytest.mark.usefixtures("paid")
def test_only_a_recovery_that_changes_something_holds_the_start_back_even_if_it_is_interrupted(site):
    site.recover(), site.recover(to_us=MOMENT_US, dry_run=True)
    assert not site.folder.recovered.exists()
    with site.killed_before("HDFC"):
        site.recover(to_us=MOMENT_US)
    assert site.folder.recovered.exists()


@pytest.mark.usefixtures("paid")
def test_the_guide_returns_to_the_former_timeline_if_the_new_log_has_not_caught_up(site):
    site.recover(to_us=MOMENT_US), site.pay(), site.lose("state")
    log = site.root / "commit-log/gateway"
    newest = max(int(path.name.partition(".")[0]) for path in log.glob("*.log*"))
    for path in (*log.glob(f"{newest}.log*"), log / "head", site.folder.logs / "commit-log.head"):
        path.unlink()
    site.recover(to_us=MOMENT_US)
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
    with site.running() as nodes:  # A real gateway has the banks confirm the accounts when it starts.
        opened = RegistryWrites(opened=[(user, bank) for user in ("alice", "bob") for bank in BANKS])
        run_without_loop(nodes.gateway.store.commit(GatewayChanges(registry=opened)))
    before = site.contents()
    assert site.recover().recovered == []
    site.lose("state")
    assert site.recover(backup=second).losses == []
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
        (lambda user: user, "new", (True, False, False)),
        (lambda user: secure(user, 5), "", (True, False, False)),
        (lambda user: replace(user, is_disabled=True), "", (False, True, False)),
        (
            lambda user: replace(user, api_keys=(replace(user.api_keys[0], revoked_at_us=5),)),
            "",
            (True, True, False),
        ),
        (lambda user: lock(user, 5), "", (False, True, True)),
    ],
    ids=["password changed", "secured", "disabled", "key revoked", "locked"],
)
def test_a_user_loses_exactly_the_access_that_was_withdrawn_later(site, withdraw, password, still_valid):
    with site.running() as nodes:
        store_user(nodes, load_user(nodes, "bob"), "chosen after the backup")
        alice, bob = load_user(nodes, "alice"), load_user(nodes, "bob")
        key = ApiKey("ab" * 32, "till", (Scope.PAY,), alice.credential_digest, 1)
        store_user(nodes, replace(alice, api_keys=(key,)))
    with later(site) as nodes:
        store_user(nodes, withdraw(load_user(nodes, "alice")), password)
        store_user(nodes, new_user(declare("mallory"), "", "eve"), "hers")
    back = site.recover(to_us=MOMENT_US).step_back
    assert back.removed == ["mallory"]
    with site.running() as nodes:
        alice, passwords = (
            load_user(nodes, "alice"),
            run_without_loop(nodes.gateway.store.registry.read_passwords(0, 9)),
        )
        assert (load_user(nodes, "bob"), load_user(nodes, "mallory")) == (bob, None)
    has_key = any(alice.status_of(key, 1) is KeyStatus.ACTIVE for key in alice.api_keys)
    assert (alice.is_enabled, "alice" in passwords, has_key) == still_valid
    needs_login = bool(back.repairs.keys() & {Repair.LOGIN, Repair.LOGIN_REMOVED})
    assert ("alice" in back.locked, needs_login) == (not still_valid[0], not still_valid[1])
    assert (passwords["bob"].password_hash, "mallory" in passwords) == ("chosen after the backup", False)


def test_neither_subject_of_a_relinked_customer_logs_in_until_the_bank_decides(site):
    old, new = (ProviderIdentity("HDFC", "https://id.example", subject) for subject in ("thief", "owner"))
    with site.running() as nodes:
        store_user(nodes, replace(new_user(declare("ravi"), "", "eve"), identity=old))
    with later(site) as nodes:
        store_user(nodes, replace(load_user(nodes, "ravi"), identity=new))
    assert site.recover(to_us=MOMENT_US).step_back.repairs == {Repair.ENROLMENT: ["ravi"]}
    with site.running() as nodes:
        ravi = load_user(nodes, "ravi")
    assert not ravi.is_enabled
    assert enrol("ravi", new, relink(ravi, "thief", new)).is_enabled


def test_the_plan_names_a_leaver_who_was_paid_later_and_is_owed_again(site):
    with site.running() as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), unpaid_withdrawals=("departure",)))
    with later(site) as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), unpaid_withdrawals=()))
    assert site.recover(to_us=MOMENT_US).step_back.repairs == {Repair.LEAVER_PAID: ["alice"]}


def test_going_back_erases_a_later_contact_but_not_the_earlier_name(site):
    def store(nodes, *rows):
        changes = GatewayChanges(registry=RegistryWrites(display_names=rows))
        run_without_loop(nodes.gateway.store.commit(changes))

    alice, bob = DisplayName("alice", "Alice Berg", 1), DisplayName("bob", "Bob Berg", 1, "bob@x.org", 1)
    with site.running() as nodes:
        store(nodes, alice, bob)
    with later(site) as nodes:
        store(nodes, replace(alice, contact="thief@x.org", contact_set_at_us=MOMENT_US + 1))
        store_user(nodes, load_user(nodes, "alice"))
    assert site.recover(to_us=MOMENT_US).step_back.repairs == {Repair.CONTACT: ["alice"]}
    with site.running() as nodes:
        rows = run_without_loop(nodes.gateway.store.registry.read_display_rows(0, 9))
    assert rows == [with_index(alice), with_index(bob)]
    assert "thief" not in str(rows)


def test_nobody_is_locked_for_pairing_a_till_or_accepting_an_invitation(site):
    with site.running() as nodes:
        bob = load_user(nodes, "bob")
        code = ApiKey("ab" * 32, "till", (Scope.PAIRING,), bob.credential_digest, 1)
        store_user(nodes, replace(bob, api_keys=(code,)))
        store_user(
            nodes, replace(load_user(nodes, "alice"), password_digest="", activation=Activation("link", 2**62))
        )
    with later(site) as nodes:
        till = replace(code, digest="cd" * 32, scopes=(Scope.TILL,))
        store_user(nodes, replace(load_user(nodes, "bob"), api_keys=(till,)))
        store_user(nodes, activate(load_user(nodes, "alice"), "chosen"), "chosen")
    back = site.recover(to_us=MOMENT_US).step_back
    assert (back.locked, back.repairs) == ({}, {Repair.LOGIN: ["alice"], Repair.TILL: ["bob"]})
    with site.running() as nodes:
        alice, stall = load_user(nodes, "alice"), load_user(nodes, "bob")
    assert (stall.is_enabled, stall.api_keys, stall.credential_digest) == (True, (), bob.credential_digest)
    assert describe_status(user_to_proto(alice, (), 0, None)) == LINK_EXPIRED, "`user import --renew` invites her"


def test_a_repeated_step_back_has_the_same_plan_although_it_voids_an_open_invitation(site):
    with site.running() as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), password_digest=""))
        store_user(nodes, replace(load_user(nodes, "alice"), activation=Activation("link", 2**62)))
    with later(site) as nodes:
        nodes.pay(7)
    assert site.recover(to_us=MOMENT_US).step_back == site.recover(to_us=MOMENT_US).step_back


def test_the_plan_tells_a_window_that_must_be_settled_again_from_one_that_is_open_again(site):
    with site.running() as nodes:
        first = close(nodes)
    with later(site) as nodes:
        settle(nodes, first), nodes.pay(7), close(nodes)
    back = site.recover(to_us=MOMENT_US).step_back
    assert (back.unsettled_windows, back.reopened_debts) == ([1], [Debt(2, "ICICI", "HDFC", 7, "INR")])


def test_the_plan_lists_a_debt_that_was_settled_later_although_its_window_was_not(site):
    with site.running() as nodes:
        nodes.pay(7)
        debt = next(close(nodes).debts())
    with later(site) as nodes:
        nodes.submit(debt.settlement(bytes(range(16)), "HDFC", "wire"))
    back = site.recover(to_us=MOMENT_US).step_back
    assert (back.unsettled_windows, back.unsettled_debts) == ([], [debt])


def test_a_passkey_that_only_confirmed_a_providers_login_does_not_become_a_login(site):
    with site.running() as nodes:
        staff = replace(new_user(declare("dave", Role.OPERATOR), "", "eve"), passkeys=WITH_BOTH.passkeys)
        store_user(nodes, replace(staff, identity=ProviderIdentity(STAFF, "https://old.example", "dave")))
    with later(site) as nodes:
        store_user(nodes, replace(staff, identity=ProviderIdentity(STAFF, "https://new.example", "dave")))
    site.recover(to_us=MOMENT_US)
    with site.running() as nodes:
        assert (load_user(nodes, "dave").identity, load_user(nodes, "dave").passkeys) == (None, ())


@pytest.mark.parametrize("has_users_file", [True, False])
def test_an_intruder_who_claims_to_come_from_the_users_file_keeps_nothing(site, has_users_file):
    with later(site) as nodes:
        intruder = import_user(declare("mallory", Role.OPERATOR, accounts={"SBI": 5_000_000}), "eve")
        store_user(nodes, replace(intruder, passkeys=WITH_BOTH.passkeys))
    if not has_users_file:
        (site.root / "users.json").unlink()
    assert site.recover(to_us=MOMENT_US).step_back.removed == ["mallory"]
    assert site.contents() == site.before
    with site.running() as nodes:
        found = load_user(nodes, "mallory")
    kept = found and (found.role, found.password_digest, found.passkeys, found.accounts)
    assert kept == (None if has_users_file else (Role.CUSTOMER, "", (), ()))


def test_an_account_on_which_no_bank_has_voted_is_left_to_the_gateway(site):
    with site.running() as nodes:
        store_user(nodes, import_user(declare("gina", accounts={"SBI": 5_000_000}), "eve"))
    with later(site) as nodes:
        nodes.pay(7)
    site.recover(to_us=MOMENT_US)
    assert site.contents() == site.before
    with site.running() as nodes:
        assert run_without_loop(nodes.gateway.store.registry.load_pending(["gina"])) == {"gina": ["SBI"]}


def test_a_step_back_does_not_take_a_bank_above_a_ceiling_that_was_lowered_later(site):
    with later(site) as nodes:
        nodes.submit(order(Kind.WITHDRAWAL, "bob", 900))
    config = site.folder.config
    config.write_text(config.read_text().replace("\n  SBI:\n", "\n  SBI:\n    ceiling: 15\n"))
    site.assert_refused("ceiling of ₹15.00", to_us=MOMENT_US)


def test_the_plan_gives_the_sums_and_names_the_payouts_and_settlements_before_it_asks(site):
    with later(site) as nodes:
        nodes.submit(order(Kind.DEPOSIT, "bob", 500_000)), nodes.submit(order(Kind.WITHDRAWAL, "bob", 40_000))
        settle(nodes, close(nodes))
        store_user(nodes, new_user(declare("mallory"), "", "eve"))
    arguments = [f"--file={site.folder.config}", "--to=1970-01-01T01:00Z"]
    plan = CliRunner().invoke(recover, arguments).stderr
    for fact in (
        "1 deposit, ₹5,000.00",
        "₹400.00 to bob@SBI",
        "contain ₹10.00",
        "₹0.12 from ICICI to HDFC",
        "mallory",
    ):
        assert fact in plan
    report = CliRunner().invoke(recover, [*arguments, "--yes"], catch_exceptions=False).stdout
    new = [line for line in report.splitlines() if line not in plan and "history ends" not in line]
    assert all(re.match(r"Recovered |/.*csv |The previous data |To undo |Next: ", line) for line in new), new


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
        assert run_without_loop(nodes.gateway.store.tables.read_page("registered_file")) == files[:1]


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


def test_a_thief_cannot_prevent_a_step_back_by_retiring_a_bank(site):
    with later(site) as nodes:
        settle(nodes, close(nodes))
        record_retirement(nodes.gateway.store, "SBI", 2**61, nodes.gateway.chain)
    assert site.recover(to_us=MOMENT_US).step_back.unretired == ["SBI"]
    site.pay()
    assert site.contents()["SBI"]["alice"] == site.before["SBI"]["alice"] - 5


@pytest.mark.parametrize("is_file_edited", [False, True], ids=["a forged declaration", "a later edit"])
def test_the_next_apply_does_not_bring_back_a_replaced_password(site, monkeypatch, is_file_edited):
    first = declare("gina")
    entry, other = (
        declare("gina", password="edited") if is_file_edited else first,
        declare("gina", password="edited"),
    )
    monkeypatch.setattr("orchestrator.backup.recover_cluster.read_users", lambda _: [entry])
    with site.running() as nodes:
        store_user(nodes, import_user(first, "eve")), store_user(nodes, load_user(nodes, "gina"), "her own")
    with later(site) as nodes:
        store_user(nodes, plan_overwrite(load_user(nodes, "gina"), other, (), "eve", "INR"))
        store_user(nodes, secure(load_user(nodes, "gina"), 5))
    site.recover(to_us=MOMENT_US)
    with site.running() as nodes:
        assert plan_overwrite(load_user(nodes, "gina"), entry, (), "eve", "INR").password_digest == ""


@pytest.mark.usefixtures("paid")
def test_a_step_back_says_if_later_withdrawals_may_be_unknown(site):
    assert site.recover(to_us=MOMENT_US, dry_run=True).step_back.known_until_us is None
    site.suffer(gateway="lost"), site.lose("logs")
    assert site.recover(to_us=MOMENT_US, accept_loss=True).step_back.known_until_us > MOMENT_US


def test_a_bank_that_joined_later_gets_an_empty_ledger_and_must_be_admitted_again(site):
    config = site.folder.config
    config.write_text(config.read_text().replace("\nbanks:\n", "\nbanks:\n  AXIS:\n    address: localhost:7999\n"))
    with later(site) as nodes:
        settings = run_without_loop(nodes.gateway.store.registry.newest_banks())
        settings = replace(settings, banks=(Bank("AXIS"), *settings.banks), at_us=nodes.now_us)
        run_without_loop(store_registry_change(nodes.gateway.store, nodes.gateway.chain, settings))
    assert site.recover().recovered == ["AXIS"]
    assert site.recover(to_us=MOMENT_US).databases["AXIS"].source == "empty"
    with site.running() as nodes:
        assert run_without_loop(nodes.gateway.store.registry.newest_banks()).banks == settings.banks[1:]
    assert site.recover().recovered == []


def test_an_account_that_was_frozen_or_closed_later_is_frozen_unless_it_was_unfrozen(site):
    def at_icici(transaction):
        return replace(transaction, payer_bank="ICICI", payee_bank="ICICI")

    with later(site) as nodes:
        for kind, user in ((Kind.FREEZE, "alice"), (Kind.FREEZE, "bob"), (Kind.UNFREEZE, "bob")):
            nodes.submit(order(kind, user))
        for kind, minor in ((Kind.WITHDRAWAL, OPENING_MINOR), (Kind.CLOSE, 0)):
            assert reason_of(nodes.submit(at_icici(order(kind, "bob", minor)))) is Reason.NONE
    back = site.recover(to_us=MOMENT_US).step_back
    assert (back.locked, site.contents()["ICICI"]) == ({}, site.before["ICICI"])
    assert back.repairs == {Repair.ACCOUNT_FROZEN: ["alice@SBI"], Repair.ACCOUNT_CLOSED: ["bob@ICICI"]}
    with later(site) as nodes:
        payouts = [order(Kind.WITHDRAWAL, user, 1) for user in ("alice", "bob", "bob")]
        reasons = [reason_of(nodes.submit(payout)) for payout in (*payouts[:2], at_icici(payouts[2]))]
    assert reasons == [Reason.ACCOUNT_FROZEN, Reason.NONE, Reason.ACCOUNT_FROZEN]


def test_a_user_whom_the_file_added_later_is_locked_if_her_account_was_frozen(site, monkeypatch):
    entry = declare("gina", accounts={"SBI": 9})
    monkeypatch.setattr("orchestrator.backup.recover_cluster.read_users", lambda _: [entry])
    with later(site) as nodes:
        store_user(nodes, import_user(entry, "dave"))
        nodes.submit(opening("gina", 9))
        nodes.submit(order(Kind.FREEZE, "gina"))
    back = site.recover(to_us=MOMENT_US).step_back
    assert (list(back.locked), back.reopened) == (["gina"], {"gina@SBI": 9})
    with site.running() as nodes:
        assert not load_user(nodes, "gina").is_enabled


def test_an_endpoint_that_an_earlier_release_has_changed_since_the_backup_is_deleted(site):
    def save(nodes, **urls):
        endpoints = [Endpoint(name, "bob", url, "secret") for name, url in urls.items()]
        run_without_loop(nodes.gateway.store.commit(save_endpoints(endpoints)))

    with site.running() as nodes:
        save(nodes, changed="https://shop.example", kept="https://shop.example")
    site.back_up("second")
    with later(site) as nodes:
        save(nodes, changed="https://thief.example"), nodes.pay()
    site.recover(to_us=MOMENT_US)
    with site.running() as nodes:
        assert [found.id for found in run_without_loop(nodes.gateway.store.tables.endpoints.of_user("bob"))] == [
            "kept"
        ]


def test_the_shells_outbox_forgets_only_the_discarded_payments(site, paid):
    outbox = Outbox(site.folder.outbox)
    ids = [format_payment_id(decision.transaction.payment_id) for decision in paid["gateway"][-2:]]
    kept, discarded, waiting = (
        outbox.save("alice", PaymentOrder(payment_id, "alice@ICICI", "bob@HDFC", 7, "INR"))
        for payment_id in (*ids, new_payment_id())
    )
    outbox.settle(kept, OutboxState.COMMITTED, ""), outbox.settle(discarded, OutboxState.COMMITTED, "")
    outbox.settle(outbox.save("alice", GroupOrder.create([kept.request] * 2)), OutboxState.COMMITTED, "")
    site.recover(to_us=MOMENT_US)
    assert [item.request for item in outbox.items("alice")] == [kept.request, waiting.request]
    assert outbox.waiting("alice") == [waiting]


@pytest.mark.usefixtures("paid")
def test_a_discarded_backup_does_not_displace_the_one_from_before_the_step_back(site):
    def back_up(day):
        return delete_old_backups(site.folder, site.back_up(f"2030-01-0{day}T00-00-00Z"), keep=2)

    valid = (site.root / "backups/first").rename(site.root / "backups/2030-01-01T00-00-00Z")
    (job := site.folder.job_record("backup")).write_text("{}")
    back_up(2), site.recover(to_us=MOMENT_US), site.pay()
    assert (back_up(3), job.exists()) == ([], False)
    assert valid in back_up(4)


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


def test_a_passkey_and_a_merchant_status_that_were_removed_later_stay_removed(site):
    with site.running() as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), passkeys=WITH_BOTH.passkeys, password_digest=""))
        store_user(nodes, replace(load_user(nodes, "bob"), merchant=Merchant("Shop", ("https://shop.example",))))
    with later(site) as nodes:
        store_user(nodes, replace(load_user(nodes, "alice"), passkeys=WITH_BOTH.passkeys[1:]))
        store_user(nodes, replace(load_user(nodes, "bob"), merchant=None))
    assert site.recover(to_us=MOMENT_US).step_back.locked == {}
    with site.running() as nodes:
        assert load_user(nodes, "bob").merchant is None
        assert load_user(nodes, "alice").passkeys == WITH_BOTH.passkeys[1:]
