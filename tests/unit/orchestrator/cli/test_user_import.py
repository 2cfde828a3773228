"""`cluster user import` and `invite`, against a real admin service. docs/how-to/accounts.md adds the banks."""

import asyncio
import csv
import json
import stat
from contextlib import nullcontext
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from interbank import errors
from interbank.v1 import admin_pb2, bank_pb2
from nodes.common.lock import LockHeld, file_lock
from nodes.core.users import activation
from nodes.gateway.services.users import importing
from nodes.rpc.calls import find_method
from nodes.rpc.errors import FailedPrecondition
from nodes.spreadsheets.members_file import read_members
from nodes.storage import database_at
from orchestrator.admin.registry import user_import, users
from orchestrator.cli.users import user
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.administered import Administered
from tests.support.lazy_names import replace_everywhere
from tests.support.registry import cached_hash

pytestmark = pytest.mark.slow

CONFIG = "gateway: {address: localhost:1000}\n"
CONFIG += "banks: {HDFC: {address: localhost:1001}, ICICI: {address: localhost:1002}}\n"
MEMBERS = "name,bank,opening_balance\nfrank,HDFC,5\ngrace,ICICI,\n"


class Operator(FakeAdmin):
    """Runs the commands, and stands in for their connection to the gateway."""

    def __init__(self, gateway, folder):
        self.gateway, self.folder, self.links = gateway, folder, folder / "links.csv"
        self.after_add, self._loop = lambda: None, asyncio.get_running_loop()
        self.ignored, self.closed = ["@note", "email", "phone", "address", "room"], []

    def call(self, request, _timeout_s=None):
        method = find_method(type(request)).name
        try:
            response = asyncio.run_coroutine_threadsafe(self.gateway.call(method, request), self._loop).result()
        except FailedPrecondition as error:
            raise (errors.IdempotencyConflict if error.violations else errors.FailedPrecondition)(
                str(error)
            ) from None
        if method == "ImportUsers":
            self.after_add()
        return response

    async def ask_banks(self, _, read):
        """Stand in for HDFC, which has an account without a user, and for ICICI, which has its own ledger."""
        closed = [{"account": account, "status": "ACCOUNT_STATUS_CLOSED"} for account in self.closed]
        for name in "HDFC", "ICICI":
            bank = AsyncMock()
            bank.name, bank.get_balances.return_value.has_own_ledger = name, name == "ICICI"
            accounts = [{"account": f"former@{name}"}, *closed]
            bank.list_balances.return_value = bank_pb2.ListBalancesResponse(balances=accounts)
            await read(bank)

    async def run(self, text=MEMBERS, *options):
        (self.folder / "members.csv").write_bytes(text.encode())
        arguments = ["import", self.folder / "members.csv", "-o", "json", "--by", "priya"]
        arguments += ["--links", self.links] if self.links else []
        arguments += ["-f", self.folder / "cluster.yaml", *options]
        arguments += [f"--ignore-column={name}" for name in self.ignored]
        return await asyncio.to_thread(CliRunner().invoke, user, [*map(str, arguments)])

    async def invoke(self, line):
        """Run another subcommand of `cluster user`, and return its JSON output."""
        arguments = [*line.split(), "-o", "json", "-f", str(self.folder / "cluster.yaml")]
        done = await asyncio.to_thread(CliRunner().invoke, user, arguments, catch_exceptions=False)
        return json.loads(done.stdout)

    async def interrupt(self, text, *options, after):
        """Lose the response to a request that the gateway has committed."""
        calls = count(1)

        def fail():
            if next(calls) == after:
                raise KeyboardInterrupt

        self.after_add = fail
        assert (await self.run(text, *options)).exit_code

    def rows(self, delimiter=","):
        lines = self.links.read_text("utf-8-sig").splitlines()
        return {row["name"]: row for row in csv.DictReader(lines, delimiter=delimiter)}


@pytest.fixture
async def operator(tmp_path, monkeypatch):
    gateway = Administered(await database_at(tmp_path / "gateway.db").open_gateway())
    await gateway.start()
    await gateway.apply([])
    await gateway.add("alice", password_hash=cached_hash("x"), accounts=[{"bank": "HDFC", "opening_minor": 100}])
    (tmp_path / "cluster.yaml").write_text(CONFIG + "console: {address: localhost:1003}\n")
    operator = Operator(gateway, tmp_path)
    replace_everywhere(monkeypatch, "orchestrator.admin.client.connect_gateway", lambda _: nullcontext(operator))
    monkeypatch.setattr(users, "is_running", lambda _: True)
    monkeypatch.setattr(importing, "fan_out", operator.ask_banks)
    yield operator
    await gateway.close()
    await gateway.store.close()


async def test_a_point_that_may_separate_thousands_is_refused_in_a_currency_with_three_decimals(operator):
    config = operator.folder / "cluster.yaml"
    config.write_text(config.read_text() + "currency: KWD\n")
    result = await operator.run("name;bank;opening_balance\nfrank;HDFC;1\ngrace;HDFC;1.500\n")
    [error] = str(result.exception).splitlines()[1:]
    assert "line 3" in error
    assert not operator.links.exists()


async def test_a_file_with_errors_adds_nobody_and_each_error_has_its_line_number(operator):
    bad = [
        "FRANK,HDFC,",
        "=x,HDFC,",
        "a,AXIS,",
        "b,HDFC,-1",
        "c,HDFC,1,000",
        "d,HDFC",
        "e,ICICI,1",
        "alice,HDFC,2",
        "former,HDFC,",
    ]
    result = await operator.run("\n".join([MEMBERS, *bad]))
    places = [line.partition(": ")[0] for line in str(result.exception).splitlines()[1:]]
    assert [int(place.split()[-1]) for place in places] == [*range(5, 5 + len(bad))]
    for text, line in ("", 1), ("name\nx", 1), ("name,bank,role", 1), ("name,bank,Name", 1), (MEMBERS + '"x', 4):
        assert f"line {line}:" in str((await operator.run(text)).exception)
    assert ([*await operator.gateway.users()], operator.links.exists()) == (["alice"], False)


@pytest.mark.parametrize(
    ("text", "options", "named"),
    [
        ("name,bank,Guthaben\nfrank,HDFC,5", [], "'Guthaben'"),
        ("name,bank,Link\nfrank,HDFC,x", ["--ignore-column", "link"], "'Link'"),
        ("name,bank,opening_balance,display_name\nfrank,HDFC,12,50", [], "opening_balance"),
    ],
)
async def test_a_column_whose_meaning_is_in_doubt_is_named_and_adds_nobody(operator, text, options, named):
    assert named in str((await operator.run(text, *options)).exception)
    assert [*await operator.gateway.users()] == ["alice"]


async def test_a_file_from_excel_gives_a_private_links_file_without_formulas(operator):
    text = "\ufeffName;Bank;Opening balance;@note;\r\nFrank;hdfc;10,50;=2+Zoë;\r\n;;;;\r\n"
    for version in text, text + "grace;HDFC;;;\r\n":
        assert (await operator.run(version)).exit_code == 0
        assert operator.rows(";")["frank"]["'@note"] == "'=2+Zoë"
    assert stat.S_IMODE(operator.links.stat().st_mode) == 0o600
    assert (await operator.gateway.users())["frank"].accounts[0].opening_minor == 1050


async def test_an_interrupted_import_keeps_the_written_links_and_replaces_the_lost_ones(operator):
    text = "name,bank\n" + "".join(f"m{number:03},HDFC\n" for number in range(104))
    await operator.interrupt(text, after=2)
    written, before = operator.rows(), await operator.gateway.users()
    await operator.interrupt(text, after=1)
    reset = await operator.gateway.change("m101", password_hash=cached_hash("chosen meanwhile"))
    await operator.gateway.start()
    report = json.loads((await operator.run(text)).stdout)
    rows, after = operator.rows(), await operator.gateway.users()
    assert (report["added"], report["skipped"], len(report["kept"])) == (["m100", "m102", "m103"], ["m101"], 100)
    assert all((rows[name], after[name]) == (written[name], before[name]) for name in report["kept"])
    assert after["m101"] == reset
    assert [row["link"].partition("#")[0] for row in rows.values()] == ["http://localhost:1003/activate"] * 103


async def test_an_import_changes_no_user_after_the_links_file_was_deleted(operator):
    await operator.run()
    before = await operator.gateway.users()
    operator.links.unlink()
    report = json.loads((await operator.run(MEMBERS + "alice,HDFC,1\n")).stdout)
    assert (report["skipped"], await operator.gateway.users()) == (["frank", "grace", "alice"], before)


@pytest.mark.parametrize("keeps_file", [True, False])
async def test_a_renewal_replaces_only_the_expired_links_of_members_without_a_credential(
    operator, monkeypatch, keeps_file
):
    text, late = MEMBERS + "active,HDFC,\ndisabled,HDFC,\n", ["frank", "grace"]
    with monkeypatch.context() as patch:
        patch.setattr(activation, "LIFETIME_DAYS", -1)
        await operator.run(text + "unlisted,HDFC,\n")
        await operator.gateway.change("active", password_hash=cached_hash("chosen"))
        await operator.gateway.change("active", invite=True)
        await operator.gateway.change("disabled", is_disabled=True)
    text += "recent,HDFC,\n"
    assert json.loads((await operator.run(text)).stdout)["expired"] == late
    written, before = operator.rows(), await operator.gateway.users()
    if not keeps_file:
        operator.links.unlink()
    await operator.interrupt(text, "--renew", after=1)
    assert [json.loads((await operator.run(text, "--renew")).stdout)["renewed"] for _ in range(2)] == [late, []]
    rows, after = operator.rows(), await operator.gateway.users()
    assert [name for name in after if after[name] != before[name]] == late
    assert [name for name in rows if rows[name]["expires_at"] > written[name]["expires_at"]] == late
    assert [*rows] == ([*written] if keeps_file else late)


async def test_a_name_that_is_taken_during_the_import_gets_no_link_and_fails_the_command(operator, monkeypatch):
    monkeypatch.setattr(user_import, "_CALL_MIN", 1)
    rival = admin_pb2.AddUserRequest(name="grace", role="ROLE_OPERATOR", invite=True, actor="dave", reason="new")
    rival.idempotency_key, operator.after_add = "once", lambda: operator.call(rival)
    result = await operator.run()
    assert ("line 3:" in str(result.exception), [*operator.rows()]) == (True, ["frank"])


async def test_with_mail_only_the_members_without_an_address_need_a_links_file(operator):
    operator.gateway.registry.has_mail, operator.ignored = True, []
    links, operator.links, text = operator.links, None, "name,bank,email,language\nm1,HDFC,a@x.org,de\n"
    assert "--links" in str((await operator.run(text + "m2,HDFC,,\n")).exception)
    assert "line 3" in str((await operator.run(text + "m2,HDFC,b@x.org,Deutsch\n")).exception)
    assert [*await operator.gateway.users()] == ["alice"]
    assert json.loads((await operator.run(text)).stdout)["mailed"] == ["m1"]
    operator.links = links
    report = json.loads((await operator.run(text + "m2,HDFC,,\nm3,HDFC,c@x.org,\n", "--renew")).stdout)
    assert (report["skipped"], report["mailed"], [*operator.rows()]) == (["m1"], ["m3"], ["m2"])
    first = (await operator.gateway.users())["m1"]
    assert (first.language, first.mail_state) == ("de", admin_pb2.MAIL_STATE_QUEUED)


async def test_the_next_list_may_repeat_a_member_without_her_balance_and_invites_her_at_a_new_address(operator):
    operator.gateway.registry.has_mail, operator.ignored = True, []
    header = "name,bank,opening_balance,email\n"
    await operator.run(header + "m1,HDFC,5,\nm2,HDFC,5,\n")
    for mailed in ["m2"], []:
        report = json.loads((await operator.run(header + "m1,HDFC,,\nm2,HDFC,,b@x.org\n")).stdout)
        assert (report["added"], report["mailed"], [*operator.rows()]) == ([], mailed, ["m1"])
    users = await operator.gateway.users()
    assert (users["m2"].accounts[0].opening_minor, users["m2"].mail_state) == (500, admin_pb2.MAIL_STATE_QUEUED)


@pytest.mark.parametrize("email", ["anna@campus", "h.campus.example", "a@x.org b@x.org"])
def test_a_malformed_address_is_an_error_of_its_line_only_with_mail(email):
    content = f"name,bank,email,member_number\nm1,HDFC,a@x.org,1\nm2,HDFC,{email},2\nm3,HDFC,,3\n".encode()
    assert [*read_members(content, "INR", has_mail=True).errors] == [3]
    assert len(read_members(content, "INR", has_mail=False).rows) == 3


async def test_a_links_file_that_is_foreign_or_in_use_is_left_alone(operator):
    with file_lock(operator.folder / ".links.csv.lock"):
        assert isinstance((await operator.run()).exception, LockHeld)
    for content in MEMBERS, "name,link,expires_at\nfrank,https://other.example/activate#x,\n":
        operator.links.write_text(content)
        assert "--links" in str((await operator.run()).exception)
        assert (operator.links.read_text(), [*await operator.gateway.users()]) == (content, ["alice"])


@pytest.mark.parametrize("command", ["invite alice", "add frank --invite", "import cluster.yaml --links out"])
@pytest.mark.parametrize(
    ("console", "remedy"), [("", "`console`"), ("console: {address: localhost:1003}", "`cluster up`")]
)
def test_a_link_requires_a_console_and_a_running_cluster(tmp_path, monkeypatch, command, console, remedy):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.yaml").write_text(CONFIG + console)
    assert remedy in str(CliRunner().invoke(user, [*command.split(), "-f", "cluster.yaml"]).exception)


NAMED = "name,bank,display_name,email,phone\nfrank,HDFC,Frank Li,f@x.org,+1\ngrace,HDFC,Grace Wu,g@typo.org,+2\n"


@pytest.mark.parametrize(
    ("old", "new", "keeps_file"), [("typo", "right", True), ("Wu", "Rao", True), ("Wu", "Rao", False)]
)
async def test_a_member_with_other_details_is_reported_and_nothing_changes(operator, old, new, keeps_file):
    await operator.run(NAMED)
    before = await operator.gateway.users()
    if not keeps_file:
        operator.links.unlink()
    result = await operator.run(NAMED.replace(old, new).replace("email", "Email") + "heidi,HDFC,,,\n")
    [error] = str(result.exception).splitlines()[1:]
    assert all(part in error for part in ("line 3", old, new, "cluster user invite grace"))
    assert await operator.gateway.users() == before


async def test_a_column_can_be_added_to_a_file_that_was_imported_before(operator):
    await operator.run("name,bank\nfrank,HDFC\n")
    for kept in (["frank"], ["frank", "grace"]):
        result = await operator.run("name,bank,room\nfrank,HDFC,4\ngrace,HDFC,5\n")
        assert json.loads(result.stdout)["kept"] == kept


async def test_a_renamed_column_does_not_give_a_link_to_another_address(operator):
    await operator.run(NAMED)
    before = operator.links.read_bytes()
    result = await operator.run(NAMED.replace("email", "address").replace("typo", "other") + "heidi,HDFC,,,\n")
    assert operator.links.read_bytes() == before
    [error] = str(result.exception).splitlines()[1:]
    assert all(part in error for part in ("line 3", "typo", "other"))


async def contacts_in(operator):
    return {row["name"]: row["contact"] for row in (await operator.invoke("ls"))["users"] if row["contact"]}


async def test_an_email_address_and_a_member_number_are_stored_and_copied_for_the_mail_merge(operator):
    operator.ignored = []
    await operator.run("name,bank,Member number,Email\nm1,HDFC,17,a@x.org\nm2,HDFC,18,\nm3,HDFC,,\n")
    assert await contacts_in(operator) == {"m1": "a@x.org, 17", "m2": "18"}
    assert (operator.rows()["m1"]["Email"], operator.rows()["m1"]["Member number"]) == ("a@x.org", "17")


@pytest.mark.parametrize("keeps_file", [True, False])
async def test_a_repeated_import_adds_the_contacts_that_are_missing_and_keeps_the_links(operator, keeps_file):
    await operator.run(NAMED)
    before = await operator.gateway.users()
    assert await contacts_in(operator) == {}
    if not keeps_file:
        operator.links.unlink()
    operator.ignored = ["phone"]
    for updated in ["frank", "grace"], []:
        assert json.loads((await operator.run(NAMED)).stdout)["updated"] == updated
    assert await contacts_in(operator) == {"frank": "f@x.org", "grace": "g@typo.org"}
    assert (await operator.gateway.users())["frank"].link_expires_at == before["frank"].link_expires_at


async def test_an_import_extends_a_contact_but_never_replaces_one(operator):
    operator.ignored = []
    for columns, cells, exit_code in [
        ("email", "a@x.org", 0),
        ("email,member_number", "a@x.org,17", 0),
        ("member_number", "17", 0),
        ("email,member_number", "thief@x.org,17", 1),
    ]:
        operator.links.unlink(missing_ok=True)
        assert (await operator.run(f"name,bank,{columns}\nm1,HDFC,{cells}\n")).exit_code == exit_code
    assert await contacts_in(operator) == {"m1": "a@x.org, 17"}


@pytest.mark.parametrize("command", ["set frank --no-display-name", "disable frank", "set frank --no-contact", ""])
async def test_an_import_gives_no_contact_to_a_member_who_was_erased_or_has_left(operator, command):
    await operator.run(NAMED)
    if "contact" in command:
        await operator.invoke("set frank --contact 17")
    if command:
        await operator.invoke(command)
    else:
        operator.closed = ["frank@HDFC"]
    operator.ignored = ["phone"]
    await operator.run(NAMED)
    assert await contacts_in(operator) == {"grace": "g@typo.org"}


async def test_an_interrupted_import_can_be_completed_with_another_reason(operator):
    await operator.interrupt(NAMED, after=1)
    assert json.loads((await operator.run(NAMED, "--reason", "again")).stdout)["added"] == ["frank", "grace"]
    assert all("/activate#" in row["link"] for row in operator.rows().values())


async def test_each_member_gets_their_own_name_and_bank_and_is_listed_on_some_page(operator, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.users.listing.USERS_PAGE", 1)
    await operator.run("name,bank,display_name\nm1,HDFC,Ann Li\nm2,ICICI,Bo Wu\nm3,HDFC,\nzoe,HDFC,\n")
    listed = (await operator.invoke("ls m"))["users"]
    assert [(row["name"], row["banks"], row["display_name"], row["status"]) for row in listed] == [
        ("m1", ["HDFC"], "Ann Li", "invited"),
        ("m2", ["ICICI"], "Bo Wu", "invited"),
        ("m3", ["HDFC"], "", "invited"),
    ]


async def test_an_invited_user_has_the_given_settings_and_a_link_to_the_console_for_their_role(operator):
    consoles = "console: {replicas: [{address: localhost:1003, audience: customers}, localhost:1004]}"
    (operator.folder / "cluster.yaml").write_text(CONFIG + consoles)
    for options, port in ("frank --merchant Books --display-name Frank", 1003), ("olga --role auditor", 1004):
        assert f":{port}/activate#" in (await operator.invoke(f"add --invite {options}"))["link"]
    frank = (await operator.gateway.users())["frank"]
    assert (frank.merchant.name, frank.display_name) == ("Books", "Frank")


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("invite alice", {"invite": True}),
        ("invite alice --keep-mandates", {"invite": True, "keep_mandates": True}),
        ("set alice --no-subject", {"subject": ""}),
        ("set alice --subject a-1", {"subject": "a-1"}),
        ("set alice --account ICICI=7", {"accounts": [{"bank": "ICICI", "opening_minor": 700}]}),
    ],
)
async def test_the_gateway_is_asked_for_exactly_the_change_that_the_options_describe(operator, line, fields):
    change, call = Mock(return_value=admin_pb2.ChangeUserResponse()), operator.call
    operator.call = FakeAdmin(ChangeUser=change, ListUsers=call).call
    await operator.invoke(f"{line} --by priya --reason why")
    [sent] = change.call_args.args
    sent.ClearField("idempotency_key")
    assert sent == admin_pb2.ChangeUserRequest(name="alice", actor="priya", reason="why", **fields)
