"""The systemd unit and the nginx site that `cluster init` writes, with a real nginx in front of the consoles."""

import re
import resource
import shlex
import signal
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from nodes.rpc.context import PASSKEY_CREDENTIAL_KEY
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.unit import find_unit
from tests.support import camt
from tests.support.authenticator import Authenticator
from tests.support.nginx import adapt_site, running_nginx
from tests.support.running_cluster import call
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

INIT = "init", "--name=Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
PASSWORD = "violet tram at noon"
FLOODER = "127.0.0.66"


class Host(NamedTuple):
    folder: Path
    port: int
    plain_port: int
    tls: ssl.SSLContext

    def run(self, *arguments, **options):
        done = call(self.folder, *arguments, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def browser(self, source, name="pay"):
        host = f"{name}.campus.example:{self.port}"
        return httpx.Client(
            base_url=f"https://127.0.0.1:{self.port}",
            headers={"Host": host, "Origin": f"https://{host}"},
            transport=httpx.HTTPTransport(verify=self.tls, local_address=source),
            timeout=60,
        )

    def send(self, source, request):
        """Return a connection on which ``request`` has been sent."""
        plain = socket.create_connection(("127.0.0.1", self.port), 60, (source, 0))
        connection = self.tls.wrap_socket(plain, server_hostname="localhost")
        connection.sendall(request.replace("\n", "\r\nHost: pay.campus.example\n", 1).encode())
        return connection


@contextmanager
def started(command, folder):
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    require_programs("nginx")
    folder, proxy, port = tmp_path_factory.mktemp("campus"), tmp_path_factory.mktemp("nginx"), reserve_port()
    urls = (
        f"--public-url=https://pay.campus.example:{port}",
        f"--staff-public-url=https://staff.campus.example:{port}",
    )
    call(folder, *INIT, *urls).check_returncode()
    site, plain_port = (folder / "host/payments.conf").read_text(), reserve_port()
    site = adapt_site(site, folder / "certs/api/api.crt", folder / "certs/api/api.key", plain_port)
    try:
        call(folder, "up").check_returncode()
        host = Host(folder, port, plain_port, ssl.create_default_context(cafile=folder / "certs/ca/ca.crt"))
        host.run("user", "add", "anna", "--invite", "--account", "UNI", "--merchant", "Anna's Stall")
        with running_nginx(proxy, site):
            yield host
    finally:
        call(folder, "down")


@pytest.fixture(scope="module")
def member(host):
    """Provide the browser of a member who has activated her login through the proxy."""
    token = re.search(r"/activate#(\S+)", host.run("user", "invite", "anna"))[1]
    with host.browser("127.0.0.9") as browser:
        form = {"token": token, "new_password": PASSWORD, "repeated": PASSWORD}
        assert browser.post("/activate/password", data=form).status_code < 400
        yield browser


def create_link(host, request_id="sale"):
    """Return the path of a payment link."""
    shown = host.run("shell", "-u", "anna", "-e", f"request create 5 to UNI id {request_id}", password=PASSWORD)
    return re.search(r"/pay/[\w-]+", shown)[0]


def assert_is_served(member):
    assert member.post("/login", data={"user": "anna", "password": PASSWORD}).status_code == 303
    assert member.get("/account").status_code == 200
    with member.stream("GET", "/account/live") as stream:
        assert next(stream.iter_lines()) == "event: current"


def test_floods_from_one_address_leave_the_site_working_for_another(host, member):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as connections:
        for _ in range(2000):
            request = "POST /login HTTP/1.1\nContent-Length: 1000\n\nuser="
            connections.enter_context(host.send(FLOODER, request))
        assert_is_served(member)

    def load_page(_):
        with host.send("127.0.0.67", "GET /login HTTP/1.1\n\n") as connection, suppress(OSError):
            return connection.recv(12)

    # This is also what a crowd behind one address looks like, so its requests wait instead of failing.
    with ThreadPoolExecutor(200) as pool:
        responses = pool.map(load_page, range(600))
        assert_is_served(member)
        assert set(responses) == {b"HTTP/1.1 200"}


@pytest.mark.parametrize(
    ("path", "source"),
    [pytest.param("/livez", "127.0.0.68", marks=pytest.mark.ci), ("/static/missing", "127.0.0.69")],
)
def test_a_flood_of_requests_beyond_the_queue_is_dropped(host, path, source):
    def is_dropped(connection):
        with suppress(OSError):
            return not connection.recv(12)
        return True

    def flood():
        with ExitStack() as stack:
            # The requests end only when all connections are open, so that they arrive together.
            connections = [stack.enter_context(host.send(source, f"GET {path} HTTP/1.1\n")) for _ in range(700)]
            for connection in connections:
                connection.sendall(b"\n")
            return any(map(is_dropped, reversed(connections)))

    assert any(flood() for _ in range(3))


@pytest.mark.ci
def test_guessing_passwords_locks_out_only_the_guessers_address(host, member):
    with host.browser("127.0.0.70") as guesser:

        def log_in(password, number=0):
            forged = {"X-Forwarded-For": f"192.0.2.{number}"}
            return guesser.post("/login", data={"user": "anna", "password": password}, headers=forged).status_code

        assert any(log_in("a wrong guess", number) == 429 for number in range(1, 30))
    with host.browser("127.0.0.71") as stranger:  # Unlike the member's browser, it has no device cookie.
        assert stranger.post("/login", data={"user": "anna", "password": PASSWORD}).status_code == 303


@pytest.mark.ci
@pytest.mark.usefixtures("member")
def test_the_site_insists_on_https_and_on_secure_cookies(host):
    with host.browser("127.0.0.72") as browser:
        form = {"user": "anna", "password": PASSWORD}
        assert browser.post("/login", data=form, headers={"Origin": "https://evil.example"}).status_code == 403
        response = browser.post("/login", data=form)
    assert "strict-transport-security" in response.headers
    cookies = response.cookies.jar
    assert {(each.name[:7], each.secure, each.has_nonstandard_attr("HttpOnly")) for each in cookies} == {
        ("__Host-", True, True)
    }
    plain = httpx.get(
        f"http://127.0.0.1:{host.plain_port}/a", headers={"Host": "pay.campus.example"}, trust_env=False
    )
    assert plain.headers["location"] == f"https://pay.campus.example:{host.port}/a"


@pytest.mark.ci
@pytest.mark.usefixtures("member")
def test_a_long_poll_through_the_proxy_ends_when_its_request_closes(host):
    with host.send("127.0.0.12", f"GET {create_link(host, 'polled')}/status?wait=1 HTTP/1.1\n\n") as connection:
        host.run("shell", "-u", "anna", "-e", "request cancel polled", password=PASSWORD)
        assert connection.recv(12) == b"HTTP/1.1 200"


@pytest.mark.ci
def test_an_operator_activates_and_logs_in_with_a_passkey_at_the_staffs_host_only(host):
    invitation = host.run("user", "add", "olga", "--role=operator", "--invite")
    origin, token = re.search(r"(\S+)/activate#(\S+)", invitation).groups()
    assert origin == f"https://staff.campus.example:{host.port}"
    device, form = Authenticator(origin), {"token": token}
    with host.browser("127.0.0.10", "staff") as staff, host.browser("127.0.0.10") as public:
        assert public.post("/activate/passkey", data=form).status_code == 403
        created = device.create(staff.post("/activate/passkey", data=form).json()["options"])
        assert staff.post("/activate/passkey", data=form, headers={"X-Passkey-Created": created}).is_success
        signed = device.sign(staff.post("/login/passkey").json()["options"])
        assert staff.post("/login/passkey", headers={PASSKEY_CREDENTIAL_KEY: signed}).is_success
        assert staff.get("/overview").status_code == 200
        assert public.get("/overview", headers={"Cookie": cookie_header(staff)}).status_code != 200
        # A large statement reaches the gateway, which knows no such IBAN. The members' site admits no upload.
        form = {"csrf_token": re.search(r'data-csrf-token="(\w+)"', staff.get("/top-ups").text)[1]}
        files = {"file": camt.file_of(camt.entry()).ljust(5_000_000)}
        assert camt.IBAN in staff.post("/top-ups/statement", data=form, files=files).text
        assert public.post("/top-ups/statement", data=form, files=files).status_code == 413
        too_large = staff.post("/top-ups/list", data=form, files={"file": bytes(30_000_000)})
        assert (too_large.status_code, "25 MB" in too_large.text) == (413, True)


def cookie_header(browser):
    return "; ".join(f"{cookie.name}={cookie.value}" for cookie in browser.cookies.jar)


@pytest.mark.ci
def test_nothing_but_a_passkey_logs_in_at_the_staffs_host(host, member):
    token = re.search(r"/activate#(\S+)", host.run("user", "add", "ben", "--invite"))[1]
    form = {"user": "anna", "password": PASSWORD, "token": token, "new_password": PASSWORD, "repeated": PASSWORD}
    with host.browser("127.0.0.11", "staff") as staff:
        assert 'type="password"' not in staff.get("/login").text
        for path in "/login", "/activate/password":
            assert staff.post(path, data=form).status_code == 403, path
        assert "set-cookie" not in staff.post(f"{create_link(host)}/login", data=form).headers
        for path in "/login/staff", "/login/staff/callback?code=1":
            assert staff.get(path).status_code == 403, path
        assert_is_served(member)
        csrf_token = re.search(r'name="csrf_token" value="(\w+)"', member.get("/account").text)[1]
        shown = member.post(
            "/account/tills", data={"name": "Till", "password": PASSWORD, "csrf_token": csrf_token}
        )
        pairing = {"token": re.search(r"/till/pair#([\w.-]+)", shown.text)[1]}
        assert [browser.post("/till/pair", data=pairing).status_code for browser in (staff, member)] == [404, 200]
        assert not staff.cookies
        assert staff.get("/account", headers={"Cookie": cookie_header(member)}).status_code == 401


@pytest.mark.ci
def test_systemd_accepts_the_unit_even_in_a_directory_with_an_awkward_name(tmp_path):
    require_programs("systemd-analyze")
    (checkout := tmp_path / "checkout").mkdir()
    call(checkout, *INIT, "../100% campus").check_returncode()
    unit = tmp_path / "100% campus/host/payments.service"
    assert list(unit.parent.iterdir()) == [unit], "a rehearsal has no site"
    command = ["systemd-analyze", "verify", "--recursive-errors=no", "payments.service"]
    (tmp_path / unit.name).write_bytes(unit.read_bytes())
    verified = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (verified.returncode, "payments.service" in verified.stderr) == (0, False), verified.stderr


@pytest.mark.ci
def test_systemd_accepts_the_drop_in_that_restarts_nginx(tmp_path):
    require_programs("systemd-analyze")
    call(tmp_path, *INIT, "--public-url=https://pay.campus.example").check_returncode()
    (tmp_path / "nginx.service").write_text("[Service]\nType=forking\nExecStart=/bin/true\n")
    (tmp_path / "nginx.service.d").mkdir()
    (tmp_path / "host/restart-nginx.conf").rename(drop_in := tmp_path / "nginx.service.d/restart-nginx.conf")
    command = ["systemd-analyze", "verify", "--recursive-errors=no", "./nginx.service"]
    verified = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (verified.returncode, drop_in.name in verified.stderr) == (0, False), verified.stderr
    assert "Restart=always" in drop_in.read_text().splitlines()


def test_an_installed_unit_is_recognized_by_its_directory(tmp_path, monkeypatch):
    call(tmp_path, *INIT, "100% campus").check_returncode()
    monkeypatch.setattr("orchestrator.supervisor.unit.UNIT_DIRECTORY", tmp_path / "100% campus/host")
    assert find_unit(ClusterFolder(tmp_path / "100% campus")) == "payments"
    assert (tmp_path / "100% campus/host/payments.service").stat().st_mode & 0o004, "root's copy must be readable"
    assert not find_unit(ClusterFolder(tmp_path))


@pytest.mark.ci
def test_the_units_command_exits_so_that_systemd_restarts_it_after_a_kill_but_not_after_down(tmp_path):
    call(tmp_path, *INIT, "--offsite=none").check_returncode()
    try:
        call(tmp_path, "up").check_returncode()
        call(tmp_path, "keys", "save", "keys").check_returncode()
        call(tmp_path, "down").check_returncode()
        unit = (tmp_path / "host/payments.service").read_text()
        start = shlex.split(re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1])
        restart_code = int(re.search(r"^RestartForceExitStatus=(\d+)", unit, re.MULTILINE)[1])
        for stop, code in (signal.SIGKILL, -signal.SIGKILL), (signal.SIGTERM, restart_code), (None, 0):
            with started(start, tmp_path) as supervisor:
                wait_until(lambda: call(tmp_path, "status").returncode == 0, "the cluster is ready")
                if stop:
                    supervisor.send_signal(stop)
                else:
                    call(tmp_path, "down").check_returncode()
                assert supervisor.wait() == code
    finally:
        call(tmp_path, "down")


def test_a_request_for_the_staffs_host_cannot_pass_another_host_name_to_the_console(host):
    request = "GET https://staff.campus.example/login HTTP/1.1\r\nHost: elsewhere.example\r\n\r\n"
    plain = socket.create_connection(("127.0.0.1", host.port), 60)
    with host.tls.wrap_socket(plain, server_hostname="localhost") as connection:
        connection.sendall(request.encode())
        assert connection.recv(12) == b"HTTP/1.1 200", "the console would refuse the name in the header"


def test_a_setting_that_needs_a_restart_is_reported_by_apply_and_stops_the_export(host):
    config = host.folder / "cluster.yaml"
    original = config.read_text()
    config.write_text(original.replace("staff.campus.example", "office.campus.example"))
    try:
        assert "cluster down" in call(host.folder, "apply").stderr
        assert call(host.folder, "export", "host").returncode == 1
    finally:
        config.write_text(original)


def test_a_directory_name_cannot_add_a_line_to_the_unit(tmp_path):
    assert call(tmp_path, *INIT, "x\nExecStartPre=+false").returncode == 1
    assert not list(tmp_path.rglob("payments.service"))
