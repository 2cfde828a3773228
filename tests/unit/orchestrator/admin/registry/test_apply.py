"""`cluster apply` against a real admin service, with pages of two users."""

import asyncio
import json
from contextlib import nullcontext
from functools import partial

import pytest

from interbank.v1 import admin_pb2
from interbank.v1.operator_pb2 import BankStatus
from nodes.common.errors import CommandError
from nodes.rpc.errors import FailedPrecondition
from nodes.security.demo_passwords import DEMO_HASHES
from orchestrator.admin.registry import apply as module
from orchestrator.admin.registry import declared_users, opening_balances, settings
from orchestrator.cli.apply import describe_changes
from orchestrator.config.cluster_yaml import load_config
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.fixtures import administered as administered
from tests.support.gateway.fixtures import open_store as open_store
from tests.support.gateway.fixtures import store as store
from tests.support.registry import cached_hash, users_request

pytestmark = pytest.mark.slow

NAMES = [f"user{number:02}" for number in range(12)]


@pytest.fixture
async def apply(administered, tmp_path, monkeypatch):
    """Return a function that applies a file with these names. ``pages`` has the requests that it has sent."""
    loop = asyncio.get_running_loop()

    def call(method, request):
        return asyncio.run_coroutine_threadsafe(administered.call(method, request), loop).result()

    def apply_users(request):
        apply.pages.append(request.after)
        if len(apply.pages) == apply.fails_at:
            raise ConnectionError
        return call("ApplyUsers", request)

    async def apply(names, mode=0o600, fields=(), confirm=lambda _: None, dry_run=False):
        users = [{"name": name, "role": "customer", "password_hash": cached_hash("secret")} for name in names]
        (tmp_path / "users.json").write_text(json.dumps({"users": [user | dict(fields) for user in users]}))
        (tmp_path / "users.json").chmod(mode)
        apply.pages, config = [], load_config(tmp_path / "cluster.yaml")
        if confirm:
            job = module.preview_overwrite if dry_run else partial(module.apply_overwrite, confirm=confirm)
        else:
            job = module.preview_additions if dry_run else module.apply_additions
        apply.result = await asyncio.to_thread(job, config, "priya")
        return {each.name: each.description for each in apply.result.changes}

    apply.fails_at = 0
    client = FakeAdmin(ApplyUsers=apply_users, ApplyBanks=lambda request: call("ApplyBanks", request))
    monkeypatch.setattr(module, "connect_gateway", lambda _: nullcontext(client))
    monkeypatch.setattr(declared_users, "_PAGE_USERS", 2)
    monkeypatch.setattr("nodes.gateway.services.users.users_file.USERS_PAGE", 2)
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}")
    await administered.start()
    assert await apply(NAMES[::-1]) == dict.fromkeys(NAMES, "created") | {"HDFC": "admitted"}
    return apply


async def enabled(gateway):
    return [user.name for user in await gateway.store.registry.read_users("", 99) if user.is_enabled]


@pytest.mark.parametrize(
    "names",
    [[], ["user11"], ["user00"], ["a", "z"], ["user03", "user04"], ["user035", "user07", "user11", "z"]],
    ids=str,
)
async def test_every_user_is_dealt_with_although_the_registry_has_many_that_the_file_lacks(
    apply, administered, names
):
    assert (await apply(names)).keys() == set(names) ^ set(NAMES)
    assert await enabled(administered) == names


async def test_a_conflict_on_the_last_page_changes_nothing_on_the_first(apply, administered):
    await administered.add("zed")
    with pytest.raises(FailedPrecondition, match="zed already exists"):
        await apply(["aaron", *NAMES[1:], "zed"])
    assert await enabled(administered) == [*NAMES, "zed"]


async def test_a_dry_run_reports_what_an_apply_then_changes(apply, administered):
    changes = await apply(["aaron", *NAMES[:-1]], dry_run=True)
    assert (list(changes), await enabled(administered)) == (["aaron", "user11"], NAMES)
    assert await apply(["aaron", *NAMES[:-1]]) == changes


async def test_the_file_that_was_applied_last_is_not_sent_again_at_a_start(apply):
    assert (await apply(NAMES[::-1], confirm=None), apply.pages) == ({}, [])


async def test_the_previous_file_undoes_an_apply_that_was_interrupted(apply, administered):
    await apply(NAMES[1:], dry_run=True)
    apply.fails_at = 2 * len(apply.pages) + 2
    with pytest.raises(ConnectionError):
        await apply(NAMES[1:])
    apply.fails_at = 0
    assert await apply(NAMES[::-1]) == {"user00": "enabled"}


@pytest.fixture
def without_banks(monkeypatch):
    monkeypatch.setattr(module, "review_opening_balances", lambda *_: ([], False))


@pytest.mark.usefixtures("without_banks")
@pytest.mark.parametrize("fields", [{}, {"disabled": True}])
async def test_a_start_adds_nobody_if_a_name_with_money_may_only_have_been_corrected(apply, administered, fields):
    funded = {"accounts": {"HDFC": "300"}}
    await apply([], fields=funded)
    assert await apply(["ana"], fields=funded | fields, confirm=None) == {"ana": "created"}
    for _ in range(2):
        assert await apply(["anna", "zoe"], fields=funded, confirm=None) == {}
        assert "ana, anna, zoe" in apply.result.unapplied
    assert not await administered.store.registry.load_users(["anna", "zoe"])
    assert await apply(["bea"], fields={"accounts": {"HDFC": "0"}}, confirm=None) == {"bea": "created"}
    assert "anna" in await apply(["anna"], fields=funded)
    assert await apply(["anna", "zoe"], fields=funded, confirm=None) == {"zoe": "created"}


@pytest.mark.usefixtures("without_banks")
async def test_a_start_does_not_open_a_balance_again_that_has_moved_to_another_bank(apply, tmp_path):
    (tmp_path / "cluster.yaml").write_text(
        "banks: {HDFC: {address: localhost:1001}, SBI: {address: localhost:1002}}"
    )
    await apply(["anna"], fields={"accounts": {"HDFC": "300"}})
    assert await apply(["anna"], fields={"accounts": {"SBI": "300"}}, confirm=None) == {}
    assert "anna" in await apply(["anna"], fields={"accounts": {"HDFC": "300", "SBI": "300"}}, confirm=None)


async def test_a_file_that_everybody_can_change_is_refused(apply, administered):
    with pytest.raises(CommandError, match="is writable by all users"):
        await apply(["mallory"], mode=0o606)
    assert await enabled(administered) == NAMES


async def test_a_file_that_does_not_mention_the_second_approver_does_not_turn_it_off(
    apply, administered, tmp_path
):
    async def apply_with(line):
        (tmp_path / "cluster.yaml").write_text(f"banks: {{HDFC: {{address: localhost:1001}}}}\n{line}")
        return await apply(NAMES), administered.registry.second_approver

    assert await apply_with("second_approver: true") == ({"second approver": "required"}, True)
    assert await apply_with("") == ({}, True)
    assert await apply_with("second_approver: false") == ({"second approver": "no longer required"}, False)


async def test_every_declared_setting_reaches_the_gateway(apply, administered, tmp_path):
    oidc = (
        "{issuer: 'https://id.example', client_id: pay, scopes: [email], subject_claim: oid, fresh_login: never}"
    )
    bank = f"{{address: localhost:1001, net_debit_cap: 12.50, bic: HDFCINBB, oidc: {oidc}}}"
    staff = "{issuer: 'https://staff.example', client_id: pay}"
    (tmp_path / "cluster.yaml").write_text(f"banks: {{HDFC: {bank}}}\nstaff_oidc: {staff}")
    merchant = {"name": "Books", "origins": ["https://a.example", "https://b.example"], "cashier": True}
    await apply(["zoe"], fields={"merchant": merchant, "limits": {"per_payment": "1", "per_day": "2"}})
    zoe, registry = (await administered.users(prefix="zoe"))["zoe"], administered.registry
    assert {
        "name": zoe.merchant.name,
        "origins": zoe.merchant.origins,
        "cashier": zoe.merchant.is_cashier,
    } == merchant
    assert (zoe.limits.per_payment_minor, zoe.limits.per_day_minor, zoe.changed_by) == (100, 200, "priya")
    assert (registry.banks["HDFC"].net_debit_cap_minor, registry.banks["HDFC"].bic[:8]) == (1250, "HDFCINBB")
    provider = registry.providers["HDFC"]
    assert (provider.scopes, provider.subject_claim, provider.fresh_login.value) == (("email",), "oid", "never")
    assert registry.providers["staff"].issuer == "https://staff.example"


async def test_only_a_file_that_states_the_size_of_a_float_changes_it(apply, administered):
    async def declare(name, **size):
        await apply(["zoe"], fields={"merchant": {"name": name, "cashier": True, **size}})
        return (await administered.users(prefix="zoe"))["zoe"].merchant.float_minor

    assert await declare("Desk") == 0
    await administered.change("zoe", merchant={"name": "Desk", "is_cashier": True, "float_minor": 700})
    assert [await declare("Desk"), await declare("Front"), await declare("Front", float_size=5)] == [700, 700, 500]


async def test_a_user_who_is_disabled_in_the_file_a_second_time_is_disabled_again(apply, administered):
    for day in (1, 2):
        await apply(NAMES[:1], fields={"disabled": True, "disabled_at": f"2026-01-0{day}T00:00:00+00:00"})
        assert await enabled(administered) == []
        await administered.change(NAMES[0], is_disabled=False)


async def test_a_start_adds_users_and_accounts_but_revives_nobody_and_funds_no_namesake(apply, administered):
    await apply(NAMES[:2])
    await administered.change("user00", is_disabled=True, password_hash=cached_hash("her own"))
    await administered.add("zed")
    names, fields = ["aaron", *NAMES, "zed"], {"accounts": {"HDFC": 5}, "disabled": False}
    changes = await apply(names, fields=fields, confirm=None)
    assert changes == {"aaron": "created"} | dict.fromkeys(NAMES[:2], "accounts changed")
    assert await enabled(administered) == ["aaron", "user01", "zed"]
    assert await apply(names, fields=fields, confirm=None) == {}


@pytest.mark.parametrize("edit", [{"role": "auditor"}, {"disabled": True}, {"limits": {"per_day": 1}}], ids=str)
async def test_every_start_reports_an_edit_until_it_is_applied(apply, edit):
    for _ in range(2):
        assert await apply(NAMES, fields=edit, confirm=None) == {}
        assert "cluster apply" in apply.result.unapplied
    await apply(NAMES, fields=edit)
    await apply([*NAMES, "zed"], fields=edit, confirm=None)
    assert not apply.result.unapplied


async def test_a_start_does_not_report_a_change_that_was_made_at_the_gateway(apply, administered):
    await administered.change("user00", is_disabled=True, password_hash=cached_hash("her own"))
    assert (await apply([*NAMES, "zed"], confirm=None), apply.result.unapplied) == ({"zed": "created"}, "")


async def test_omitted_fields_and_users_from_elsewhere_stay_and_additions_need_no_question(apply, administered):
    fields = {"password_hash": cached_hash("her own"), "limits": {"per_day_minor": 5}, "merchant": {"name": "Tea"}}
    await administered.change("user00", is_disabled=True, **fields)
    await administered.add("zed")
    assert await apply(["a", *NAMES], fields={"password_hash": None}, confirm=pytest.fail) == {"a": "created"}


async def test_a_long_plan_ends_with_a_warning_for_each_reversal(apply, administered, monkeypatch):
    monkeypatch.setattr("orchestrator.cli.apply._CHANGES_SHOWN", 1)
    fields = {"password_hash": cached_hash("her own"), "limits": {"per_day_minor": 5}}
    await administered.change("user11", is_disabled=True, **fields)
    shown = []
    await apply(
        ["a", "b", *NAMES],
        fields={"disabled": False, "limits": {}},
        confirm=lambda plan: shown.extend(plan.changes),
    )
    assert shown == apply.result.changes
    assert [line.startswith("WARNING: user11") for line in describe_changes(shown)] == [False] * 3 + [True] * 2


@pytest.mark.parametrize(("room_minor", "is_warned"), [(1400, False), (1399, True), (None, True)])
async def test_the_plan_has_the_notes_and_says_whether_the_new_money_fits_under_the_ceiling(
    apply, administered, monkeypatch, room_minor, is_warned
):
    opened = admin_pb2.User(name="user00", accounts=[{"bank": "HDFC"}])
    statuses = {"HDFC": BankStatus(ceiling_room_minor=room_minor)} if room_minor else {}
    monkeypatch.setattr(opening_balances, "list_users", lambda _: [opened])
    monkeypatch.setattr(opening_balances, "query_banks", lambda *_: (statuses, {}))
    plans = []
    await apply(["a", "b", "user00"], fields={"accounts": {"HDFC": 7}}, confirm=plans.append)
    assert ("₹14.00" in plans[0].notes[-1], "WARNING" in plans[0].notes[-1]) == (True, is_warned)
    assert plans[0].may_refuse_accounts is is_warned
    monkeypatch.setattr(settings, "_running_banks", lambda _: [])
    await apply(["a"], confirm=plans.append)
    assert apply.result.notes[0] in plans[1].notes


async def test_a_lock_that_is_set_while_the_operator_reads_the_plan_stops_the_whole_apply(apply, administered):
    def lock(_):
        asyncio.run_coroutine_threadsafe(administered.change("user11", is_disabled=True), loop).result()

    loop = asyncio.get_running_loop()
    with pytest.raises(CommandError):
        await apply(NAMES[1:], fields={"disabled": False}, confirm=lock)
    with pytest.raises(FailedPrecondition):
        await administered.call("ApplyUsers", users_request([], mode=admin_pb2.APPLY_MODE_OVERWRITE))
    assert await enabled(administered) == NAMES[:-1]


async def test_a_start_gives_no_new_user_the_iban_of_another(apply):
    fields = {"accounts": {"HDFC": 0}, "ibans": {"HDFC": "DE89370400440532013000"}}
    await apply(["a"], fields=fields, confirm=None)
    with pytest.raises(FailedPrecondition, match="ibans"):
        await apply(["b"], fields=fields, confirm=None)


async def test_an_older_demo_user_gets_a_display_name_but_an_erased_one_stays_erased(apply, administered):
    fields = {"password_hash": DEMO_HASHES["bob"]}
    await administered.add("bob", **fields)
    await apply(["bob"], fields=fields, confirm=None)
    assert (await administered.users())["bob"].display_name
    await administered.change("bob", display_name="")
    await apply(["bob"], fields=fields)
    assert not (await administered.users())["bob"].display_name


async def test_an_edit_of_another_field_gives_no_replaced_password_back(apply, administered):
    await administered.change("user00", password_hash=cached_hash("her own"))
    assert (await apply(NAMES, fields={"limits": {"per_day": 1}}))["user00"] == "limits changed"
    await apply(NAMES, fields={"password_hash": None})
    assert await apply(NAMES) == {}


async def test_a_second_apply_does_not_restore_the_password_that_a_promotion_has_removed(apply):
    await apply(NAMES, fields={"role": "operator"})
    assert await apply(NAMES, fields={"role": "operator"}) == {}


async def test_deleting_a_key_is_reported_as_an_edit_and_clears_its_value(apply, administered):
    await apply(NAMES[:1], fields={"merchant": {"name": "Tea"}})
    await apply(NAMES[:1], confirm=None)
    assert apply.result.unapplied
    await apply(NAMES[:1])
    assert not (await administered.users())["user00"].HasField("merchant")


async def test_an_entry_without_a_password_does_not_inherit_a_removed_user(apply, administered):
    for names in NAMES, NAMES[1:]:
        await apply(names, fields={"password_hash": None})
    with pytest.raises(FailedPrecondition):
        await apply(NAMES, fields={"password_hash": None})
    await administered.change("user00", is_disabled=False)
    assert await apply(NAMES[1:], fields={"password_hash": None}) == {}


async def test_the_plan_shows_the_role_and_the_money_of_a_new_user(apply):
    await apply([])
    await apply(["a"], fields={"role": "operator", "accounts": {"HDFC": 900}}, confirm=None, dry_run=True)
    [shown] = describe_changes(apply.result.changes)
    assert ("operator" in shown, "900.00" in shown) == (True, True)
