"""Whatever would keep the members of a closed loop from paying is a warning and an alert, and its repair ends it.

The cluster is the one that `cluster init` writes, behind a real nginx, with its logs on a small disk.
"""

import json
import os
import re
import signal
import ssl
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest

from interbank.deadlines import deadlines
from interbank.names import PeerKind
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.settings import declare_settings
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from tests.support import camt
from tests.support.alert_services import Receiver, count
from tests.support.authenticator import Authenticator
from tests.support.credentials import Authority
from tests.support.disks import Disk
from tests.support.logs import read_lines
from tests.support.nginx import adapt_site, running_nginx
from tests.support.running_cluster import call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

INIT = "init", "--name=Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
IBAN = "--iban=DE89370400440532013000", "--account-holder=Union"
MEMBERS, STAFF = "console.public_url", "console.staff_public_url"


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    root, port = tmp_path_factory.mktemp("green"), reserve_port()
    (folder := root / "campus").mkdir()
    urls = f"--public-url=https://127.0.0.1:{port}", f"--staff-public-url=https://localhost:{port}"
    call(folder, *INIT, *IBAN, *urls, "--offsite=none").check_returncode()
    config, authority = folder / "cluster.yaml", Authority(root / "ca")
    settings = load_config(config)
    config.write_text(config.read_text().replace("alerts:\n", "alerts:\n  after: 1s\n"))
    os.utime(folder / "users.json", (1, 1))  # A new file would count as being edited.
    files = authority.leaf(authority.identity(PeerKind.API))
    site = adapt_site((folder / "host/payments.conf").read_text(), files.certificate, files.key, reserve_port())
    with Receiver().running() as web, Disk(folder / "logs", 64 * 1024**2), running_nginx(root, site) as nginx:
        (folder / "alerts.secret").write_text(f"send_to: {web.url}\n")
        campus = SimpleNamespace(
            folder=folder, settings=settings, web=web, nginx=nginx, authority=authority, site=root / "site.conf"
        )
        try:
            call(folder, "up", SSL_CERT_FILE=str(authority.ca)).check_returncode()
            yield campus
        finally:
            call(folder, "down")


def list_warnings(campus):
    status = json.loads(call(campus.folder, "status", "-o", "json").stdout)
    return {(warning["code"], warning["subject"]) for warning in status["coded_warnings"]}


def expect(campus, code, *subjects):
    """Wait until these are the only subjects of warnings with this code, and until an alert has arrived."""
    wait_until(
        lambda: {subject for found, subject in list_warnings(campus) if found == code} == set(subjects),
        f"the status has {code} for {subjects}",
    )
    wait_until(lambda: not subjects or count(campus.web, "PROBLEM", code), f"{code} is announced")


@contextmanager
def edited(path, edit, then=lambda: None):
    """Edit a file as if that had happened long ago, and undo the edit afterwards."""
    original = path.read_text()
    assert edit(original) != original
    try:
        path.write_text(edit(original))
        os.utime(path, (1, 1))
        then()
        yield
    finally:
        path.write_text(original)
        os.utime(path, (2, 2))
        then()


@pytest.mark.ci
def test_a_thiefs_iban_and_second_approver_are_reported_until_the_file_is_applied(campus):
    forged = declare_settings(campus.settings, "thief")
    forged.banks[0].iban, forged.second_approver, forged.dry_run = "NL91ABNA0417164300", False, False
    with connect_gateway(campus.settings) as gateway:
        gateway.call(forged, deadlines.slow_call_s)
    expect(campus, "settings_differ", "UNI", "second approver")
    call(campus.folder, "apply", "--add-only").check_returncode()
    expect(campus, "settings_differ")
    calls = [
        line for line in read_lines(campus.folder / "logs/gateway.log") if "ApplyBanks" in line.get("rpc", "")
    ]
    assert {"dry_run" in line["request"] for line in calls if line["code"] == "OK"} == {False}, (
        "only changes are logged"
    )


def test_a_certificate_that_expires_within_14_days_is_reported(campus):
    for days, subjects in (13, [MEMBERS, STAFF]), (90, []):
        campus.authority.leaf(campus.authority.identity(PeerKind.API), days=(-1, days))
        campus.nginx.restart()
        expect(campus, "public_certificate_expiring", *subjects)


@pytest.mark.parametrize(
    "edit",
    [
        lambda site: site.replace("location / {", "location / { return 200 Welcome;", 1),
        lambda site: site.replace("Host $host", "Host other.example", 1),
        lambda site: site.replace("_customers;", "_staff;", 1),
    ],
    ids=["a default page", "a host name that the console refuses", "the staff's console"],
)
def test_a_site_that_does_not_lead_to_the_members_console_is_reported(campus, edit):
    with edited(campus.site, edit, campus.nginx.restart):
        expect(campus, "public_url_failing", MEMBERS)
    expect(campus, "public_url_failing")


def test_a_killed_proxy_is_reported_for_each_url_that_is_not_exempt(campus):
    campus.nginx.process.send_signal(signal.SIGKILL)
    expect(campus, "public_url_failing", MEMBERS, STAFF)
    wait_until(lambda: STAFF in "".join(campus.web.messages), "the staff's URL has its own alert")
    exemption = f"unchecked_urls: ['{campus.settings.console.staff_public_url}']\n"
    with edited(campus.folder / "cluster.yaml", lambda text: text + exemption):
        expect(campus, "public_url_failing", MEMBERS)
    campus.nginx.restart()
    expect(campus, "public_url_failing")


def test_a_disk_is_reported_long_before_it_is_full(campus):
    filler, disk = campus.folder / "logs/filler", os.statvfs(campus.folder / "logs")
    filler.write_bytes(bytes(int((disk.f_bavail - 0.18 * disk.f_blocks) * disk.f_frsize)))
    expect(campus, "disk_filling", "logs")
    filler.unlink()
    expect(campus, "disk_filling")
    assert campus.settings.folder.disk_history.exists()


@pytest.mark.parametrize(
    ("name", "edit", "code", "subject"),
    [
        ("cluster.yaml", lambda text: text.replace("passkeys: true", "passkeys: false"), "restart_needed", ""),
        (
            "cluster.yaml",
            lambda text: text + "staff_oidc: {issuer: 'https://id.example', client_id: pay, ca: missing.crt}\n",
            "check_failed",
            "",
        ),
        ("users.json", lambda text: text + "}", "start_would_fail", ""),
        (
            "cluster.yaml",
            lambda text: text + "staff_oidc: {issuer: 'https://127.0.0.1:1', client_id: pay}\n",
            "provider_failing",
            "staff",
        ),
    ],
    ids=[
        "an edit without a restart",
        "a check that cannot be made",
        "an invalid file",
        "a login provider that is down",
    ],
)
def test_a_configuration_that_does_not_work_is_reported(campus, name, edit, code, subject):
    with edited(campus.folder / name, edit):
        expect(campus, code, subject)
    expect(campus, code)


@pytest.mark.ci
def test_a_missing_week_and_a_shortfall_are_reported_until_they_are_mended(campus, tmp_path):
    def upload(days_ago):
        last = str(datetime.now(UTC).date() - timedelta(days_ago))
        path.write_bytes(camt.file_of(first=first, last=last))
        call(campus.folder, "account", "deposit-statement", str(path), "--yes").check_returncode()

    path, first = tmp_path / "statement.xml", str(datetime.now(UTC).date() - timedelta(9))
    call(campus.folder, "user", "add", "anna", "--invite", "--account=UNI").check_returncode()
    upload(9)
    expect(campus, "bank_statement_overdue", "UNI")
    expect(campus, "shortfall")
    call(campus.folder, "account", "deposit", "anna@UNI", "5", "--reason=a gift", "--id=forged").check_returncode()
    expect(campus, "shortfall", "UNI")
    call(campus.folder, "account", "withdraw", "anna@UNI", "5", "--reason=undone", "--id=undo").check_returncode()
    expect(campus, "shortfall")
    upload(1)
    expect(campus, "bank_statement_overdue")


@pytest.mark.ci
def test_the_repaired_cluster_is_green_once_its_keys_are_saved(campus, tmp_path):
    expect(campus, "saved_keys_outdated", "")
    call(campus.folder, "keys", "save", str(tmp_path / "keys")).check_returncode()
    wait_until(lambda: call(campus.folder, "status").returncode == 0, "the status is green")


def test_a_passkey_for_a_host_name_that_the_console_has_lost_is_reported(campus):
    invitation = call(campus.folder, "user", "add", "olga", "--role=operator", "--invite").stdout
    origin, token = re.search(r"(\S+)/activate#(\S+)", invitation).groups()
    trust, form = ssl.create_default_context(cafile=campus.authority.ca), {"token": token}
    with httpx.Client(
        base_url=origin, headers={"Origin": origin}, verify=trust, trust_env=False, timeout=60
    ) as web:
        created = Authenticator(origin).create(web.post("/activate/passkey", data=form).json()["options"])
        assert web.post("/activate/passkey", data=form, headers={"X-Passkey-Created": created}).is_success

    def move(text):
        return text.replace("//localhost", "//office.invalid").replace(
            "- address: localhost", "- address: 127.0.0.1"
        )

    with edited(campus.folder / "cluster.yaml", move):
        expect(campus, "passkeys_unusable", "")
