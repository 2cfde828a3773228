"""What the image and the Compose export of a new cluster must do. The argument is a folder for the cluster."""

import json
import os
import signal
import ssl
import subprocess
import sys
from pathlib import Path

import click
import httpx

from interbank import Client, __version__
from tests.containers.compose import TIMEOUT_S, Project
from tests.containers.image import BUILDAH, CONTAINER, ROOT
from tests.support.safeguards import decline_safeguards

_CAP_SETUID = 1 << 7
_SERVICES = {"gateway", "hdfc", "icici", "sbi", "api", "console"}


def the_entrypoint_is_the_cluster_command(_: Project) -> None:
    config = json.loads(subprocess.check_output([*BUILDAH, "inspect", CONTAINER]))["OCIv1"]["config"]
    command = [*BUILDAH, "run", "--isolation=chroot", CONTAINER, *config["Entrypoint"], "--version"]
    assert subprocess.check_output(command, input="", text=True) == f"cluster {__version__}\n"


def all_services_become_healthy_once_the_files_are_applied(project: Project) -> None:
    assert set(project.services) == _SERVICES
    project.up()
    project.wait_until_healthy("gateway")
    _cluster("apply")
    for name in project.services:
        project.wait_until_healthy(name)


def no_service_is_root_or_has_a_capability(project: Project) -> None:
    for process in map(project.process, project.services):
        assert 0 not in process.uids(), process.cmdline()
        status = dict(line.split(":", 1) for line in Path(f"/proc/{process.pid}/status").read_text().splitlines())
        assert int(status["CapPrm"], 16) == 0, status
        # buildah leaves this one in the bounding set, even if all are dropped.
        assert int(status["CapBnd"], 16) in (0, _CAP_SETUID), status


def the_shell_pays(_: Project) -> None:
    _cluster("shell", "-u", "alice", "-e", "pay bob@HDFC 10 from ICICI")


def the_api_pays(project: Project) -> None:
    tls = ssl.create_default_context(cafile="certs/ca/ca.crt")
    tls.load_cert_chain("certs/client/shell.crt", "certs/client/shell.key")
    with httpx.Client(base_url=f"https://{_address(project, 'api')}", verify=tls, timeout=TIMEOUT_S) as api:
        session = api.post("/v1/sessions", json={"user": "alice", "password": "alice123"}).raise_for_status()
        headers = {"Authorization": f"Bearer {session.json()['token']}", "Idempotency-Key": "order-1"}
        body = {
            "payer_account": "alice@ICICI",
            "payee_account": "bob@HDFC",
            "amount_minor": "100",
            "currency": "INR",
        }
        paid = api.post("/v1/payments", json=body, headers=headers)
    assert paid.json().get("outcome") == "committed", paid.text


def the_console_shows_its_login_form(project: Project) -> None:
    url, tls = f"https://{_address(project, 'console')}", ssl.create_default_context(cafile="certs/ca/ca.crt")
    page = httpx.get(url, verify=tls, headers={"Accept": "text/html"}, follow_redirects=True, timeout=TIMEOUT_S)
    assert 'type="password"' in page.text, page.text


def a_killed_bank_is_unhealthy_and_serves_again_after_a_restart(project: Project) -> None:
    project.stop("hdfc", signal.SIGKILL)
    assert project.check_health("hdfc").returncode
    project.start("hdfc")
    project.wait_until_healthy("hdfc")
    with Client(_address(project, "gateway"), "certs", "shell") as client:
        client.login("alice", "alice123")
        payment = client.pay("alice@ICICI", "bob@HDFC", "20", "INR", timeout=TIMEOUT_S)
    assert payment.outcome == "committed", payment


def the_audit_passes(_: Project) -> None:
    _cluster("audit")


def all_services_exit_cleanly_on_sigterm(project: Project) -> None:
    codes = {name: project.stop(name, signal.SIGTERM) for name in reversed(project.services)}
    assert not any(codes.values()), codes


def _address(project: Project, name: str) -> str:
    return f"localhost:{project.services[name]['ports'][0]['published']}"


def _cluster(*arguments: str) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTER_")}
    env["CLUSTER_PASSWORD"] = "alice123"
    subprocess.run([ROOT / "cluster", *arguments], env=env, timeout=TIMEOUT_S, check=True)


def main(folder: Path) -> None:
    """Export a new cluster, and run the checks in order. Each builds on those before it."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _cluster("init", str(folder))
    os.chdir(folder)
    with Path("cluster.yaml").open("a") as config:
        config.write("allow_demo_passwords: true\n")
    decline_safeguards(Path("cluster.yaml"))
    _cluster("export", "compose")
    project = Project(folder / "compose")
    for check in (
        the_entrypoint_is_the_cluster_command,
        all_services_become_healthy_once_the_files_are_applied,
        no_service_is_root_or_has_a_capability,
        the_shell_pays,
        the_api_pays,
        the_console_shows_its_login_form,
        a_killed_bank_is_unhealthy_and_serves_again_after_a_restart,
        the_audit_passes,
        all_services_exit_cleanly_on_sigterm,
    ):
        check(project)
        click.echo(f"ok: {check.__name__.replace('_', ' ')}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
