"""Each safeguard that `cluster init` turns on refuses something, or warns, in the running cluster.

The rules have tests of their own. These tests follow the wiring, from an option of `init` through cluster.yaml and
the supervisor to the rule, so no value here equals a default. `PROOFS` names the test of each setting and job.

The tests share one cluster, and run in order. The last ones move the cluster's clock forwards.
"""

import ast
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, suppress
from datetime import datetime, timedelta
from pathlib import Path
from uuid import uuid4
from zoneinfo import ZoneInfo

import httpx
import psutil
import pytest
import yaml

import nodes
from interbank import ClientError, InvalidArgument, Unauthenticated
from interbank.v1 import account_pb2, admin_pb2, passkey_pb2, payment_pb2
from nodes.common.platform import landlock_version, short_socket_path
from nodes.common.waiting import Deadline, poll
from nodes.control.client import fetch_nodes, fetch_supervisor
from nodes.rpc.context import PASSKEY_CREDENTIAL_KEY
from nodes.security.passwords import hash_password
from orchestrator.admin.client import connect_gateway
from orchestrator.cli.lifecycle import init
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.pki import certificates
from orchestrator.pki.authority import load_authority
from orchestrator.supervisor.jobs.checks import read_result
from orchestrator.supervisor.jobs.shipments import read_shipments
from orchestrator.supervisor.lifecycle.planner import make_plan
from orchestrator.supervisor.process import Lifeline
from tests.support import fork_server, forked_popen, intruder, raw_grpc
from tests.support.alert_services import Receiver, count
from tests.support.authenticator import Authenticator
from tests.support.pages import Visitor, open_link
from tests.support.processes import is_alive
from tests.support.running_cluster import ROOT, environment, with_payment_timeout, with_setting
from tests.support.shifted_clock import ShiftedClock
from tests.support.timing import PAYMENT_TIMEOUT_S, wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.real_processes]
needs_landlock = pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")

# fmt: off
PROOFS = {
    "operator.* currency": "test_the_pages_show_the_operators_name_links_and_currency",
    "default_limits.per_payment": "test_a_payment_above_the_default_limit_is_declined",
    "default_limits.per_day time_zone": "test_the_default_daily_limit_holds_until_the_local_midnight",
    "banks.*.ceiling": "test_a_bank_near_its_ceiling_causes_an_alert_and_declines_a_deposit_above_it",
    "banks.*.net_debit_cap": "test_a_bank_near_its_cap_causes_a_warning_and_cannot_exceed_it",
    "banks.*.top_up_text": "test_the_pages_show_the_operators_name_links_and_currency",
    "second_approver": "test_an_operators_deposit_waits_for_a_second_operator",
    "require_staff_passkeys": "test_staff_without_a_passkey_are_refused",
    "console.replicas": "test_the_customers_console_and_its_certificate_admit_no_staff",
    "console.public_url": "test_host.py::test_the_site_insists_on_https_and_on_secure_cookies",
    "console.staff_public_url": "test_host.py::test_nothing_but_a_passkey_logs_in_at_the_staffs_host",
    "console.trusted_proxies": "test_host.py::test_guessing_passwords_locks_out_only_the_guessers_address",
    "api.address": "test_the_api_refuses_strangers_and_webhooks_to_this_machine",
    "gateway.address banks.*.address": "test_a_payment_above_the_default_limit_is_declined",
    "gateway.commit_log": "test_each_payment_is_also_recorded_on_the_second_disk",
    "alerts.urls_file": "test_a_bank_near_its_ceiling_causes_an_alert_and_declines_a_deposit_above_it",
    "settlement.close_every": "test_the_month_closes_at_the_local_midnight_and_no_earlier",
    "backups.directory backups.at job:backup": "test_the_nightly_backup_is_punctual_and_deletes_the_oldest",
    "backups.offsite job:shipment": "test_the_supervisor_ships_to_the_repository",
    "job:rehearsal": "test_the_monthly_rehearsal_warns_if_it_fails",
    "job:certificate-renewal": "test_the_supervisor_renews_a_certificate_that_expires_soon",
    "file:payments.conf": "test_host.py::test_a_flood_of_requests_beyond_the_queue_is_dropped",
    "file:restart-nginx.conf": "test_host.py::test_systemd_accepts_the_drop_in_that_restarts_nginx",
    "file:payments.service": "test_host.py::test_the_units_command_exits_so_that_systemd_restarts_it_after_a_kill_but_not_after_down",  # noqa: E501
}
"""The test of each key that `init` writes into cluster.yaml, of each job, and of each file for the host."""
# fmt: on

PASSWORD = "violet tram at noon"
MEMBERS = [f"m{number}" for number in range(10)]
CONFINED = {
    "api": "certs/api/api.key",
    "console-1": "certs/client/customer-console.key",
    "console-2": "certs/client/console.key",
}
LINKS = {f"--{name}-url": f"https://campus.example/{name}" for name in ("help", "imprint", "privacy")}
KEPT_BACKUPS = 3


def choose_zone():
    """Return a time zone far from UTC, in which neither midnight nor the backup's time is near."""
    zones = map(ZoneInfo, ("Pacific/Kiritimati", "Asia/Kolkata"))
    return next(zone for zone in zones if 5 <= datetime.now(zone).hour < 22)


class Campus:
    """A real installation with two banks. ``disk`` is its second disk, and ``alerts`` receives its alerts."""

    def __init__(self, root, disk, alerts, lifeline):
        self.folder, self.disk, self.alerts = root / "campus", disk, alerts
        self.folder.mkdir()
        self.files, self.clock, self.zone = ClusterFolder(self.folder), ShiftedClock(root / "clock"), choose_zone()
        self.handle = ClusterHandle(self.files, PASSWORD, lifeline.read_fd)
        python_path = f"{self.clock.directory}:{environment()['PYTHONPATH']}"
        self.handle.command = fork_server.cluster_command(python_path)
        # The nodes start as they do in production. Only the supervisor and its many jobs are forks.
        programs = [
            program for program in forked_popen.PROGRAMS if not program.startswith(("nodes", "orchestrator.lab"))
        ]
        self._variables = {"PYTHONPATH": python_path, **fork_server.forking_variables(python_path, programs)}
        self.options = {
            "--name": "Campus Pay",
            "--currency": "EUR",
            "--time-zone": self.zone.key,
            "--bank": "UNI",
            "--public-url": "https://pay.campus.example",
            "--staff-public-url": "https://staff.campus.example",
            "--ceiling": "5000",
            "--net-debit-cap": "40",
            "--per-payment": "70",
            "--per-day": "110",
            "--commit-log": disk / "log",
            "--backup-directory": disk / "backups",
            "--offsite": root / "repository",
            "--top-up-text": "Pay cash at the library.",
            **LINKS,
        }

    def start(self):
        self.run(
            "init", *(f"{name}={value}" for name, value in self.options.items()), "--bank=ARTS", "--free-ports"
        )
        text = self.files.config.read_text()
        self.written = yaml.safe_load(text)
        # `init` has no options for these settings.
        text = with_setting(with_payment_timeout(text, PAYMENT_TIMEOUT_S), "alerts", "after: 1s")
        text = re.sub(r"(?m)^  at: .*", f"  at: '04:30'\n  keep: {KEPT_BACKUPS}", text)
        text = with_setting(text, "api", "trusted_proxies: [127.0.0.1/32, '::1/128']")
        self.files.config.write_text(f"{text}clients: [till]\nretention: 400d\n")
        with (self.folder / "alerts.secret").open("a") as file:
            file.write(f"send_to: {self.alerts.url}\nheartbeat: {self.alerts.heartbeat_url}\n")
        login = {"role": "customer", "password_hash": hash_password(PASSWORD)}
        users = [{"name": name, "accounts": {"UNI": "300", "ARTS": "0"}, **login} for name in MEMBERS]
        # `cluster up` tries a demo password only for the first users, so the gateway must refuse this one.
        users.append({"name": "walter", **login, "password_hash": hash_password("walter123")})
        users += [{"name": role, **login, "role": role} for role in ("operator", "auditor")]
        (self.folder / "users.json").write_text(json.dumps({"users": users}))
        self.run("up", check=False, ALERT_URLS="a secret")  # It may warn, because no proxy serves the URLs.
        self.handle.restore_service()
        self.public_url, self.staff_url = (f"http://{self.node(f'console-{n}').listen}" for n in (1, 2))

    def run(self, *arguments, check=True, **variables):
        return self.handle.run(*arguments, check=check, env=self._variables | variables)

    def report(self, *arguments):
        return json.loads(self.run(*arguments, "-o", "json", check=False).stdout)

    def node(self, name):
        return next(node for node in fetch_nodes(self.files.control_socket) if node.name == name)

    def wait_for_warning(self, code):
        wait_until(lambda: code in {found["code"] for found in self.report("status")["coded_warnings"]}, code)

    def pay(self, payer, *amounts, payee="m0@UNI"):
        """Return the reason for which each payment is declined, which is empty if the payment commits."""
        with self.handle.connect(payer, retry=True) as client:
            return [client.pay(f"{payer}@UNI", payee, amount, "EUR").reason for amount in amounts]

    def balance_minor(self, user):
        return int(self.report("account", "ls", "--of", user, "--bank", "UNI")["accounts"][0]["posted_minor"])

    def now(self):
        return datetime.fromtimestamp(self.clock.now_s(), self.zone)

    def set_clock(self, moment):
        self.clock.set(moment.timestamp())
        wait_until(lambda: self._serves_at(moment), "the nodes agree on the new time")

    def _serves_at(self, moment):
        with suppress(ClientError), self.handle.connect() as client:
            has_moved = client.login("m0", PASSWORD, renew=False).expires_at > moment
            return has_moved and client.pay("m0@UNI", "m1@UNI", "0.01", "EUR").outcome == "committed"

    def wait_for_job(self, name, since):
        """Return the Unix time at which the supervisor began the job, once that is no earlier than ``since``."""

        def read_start():
            with suppress(FileNotFoundError):
                return json.loads(self.files.job_record(name).read_text())["done_s"]
            return 0

        started_s = poll(read_start, lambda started_s: started_s >= since.timestamp())
        assert started_s >= since.timestamp(), f"the job {name} has not run"
        return started_s


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    require_programs("restic")
    with ExitStack() as stack:
        # Only a tmpfs is certain to be another file system than that of the databases.
        disk = stack.enter_context(
            tempfile.TemporaryDirectory(dir="/dev/shm" if sys.platform == "linux" else None)
        )
        alerts, lifeline = stack.enter_context(Receiver().running()), stack.enter_context(closing(Lifeline()))
        campus = Campus(tmp_path_factory.mktemp("safeguards"), Path(disk), alerts, lifeline)
        stack.callback(campus.handle.down)
        campus.start()
        yield campus


# -- the guard ------------------------------------------------------------------------


def list_keys(settings, prefix=""):
    for key, value in settings.items():
        name = prefix + ("*" if prefix in ("banks.", "operator.") else key)
        yield from list_keys(value, f"{name}.") if isinstance(value, dict) else [name]


@pytest.mark.ci
def test_every_option_setting_job_and_file_of_init_has_a_test_in_ci(campus):
    for_demos = {"folder", "--free-ports", "--replicated", "--own-ledger", "--no-web", "--output"}
    for_one_bank = {"--iban", "--account-holder"}  # test_bank_statements.py passes these.
    for_mail = {"--mail-server", "--mail-sender"}  # test_mail_server.py passes these.
    options = {max(parameter.opts, key=len) for parameter in init.params} - for_demos - for_one_bank - for_mail
    assert options == campus.options.keys(), "pass each new option in `Campus`, with a value that is no default"

    found = {*list_keys(campus.written), *(f"job:{job.name}" for job in make_plan(campus.handle.config).jobs)}
    found |= {f"file:{path.name}" for path in (campus.folder / "host").iterdir()}
    assert found == {name for names in PROOFS for name in names.split()}, (
        "test each new one, and list it in PROOFS"
    )
    for proof in PROOFS.values():
        file, _, name = proof.rpartition("::")
        statements = map(ast.unparse, ast.parse((ROOT / "tests/e2e" / (file or __file__)).read_text()).body)
        relevant = [text for text in statements if text.startswith("pytestmark") or f"def {name}(" in text]
        assert len(relevant) == 2, f"{proof} does not exist"
        assert "mark.ci" in "".join(relevant), f"CI does not run {proof}"


# -- money ----------------------------------------------------------------------------


@pytest.mark.ci
def test_a_payment_above_the_default_limit_is_declined(campus):
    assert campus.pay("m2", "70.01", "70") == ["user_limit_exceeded", ""]


@pytest.mark.ci
def test_a_bank_near_its_cap_causes_a_warning_and_cannot_exceed_it(campus):
    assert campus.pay("m3", "39", "1.01", "1", payee="m3@ARTS") == ["", "bank_limit_exceeded", ""]
    campus.wait_for_warning("cap_nearly_reached")


@pytest.mark.ci
def test_a_bank_near_its_ceiling_causes_an_alert_and_declines_a_deposit_above_it(campus):
    def deposit(amount):
        return campus.report("account", "deposit", "m4@ARTS", amount, "--id", f"d{amount}", "--reason", "cash")

    assert "balance_limit_exceeded" in str(deposit("5000.01")).lower()
    assert "committed" in str(deposit("4500")).lower()
    campus.wait_for_warning("ceiling_nearly_reached")
    wait_until(lambda: count(campus.alerts, "PROBLEM", "ceiling_nearly_reached"), "the alert")
    assert all(message.startswith("Campus Pay") for message in campus.alerts.messages)


@pytest.mark.ci
def test_the_heartbeat_is_sent(campus):
    wait_until(lambda: campus.alerts.heartbeats, "the heartbeat")


@pytest.mark.ci
def test_each_payment_is_also_recorded_on_the_second_disk(campus):
    def measure_log():
        return sum(len(path.read_bytes().rstrip(b"\0")) for path in campus.disk.glob("log/gateway/*.log"))

    before = measure_log()
    assert campus.pay("m5", "1") == [""]
    wait_until(lambda: measure_log() > before, "the log has grown")
    assert not (campus.folder / "commit-log").exists()


# -- access ---------------------------------------------------------------------------


def submit_with(device, form):
    """Submit a form, and confirm it with the passkey if the console asks for that."""
    if (page := form.submit()).code == "passkey_required":
        page = form.submit({PASSKEY_CREDENTIAL_KEY: device.sign(page.response.json()["options"])})
    return page


def log_in_with(device, url):
    visitor = Visitor(url)
    return visitor, submit_with(device, visitor.get("/login").form("/login/passkey"))


@pytest.fixture(scope="module")
def devices(campus):
    """Provide the passkeys of two new operators."""
    devices = []
    for name in "olga", "omar":
        token = re.search(r"/activate#\S+", campus.run("user", "add", name, "--role=operator", "--invite").stdout)[
            0
        ]
        form, device = open_link(campus.staff_url + token).form("/passkey"), Authenticator(campus.staff_url)
        assert (
            form.submit({"X-Passkey-Created": device.create(form.submit().response.json()["options"])}).status
            == 200
        )
        devices.append(device)
    return devices


@pytest.mark.ci
def test_an_operators_deposit_waits_for_a_second_operator(campus, devices):
    (olga, _), (omar, _) = (log_in_with(device, campus.staff_url) for device in devices)
    before = campus.balance_minor("m6")
    answer = submit_with(devices[0], olga.get("/accounts/m6@UNI?verb=deposit&amount=5").form(reason="cash"))
    assert campus.balance_minor("m6") == before
    accept = omar.get(answer.attribute("a[href^='/proposals/']", "href")).form("/accept")
    assert olga.post(accept.url).status == 403
    submit_with(devices[1], accept)
    wait_until(lambda: campus.balance_minor("m6") == before + 500, "the deposit")


def log_in_as(campus, certificate, user):
    """Return the token of a login with a password, or the status code of its refusal."""
    with raw_grpc.dial(campus, certificate) as channel:
        answer = raw_grpc.call(
            channel, "PaymentService/Login", payment_pb2.LoginRequest(user=user, password=PASSWORD)
        )
    return payment_pb2.LoginResponse.FromString(answer).token if isinstance(answer, bytes) else answer


@pytest.mark.ci
@pytest.mark.parametrize("user", ["operator", "auditor"])
def test_staff_without_a_passkey_are_refused(campus, user):
    token = log_in_as(campus, "console", user)
    assert isinstance(token, str)
    with raw_grpc.dial(campus, "console") as channel:
        answer = raw_grpc.call(channel, "AccountService/ListAccounts", account_pb2.ListAccountsRequest(), token)
    assert answer is raw_grpc.CODE.PERMISSION_DENIED


@pytest.mark.ci
def test_the_customers_console_and_its_certificate_admit_no_staff(campus, devices):
    answers = [
        Visitor(campus.public_url).post("/login", user=user, password=PASSWORD) for user in ("m0", "operator")
    ]
    assert ["set-cookie" in answer.headers for answer in answers] == [True, False]
    olga, _ = log_in_with(devices[0], campus.staff_url)
    assert olga.get("/overview").status == 200
    assert Visitor(campus.public_url, olga.cookies).get("/overview").status == 404
    assert log_in_as(campus, "customer-console", "operator") is raw_grpc.CODE.UNAUTHENTICATED


@pytest.mark.ci
def test_a_passkey_that_signs_on_the_customers_pages_does_not_log_in_at_the_staffs_console(campus, devices):
    phished = Authenticator(campus.options["--public-url"], devices[0].key)
    phished.credential_id, phished.user_handle = devices[0].credential_id, devices[0].user_handle
    assert log_in_with(phished, campus.staff_url)[1].status == 403
    request = passkey_pb2.BeginPasskeyLoginRequest(origin=phished.origin)
    for certificate, is_accepted in ("customer-console", True), ("console", False):
        with raw_grpc.dial(campus, certificate) as channel:
            answer = raw_grpc.call(channel, "PasskeyService/BeginPasskeyLogin", request)
        assert isinstance(answer, bytes) == is_accepted


@pytest.mark.ci
def test_a_demo_password_logs_nobody_in(campus):
    with campus.handle.connect() as client, pytest.raises(Unauthenticated):
        client.login("walter", "walter123")


@pytest.mark.ci
def test_no_fault_can_be_injected_and_no_sandbox_rule_applies(campus, devices):
    olga, _ = log_in_with(devices[0], campus.staff_url)
    assert olga.post("/chaos", action="kill UNI").code == "demo_only"
    assert campus.run("chaos", "clock", "UNI", "--by=1h", "--for=1s", check=False).returncode == 1
    for node in fetch_nodes(campus.files.control_socket):
        assert not {"--failpoints", "--clock-fault"} & {*psutil.Process(node.pid).cmdline()}, node.name
    with connect_gateway(campus.handle.config) as gateway:

        def add_shop(origin):
            merchant = admin_pb2.Merchant(name="Shop", origins=[origin])
            fields = {"name": "shop", "role": "ROLE_CUSTOMER", "actor": "test", "reason": "test", "invite": True}
            gateway.call(admin_pb2.AddUserRequest(merchant=merchant, idempotency_key=str(uuid4()), **fields))

        with pytest.raises(InvalidArgument):
            add_shop("http://shop.example")
        add_shop("https://shop.example")


def connect_api(campus, client=""):
    context = ssl.create_default_context(cafile=campus.files.ca_certificate)
    if client:
        context.load_cert_chain(campus.files.certificate(client), campus.files.key(client))
    return httpx.Client(base_url=campus.node("api").url, verify=context, trust_env=False, timeout=60)


@pytest.mark.ci
def test_the_api_limits_the_failed_logins_of_each_address_behind_its_proxy(campus):
    def log_in(password, address):
        login = {"user": "m1", "password": password}
        return till.post("/v1/sessions", json=login, headers={"X-Forwarded-For": address}).status_code

    with connect_api(campus, "till") as till:
        assert any(log_in("a wrong guess", "192.0.2.1") == 429 for _ in range(30))
        assert log_in(PASSWORD, "192.0.2.2") == 201


@pytest.mark.ci
def test_the_api_refuses_strangers_and_webhooks_to_this_machine(campus):
    login = {"user": "m0", "password": PASSWORD}
    with connect_api(campus) as stranger, connect_api(campus, "till") as till:
        assert stranger.post("/v1/sessions", json=login).status_code in (401, 403)
        till.headers["Authorization"] = f"Bearer {till.post('/v1/sessions', json=login).json()['token']}"
        for url in "http://127.0.0.1:9/hook", "https://127.0.0.1/hook", "https://10.0.0.1/hook":
            assert till.post("/v1/webhook_endpoints", json={"url": url}).status_code == 400, url
        assert till.get("/v1/webhook_endpoints").json()["data"] == []


@pytest.mark.ci
def test_the_pages_show_the_operators_name_links_and_currency(campus):
    member = Visitor(campus.public_url)
    member.post("/login", user="m8", password=PASSWORD)
    text = member.get("/account").text + member.get("/account/top-up").text
    for expected in "Campus Pay", "€300.00", campus.options["--top-up-text"], *LINKS.values():
        assert expected in text


# -- confinement ----------------------------------------------------------------------


def attack(campus, name, attempts):
    """Return the attempts that succeed in a process with the options and the environment of the running one."""
    process = psutil.Process(campus.node(name).pid)
    command = process.cmdline()
    module, *options = command[command.index("-m") + 1 : command.index("--instance")]
    arguments = [sys.executable, "-P", intruder.__file__, module, json.dumps(attempts), *options]
    arguments += ["--listen", f"localhost:{reserve_port()}"]
    done = subprocess.run(arguments, env=process.environ(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.ci
@needs_landlock
@pytest.mark.parametrize("name", CONFINED)
def test_a_public_process_reads_only_its_own_files(campus, name):
    campus.wait_for_job("backup", campus.now() - timedelta(days=1))
    files = [path for root in (campus.folder, campus.disk) for path in root.rglob("*") if path.is_file()]
    # The files of a job come and go, so a file that has gone is replaced with one that is closed.
    attempts = {f"open('{path}' if Path('{path}').exists() else '/etc/passwd')": path for path in files}
    readable = [attempts[attempt] for attempt in attack(campus, name, list(attempts))]
    assert {"ca.key", "cluster.yaml", "control.token", "alerts.secret", "gateway.db"} <= {
        path.name for path in files
    }
    assert {path.parent.name for path in readable} <= {name, f"{name}.credentials", f"{name}.certs"}
    keys = [path.read_bytes() for path in readable if path.suffix == ".key"]
    assert keys == [(campus.folder / CONFINED[name]).read_bytes()]


@pytest.mark.ci
@needs_landlock
@pytest.mark.parametrize("name", CONFINED)
def test_a_public_process_cannot_reach_the_code_other_processes_or_unix_sockets(campus, name, tmp_path):
    gateway, code, logs = campus.node("gateway").pid, Path(nodes.__file__), campus.folder / "logs" / name
    (other := tmp_path / "other").write_text("kept")
    attempts = [
        f"open('{code}', 'a')",
        f"open('{code.parent}/__pycache__/planted.pyc', 'x')",
        f"open('{sys.prefix}/planted.pth', 'x')",
        f"open('{campus.folder}/state/{name}.credentials/ca.crt', 'a')",
        f"open('{campus.folder}/state/planted', 'x')",
        f"open('{campus.folder}/logs/audit.log', 'a')",
        "open('/etc/passwd')",
        f"open('/proc/{gateway}/environ')",
        f"open('/proc/{gateway}/mem')",
        f"os.readlink('/proc/{gateway}/fd/0')",
        f"os.truncate('{other}', 0)",
        f"os.open('{other}', os.O_RDONLY | os.O_TRUNC)",
        f"os.open('{other}', os.O_ACCMODE)",
        f"os.symlink('{other}', '{logs}/{name}.log.1')",
        f"os.link('{other}', '{logs}/{name}.log.2')",
        f"os.mkfifo('{logs}/{name}.log.3')",
        f"os.chmod('{other}', 0)",
        f"os.fchmod(os.open('{logs}', os.O_RDONLY), 0o700)",
        "os.fork() or os._exit(0)",
        f"os.execv('{shutil.which('false')}', ['false'])",
        "socket.socketpair(type=socket.SOCK_DGRAM)",
        f"os.chown('{other}', -1, -1)",
        f"os.utime('{other}')",
        f"resource.prlimit({gateway}, resource.RLIMIT_CORE, (0, 0))",
        "socket.create_server(('127.0.0.1', 0))",
        "socket.socket(socket.AF_UNIX)",
        f"os.kill({gateway}, 0)",
        f"os.open('{tempfile.gettempdir()}', os.O_TMPFILE | os.O_RDWR)",
    ]
    assert attack(campus, name, attempts) == []


@pytest.mark.ci
@needs_landlock
@pytest.mark.parametrize("name", CONFINED)
def test_a_public_process_inherits_no_secret_and_shares_no_descriptor_with_another_node(campus, name):
    def list_open(pid):
        targets = set()
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                targets.add(str(descriptor.readlink()))
        return {
            target
            for target in targets
            if not target.startswith(("anon_inode:", "/dev/", str(campus.clock.directory)))
        }

    pids = {node.name: node.pid for node in fetch_nodes(campus.files.control_socket)}
    process = psutil.Process(pids.pop(name))
    assert {"ALERT_URLS", "PATH"} & process.environ().keys() == {"PATH"}
    assert not list_open(process.pid) & set().union(*map(list_open, pids.values()))


@pytest.mark.ci
def test_the_staffs_console_shows_the_supervisors_warnings_and_events(campus, devices):
    def shows_a_restart():
        before = campus.node("console-2").pid
        campus.run("restart", "console-2", check=False)
        event = f"process {campus.node('console-2').pid}"
        assert event != f"process {before}"
        return poll(lambda: event in olga.get("/overview").texts("#events td"), deadline=Deadline(10))

    olga, _ = log_in_with(devices[0], campus.staff_url)
    # The page has only the newest events, and a rehearsal that ends at this moment writes a page of its own.
    wait_until(shows_a_restart, "the event")
    wait_until(lambda: "cluster keys save" in olga.get("/overview").text, "a warning of the inspector")


@pytest.mark.ci
def test_the_staffs_console_reads_a_large_upload_without_a_temporary_file(campus, devices):
    olga, _ = log_in_with(devices[0], campus.staff_url)
    content = b"name,bank\n" + (b" " * 999 + b"\n") * 2345 + b"no name!,UNI\n"
    form = {"csrf_token": olga.csrf_token("/")}
    page = olga.request("POST", "/users/_import/file", data=form, files={"file": ("members.csv", content)})
    assert (page.status, "2347" in "".join(page.texts("main")).replace(",", "")) == (400, True)  # its last line


@pytest.mark.ci
def test_the_control_socket_refuses_a_request_without_its_token(campus):
    with socket.socket(socket.AF_UNIX) as connection:
        with short_socket_path(campus.files.control_socket) as address:
            connection.connect(address)
        connection.sendall(b'{"do": "status"}\n')
        assert json.loads(connection.makefile().readline()).keys() == {"error"}


# -- the calendar ---------------------------------------------------------------------


def test_each_log_loses_the_archives_that_are_older_than_the_retention(campus):
    logs = campus.files.transaction_log("gateway"), *map(campus.files.audit_log, ("gateway", "UNI"))
    old, recent = (
        [Path(f"{log}.{int(campus.clock.now_s() - days * 86_400) * 10**9}.zst") for log in logs]
        for days in (401, 399)
    )
    for archive in *old, *recent:
        archive.touch()
    for node in "gateway", "UNI":  # Otherwise a node looks at its archives only once an hour.
        campus.run("restart", node, check=False)
    wait_until(lambda: not any(map(Path.exists, old)), "the old archives are deleted")
    for archive in recent:
        archive.unlink()  # This fails if the archive was deleted too.


def next_midnight(campus):
    return campus.now().replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)


@pytest.mark.ci
def test_the_month_closes_at_the_local_midnight_and_no_earlier(campus):
    def list_closed():
        return [window["closed_by"] for window in campus.report("settlement", "ls")["windows"][1:]]

    end = (campus.now().replace(day=1, hour=0, minute=0, second=0) + timedelta(days=31)).replace(day=1)
    for moment, closed in (end - timedelta(minutes=30), []), (end + timedelta(seconds=1), ["@gateway"]):
        campus.set_clock(moment)
        campus.run("restart", "gateway", check=False)  # Otherwise the gateway may notice the time only after 30 s.
        assert campus.pay("m5", "1") == [""]
        assert poll(list_closed, lambda found, closed=closed: len(found) >= len(closed)) == closed


@pytest.mark.ci
def test_the_default_daily_limit_holds_until_the_local_midnight(campus):
    midnight = next_midnight(campus)
    assert campus.pay("m9", "70", "40.01", "40") == ["", "user_limit_exceeded", ""]
    for moment, reason in (midnight - timedelta(minutes=30), "user_limit_exceeded"), (midnight, ""):
        campus.set_clock(moment)
        assert campus.pay("m9", "1") == [reason]


@pytest.mark.ci
def test_the_nightly_backup_is_punctual_and_deletes_the_oldest(campus):
    def list_backups():
        return sorted(path.parent for path in campus.disk.glob("backups/[0-9]*/backup.json"))

    night = next_midnight(campus) + timedelta(hours=4, minutes=30)
    campus.set_clock(evening := night - timedelta(hours=6))
    campus.wait_for_job("backup", evening)
    for _ in range(KEPT_BACKUPS - len(list_backups())):
        campus.run("backup")
    oldest, *others = list_backups()
    campus.set_clock(night - timedelta(seconds=6))  # The supervisor checks its schedule every four seconds.
    assert campus.wait_for_job("backup", night - timedelta(hours=1)) >= night.timestamp()
    assert (oldest.exists(), list_backups()[:-1], len(others) + 1) == (False, others, KEPT_BACKUPS)


@pytest.mark.ci
def test_the_supervisor_ships_to_the_repository(campus):
    campus.set_clock(moment := campus.now() + timedelta(minutes=1))
    wait_until(lambda: read_shipments(campus.files).shipped_s >= moment.timestamp(), "a shipment")
    assert read_shipments(campus.files).has_backup
    assert any((campus.options["--offsite"] / "snapshots").iterdir())


@pytest.mark.ci
def test_the_supervisor_renews_a_certificate_that_expires_soon(campus, monkeypatch):
    [till] = [leaf for leaf in certificates.list_leaves(campus.handle.config) if leaf.name == "till"]
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=29))
    certificates.issue_leaf(till, load_authority(campus.files))
    expiring = till.certificate.read_bytes()
    campus.set_clock(campus.now() + timedelta(hours=12))
    wait_until(lambda: till.certificate.read_bytes() != expiring, "the renewal")


@pytest.mark.ci
def test_the_weekly_audit_warns_if_it_cannot_read_a_bank(campus):
    """Only a full audit has this warning. An ordinary backup does without the bank."""
    campus.run("backup", "--full-audit")
    campus.handle.control("halt", "ARTS")
    try:
        wait_until(lambda: not campus.node("ARTS").pid, "the bank has stopped")
        campus.set_clock(campus.now() + timedelta(days=7))
        wait_until(lambda: count(campus.alerts, "PROBLEM", "audit_incomplete"), "the alert")
        campus.wait_for_warning("audit_incomplete")
    finally:
        campus.run("restart", "ARTS", check=False)
    campus.run("backup")


@pytest.mark.ci
def test_the_monthly_rehearsal_warns_if_it_fails(campus):
    campus.wait_for_job("backup", campus.now() - timedelta(days=1))
    campus.run("ship", check=False)  # A rehearsal that is due waits until the last backup has been shipped.
    campus.wait_for_job("rehearsal", campus.now().replace(hour=4, minute=29) - timedelta(days=29))
    ended_s, warning = read_result(campus.files.rehearsal_result)
    assert (ended_s > 0, warning) == (True, None), "the last rehearsal has passed"
    (campus.files.rehearsal / "cluster-blocked").touch()  # The rehearsal cannot delete this as a directory.
    campus.set_clock(moment := campus.now() + timedelta(days=30))
    campus.wait_for_job("backup", moment)
    campus.run("ship", check=False)
    wait_until(lambda: count(campus.alerts, "PROBLEM", "rehearsal_failed"), "the alert")
    campus.wait_for_warning("rehearsal_failed")


def test_going_back_withdraws_a_limit_that_was_raised_above_the_default(campus):
    assert campus.pay("m7", "1") == [""]
    moment = campus.now()
    campus.run("user", "set", "m7", "--per-payment=90")
    campus.run("down")
    campus.run("recover", "--to", moment.isoformat(), "--accept-loss")
    campus.run("up", check=False)
    assert campus.pay("m7", "80") == ["user_limit_exceeded"]


@pytest.mark.ci
def test_every_process_ends_when_the_supervisor_is_killed(campus):
    processes = [psutil.Process(node.pid) for node in fetch_nodes(campus.files.control_socket)]
    os.kill(fetch_supervisor(campus.files.control_socket)["pid"], signal.SIGKILL)
    wait_until(lambda: not any(map(is_alive, processes)), "the nodes have ended")
