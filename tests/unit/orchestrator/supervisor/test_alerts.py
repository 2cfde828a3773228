"""The alerter delivers the problems of a status to real servers, through real sending processes."""

import asyncio
import errno
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from nodes.common.tasks import cancel_all
from nodes.control.node_status import NodeStatus
from nodes.health.status import find_problems
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.alert_urls import AlertUrl, read_alert_urls
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor import alerts
from orchestrator.supervisor.alerts import Alerter, AlertSettings, deliver, report_failed_start
from tests.support.alert_services import SECRET, Mailbox, Receiver, count
from tests.support.timing import until

pytestmark = pytest.mark.slow

GATEWAY = NodeStatus(
    name="gateway", node="gateway", role="gateway", state="RUNNING", address="", is_ready=True, is_responding=True
)
BANK = replace(GATEWAY, name="HDFC", node="HDFC", role="bank")
FAILED = NodeWarning(WarningCode.BACKUP_FAILED, "alice's payment 664-846 is wrong", "alice")
OTHER = NodeWarning(WarningCode.CLOCK_WRONG, "any text")


class Site:
    """A cluster's directory, and a gateway whose warnings the test chooses."""

    def __init__(self, root, *lines):
        self.folder, self.file = ClusterFolder(root), root / "alerts.secret"
        self.folder.state.mkdir()
        self.file.write_text("\n".join(lines))
        self.warnings, self.events, self.checks, self.counters = [FAILED], [], 0, {}

    @asynccontextmanager
    async def running(self):
        settings = AlertSettings(str(self.file), "Campus Pay", "UTC", after_s=0.05)
        self.alerter = Alerter(settings, self.folder, lambda *event: self.events.append(event))
        task = asyncio.create_task(self.alerter.run(self._describe))
        try:
            yield
        finally:
            await cancel_all(task)

    def _describe(self):
        self.checks += 1
        return [self.alerter.complete(replace(GATEWAY, warnings=self.warnings, counters=self.counters))]

    def own_warnings(self):
        return self.alerter.complete(GATEWAY).warnings

    async def pass_checks(self):
        goal = self.checks + 10
        await until(lambda: self.checks >= goal)


@pytest.fixture
def web():
    with Receiver().running() as receiver:
        yield receiver


@pytest.fixture
def mail():
    with Mailbox().running() as mailbox:
        yield mailbox


@pytest.mark.parametrize(
    ("gateway", "bank", "problems"),
    [
        ({}, {}, set()),
        ({}, {"is_ready": False}, {("HDFC", "not_serving", "")}),
        ({}, {"restarts": 1, "started_at": datetime.now(UTC).isoformat()}, {("HDFC", "not_serving", "")}),
        ({}, {"restarts": 1, "started_at": "2020-01-01T00:00:00Z"}, set()),
        ({}, {"counters": {"oldest_in_doubt_ms": 11_000}}, {("gateway", "in_doubt_too_long", "")}),
        ({"counters": {"balance_check_failed": True}}, {}, {("gateway", "ledgers_unbalanced", "")}),
        ({"warnings": [FAILED]}, {}, {("gateway", "backup_failed", "")}),
        (
            {"name": "gateway-2", "warnings": [replace(OTHER, subject="HDFC")]},
            {},
            {("gateway", OTHER.code, "HDFC")},
        ),
    ],
)
def test_whatever_makes_the_status_unhealthy_is_a_problem_that_names_only_nodes(gateway, bank, problems):
    nodes = [replace(GATEWAY, **gateway), replace(BANK, **bank)]
    assert set(find_problems(nodes, unsteady_s=86_400)) == problems


async def test_a_restart_neither_repeats_an_alert_nor_loses_its_end(tmp_path, web):
    site = Site(tmp_path, f"send_to: {web.url}")
    async with site.running():
        await until(lambda: site.events)
    async with site.running():
        await site.pass_checks()
    site.warnings = []
    async with site.running():
        await until(lambda: count(web, "RESOLVED", "backup_failed"))
    first, _ = web.messages
    assert "Campus Pay" in first
    assert "alice" not in first
    assert "664" not in first


async def test_a_failing_service_causes_one_warning_and_receives_its_messages_later(tmp_path, web, mail):
    site, web.status = Site(tmp_path, f"send_to: {web.url}", f"send_to: {mail.url}"), 503
    async with site.running():
        await until(lambda: count(mail, "PROBLEM", "alerts_failing") and web.attempts > 1)
        [warning] = site.own_warnings()
        site.warnings = []
        await until(lambda: count(mail, "RESOLVED", "backup_failed"))
        web.status = 200
        await until(lambda: count(mail, "RESOLVED", "alerts_failing"))
        assert not site.own_warnings()
    for service in (web, mail):
        assert [count(service, kind, "backup_failed") for kind in ("PROBLEM", "RESOLVED")] == [1, 1]
    assert not count(web, "PROBLEM", "alerts_failing")
    assert warning.code is WarningCode.ALERTS_FAILING
    assert SECRET not in f"{warning} {site.events} {site.folder.alert_state.read_text()} {mail.messages}"


async def test_a_service_that_hangs_delays_no_other_and_causes_a_warning(tmp_path, web, mail):
    web.is_awake.clear()
    site = Site(tmp_path, f"send_to: {web.url}?rto=1", f"send_to: {mail.url}")
    async with site.running():
        await until(lambda: count(mail, "PROBLEM", "backup_failed") and site.own_warnings())


async def test_the_heartbeat_stops_while_alerts_reach_nobody(tmp_path, web):
    site, web.status = Site(tmp_path, f"send_to: {web.url}"), 503
    async with site.running():
        await until(site.own_warnings)
        site.file.write_text(f"send_to: {web.url}\nheartbeat: {web.heartbeat_url}")
        attempts = web.attempts
        await until(lambda: web.attempts >= attempts + 2)
        assert not web.heartbeats
        web.status = 200
        await until(lambda: web.heartbeats)


async def test_a_corrected_url_receives_the_current_alerts(tmp_path, web):
    site = Site(tmp_path, f"send_to: nonsense://{SECRET}")
    async with site.running():
        await until(site.own_warnings)
        site.file.write_text(f"send_to: {web.url}")
        await until(lambda: count(web, "PROBLEM", "backup_failed"))
        assert not site.own_warnings()


async def test_the_loss_of_the_file_is_announced_to_the_urls_that_it_contained(tmp_path, web):
    site = Site(tmp_path, f"send_to: {web.url}")
    async with site.running():
        site.file.unlink()
        await until(lambda: count(web, "PROBLEM", "alerts_failing"))


@pytest.mark.parametrize("has_state_file", [False, True])
async def test_an_alert_is_sent_once_when_the_state_disk_is_full(tmp_path, web, monkeypatch, has_state_file):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    site = Site(tmp_path, f"send_to: {web.url}")
    if has_state_file:
        site.folder.alert_state.write_text("damaged")
    monkeypatch.setattr(alerts, "atomic_write", fail)
    async with site.running():
        await until(lambda: site.events)
        site.warnings = [FAILED, OTHER]
        await until(lambda: len(site.events) > 1)
    if has_state_file:
        async with site.running():
            site.warnings = []
            await until(lambda: count(web, "RESOLVED", "backup_failed"))
    assert count(web, "PROBLEM", "backup_failed") == 1


async def test_endless_failed_starts_cause_one_alert_which_the_next_daemon_ends(tmp_path, web):
    site = Site(tmp_path, f"send_to: {web.url}")
    async with site.running():
        await until(lambda: site.events)
    for attempt in range(20):
        await asyncio.to_thread(report_failed_start, site.folder)
        assert attempt > 2 or not count(web, "PROBLEM", "start_failed")
    assert (count(web, "PROBLEM", "start_failed"), count(web, "RESOLVED", "backup_failed")) == (1, 0)
    async with site.running():
        await until(lambda: count(web, "RESOLVED", "start_failed"))


async def test_each_kind_of_failure_has_its_own_cause_which_quotes_no_url(web):
    web.status = 401
    urls = [web.url, Mailbox().url, f"nonsense://{SECRET}"]
    causes = await asyncio.gather(*(deliver(AlertUrl("send_to", 1, url), "title", "body") for url in urls))
    assert len(set(causes) - {""}) == len(urls)
    heartbeat = await deliver(AlertUrl("heartbeat", 1, Receiver().heartbeat_url))
    assert heartbeat == causes[1], "both connections are refused"
    assert SECRET not in str(causes)


def test_an_invalid_line_is_reported_by_its_number_and_disables_no_other(tmp_path):
    (path := tmp_path / "urls").write_text(f"# note\r\nntfy://{SECRET}\r\nsend_to: json://a\r\nsend_to: json://a")
    urls = read_alert_urls(path)
    assert [url.url for url in urls.send_to] == ["json://a"]
    assert "line 2" in urls.error
    assert SECRET not in urls.error


async def test_a_waiting_proposal_is_announced_once_and_is_no_problem(tmp_path, web):
    site = Site(tmp_path, f"send_to: {web.url}")
    site.warnings, site.counters = [], {"waiting_proposals": 1, "newest_proposal_us": 7}
    for _ in range(2):
        async with site.running():
            await until(lambda: site.events)
            await site.pass_checks()
    [message] = web.messages
    assert ("WAITING" in message, "problem" in message.lower()) == (True, False)
    assert not list(find_problems([replace(GATEWAY, counters=site.counters)], unsteady_s=1))


@pytest.mark.ci
async def test_a_heartbeat_that_is_redirected_to_a_login_page_has_failed(tmp_path, web):
    site, web.heartbeat_status = Site(tmp_path, f"heartbeat: {web.heartbeat_url}"), 302
    site.warnings = []
    async with site.running():
        await until(site.own_warnings)
    assert [warning.code for warning in site.own_warnings()] == [WarningCode.HEARTBEAT_FAILING]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("user", "written", "password"),
    [("pay", "ab:cd", "ab:cd"), ("pay@example.org", 'a@@b:: ,;[c]\\"+&=%zz%2F%25', 'a@@b:: ,;[c]\\"+&=%zz/%')],
)
async def test_the_mail_server_receives_the_whole_password(tmp_path, mail, user, written, password):
    (path := tmp_path / "urls").write_text("send_to: " + mail.url.replace("//", f"//{user}:{written}@"))
    [url] = read_alert_urls(path).send_to
    assert await deliver(url, "title", "body") == ""
    assert mail.logins == [(user, password)]


@pytest.mark.ci
@pytest.mark.parametrize("password", ["ab/cd", "ab?cd", "ab#cd", "12#cd", "12?cd", "a@b?cd", "abäcd", "ab%ffcd"])
def test_a_mail_password_that_would_be_sent_wrongly_is_refused_without_being_quoted(tmp_path, password):
    (path := tmp_path / "urls").write_text(f"send_to: mailtos://pay:{password}@smtp.example.org?to=a@example.org")
    urls = read_alert_urls(path)
    assert (urls.send_to, "line 1" in urls.error, password in urls.error) == ((), True, False)


@pytest.mark.ci
@pytest.mark.parametrize(
    "url",
    [
        "mailtos://pay:a%40b@smtp.example.org:587/a@example.org/b@example.org?from=Pay <pay@example.org>",
        "mailto://[::1]:25?to=a@example.org",
        "mailtos://example.org?user=pay&pass=ab:cd",
        "tgram://123456789:abc_def/@channel",
    ],
)
def test_a_correct_url_is_used_as_it_is_written(tmp_path, url):
    (path := tmp_path / "urls").write_text(f"send_to: {url}")
    assert [found.url for found in read_alert_urls(path).send_to] == [url]


@pytest.mark.ci
def test_every_warning_is_a_problem_and_no_public_url_hides_another():
    warnings = [NodeWarning(code, "") for code in WarningCode]
    warnings += [
        NodeWarning(WarningCode.PUBLIC_URL_FAILING, "", f"{name}.public_url") for name in ("api", "console")
    ]
    assert len(set(find_problems([replace(GATEWAY, warnings=warnings)], unsteady_s=1))) == len(warnings)
