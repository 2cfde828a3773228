"""The year, in the order of `run`. Each step does what a guide says, and nothing else.

The operator's host has only the folder from `export operator`. The office has the cluster's own folder, with the
key of the certificate authority. Each check is also applied once where it must fail: to a credential before it is
withdrawn, to the payments that a restore undoes or a full disk refuses, and to an altered ledger.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from nodes.common.warning_codes import WarningCode
from tests.support.databases import alter
from tests.support.load import Load
from tests.support.namespaces import BRIDGE_IP, create_network
from tests.support.timing import wait_until
from tests.support.webhooks import Receiver
from tests.year.customers import (
    API_ADDRESS,
    GATEWAY_ADDRESS,
    Attempt,
    Customer,
    connect_api,
    password_of,
    try_certificate,
    try_certificate_at_api,
    try_password,
    try_session,
)
from tests.year.hosts import PYTHON, Host

_HOSTS = ("gateway", "api", "hdfc", "icici", "sbi", "operator", "office")
"""At 10.0.0.1 and so on."""
_CLUSTER_YAML = f"""\
name: payments.example
second_approver: false
require_staff_passkeys: false
clients: [till, kiosk, webshop]
gateway: {{address: {GATEWAY_ADDRESS}, payment_timeout: 10s}}  # a busy machine must not cause declines
api: {{address: {API_ADDRESS}, webhooks: {{allow: [{BRIDGE_IP}/32]}}}}
bank_firewall: {{allow: [10.0.0.6/32, 10.0.0.7/32]}}  # the operator and the office
banks:
  HDFC: {{address: 10.0.0.3:60051, net_debit_cap: none}}
  ICICI: {{address: 10.0.0.4:60052, net_debit_cap: none}}
"""
_THIRD_BANK = "  SBI: {address: 10.0.0.5:60053, net_debit_cap: none}\n"
_NEW_PASSWORD = "another long phrase"
_LOG_IS_COMPLETE = "--uncertain-access keep"
"""A copied commit log cannot prove that it is complete, but the operator copied it from a stopped gateway."""
_PAYMENTS = 10
"""Between two steps."""


class Year:
    def __init__(self, folder: Path) -> None:
        create_network({name: f"10.0.0.{number}" for number, name in enumerate(_HOSTS, 1)})
        (folder / "hosts").mkdir()
        self.hosts = {name: Host(name, folder / "hosts") for name in _HOSTS}
        self.operator, self.office = self.hosts["operator"], self.hosts["office"]
        self.nodes = {"gateway": self.hosts["gateway"], "api": self.hosts["api"]}
        self.nodes |= {"HDFC": self.hosts["hdfc"], "ICICI": self.hosts["icici"]}
        self.own_folder = self.office.home / "payments"
        self.certs, self.stolen = folder / "certs", folder / "stolen"
        """The customers' files, and a copy from the first day that nobody updates."""
        self.withdrawn: dict[str, Attempt] = {}
        self.receiver = Receiver(socket.create_server((BRIDGE_IP, 0)), folder / "webhooks.jsonl")
        threading.Thread(target=self.receiver.serve_forever, daemon=True).start()

    def run(self) -> None:
        started_s = time.monotonic()
        self.deploy()
        self.alice = Customer(self.certs, "alice@ICICI", "bob@HDFC")
        self.bob = Customer(self.certs, "bob@HDFC", "alice@ICICI")
        with Load(self.alice, self.bob, begins_with=_PAYMENTS) as self.load:
            for step in (
                self.add_a_user_and_a_bank,
                self.lock_out_a_user_and_a_client,
                self.renew_all_certificates,
                self.back_up,
                self.withdraw_credentials_after_the_backup,
                self.lose_the_gateway_and_restore,
                self.lose_a_bank_and_recover,
                self.lose_the_gateway_and_recover,
                self.fill_a_disk,
                self.lose_all_databases_and_recover,
            ):
                click.echo(f"\n== {time.monotonic() - started_s:.0f} s: {step.__name__.replace('_', ' ')}")
                step()
                self.wait_for_payments()
        click.echo(f"\n== {time.monotonic() - started_s:.0f} s: audit the year")
        self.audit_the_year()

    # -- the steps ----------------------------------------------------------------

    def deploy(self) -> None:
        small_disk = self.nodes["HDFC"].data.parent
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,mode=755", "none", small_disk], check=True)
        self.office.cluster("init payments", folder="")
        (self.own_folder / "cluster.yaml").write_text(_CLUSTER_YAML)
        (self.own_folder / "users.json").write_text('{"users": []}')
        # These are in users.json, which `apply` must not use to undo a later change.
        for user, bank in {"alice": "ICICI", "bob": "HDFC", "carol": "HDFC", "mallory": "ICICI"}.items():
            self.office.cluster(f"user add {user} --account {bank}=10,000", stdin=password_of(user))
        self.export_to_nodes()
        self.export_to_operator()
        self.deliver_to_clients(self.certs, "till")
        self.deliver_to_clients(self.stolen, "till", "kiosk", "webshop")
        self.apply()
        self.wait_until_healthy()
        assert not [name for name in ("api", "icici") if self.hosts[name].can_connect("10.0.0.3", 60051)]
        wait_until(lambda: self.office.can_connect("10.0.0.3", 60051), "a connection that the firewall allows")
        with connect_api(self.certs, "till") as api:
            session = api.post(
                "/sessions", json={"user": "bob", "password": password_of("bob")}
            ).raise_for_status()
            api.headers["authorization"] = f"Bearer {session.json()['token']}"
            api.post(
                "/webhook_endpoints", json={"url": f"http://{BRIDGE_IP}:{self.receiver.port}"}
            ).raise_for_status()

    def add_a_user_and_a_bank(self) -> None:
        self.operator.cluster("user add frank --account HDFC=500", stdin=password_of("frank"))
        (self.own_folder / "cluster.yaml").write_text(_CLUSTER_YAML + _THIRD_BANK)
        self.nodes["SBI"] = self.hosts["sbi"]
        self.export_to_nodes()
        self.apply()
        self.export_to_operator()
        self.operator.cluster("user set frank --account SBI")
        self.wait_until_healthy()
        self.bob.payees.append("frank@SBI")

    def lock_out_a_user_and_a_client(self) -> None:
        self.disable("frank")
        self.revoke("kiosk")

    def renew_all_certificates(self) -> None:
        before, failures = self.list_serials(), self.failures()
        self.office.cluster("certs renew")
        self.office.cluster("certs rotate")
        self.export_to_operator()
        self.deliver_to_clients(self.certs, "till")
        self.wait_for_payments()
        after = self.list_serials()
        assert not [name for name in (*self.nodes, "operator") if after[name] == before[name]], "not renewed"
        assert self.failures() == failures, f"payments failed during the renewal: {self.failures() - failures}"

    def back_up(self) -> None:
        self.before_backup = self.acknowledged()
        self.operator.cluster("backup backups/monday")

    def withdraw_credentials_after_the_backup(self) -> None:
        self.disable("mallory")
        old_password = {"carol's old password": try_password(self.stolen, "carol", password_of("carol"))}
        self.withdraw(old_password, lambda: self.operator.cluster("user passwd carol", stdin=_NEW_PASSWORD))
        self.revoke("webshop")

    def lose_the_gateway_and_restore(self) -> None:
        self.lose_database("gateway")
        self.office.receive(self.operator.home / "payments/backups/monday", "monday")
        self.office.cluster(f"restore /srv/monday --yes {_LOG_IS_COMPLETE}")
        self.before_restore = self.acknowledged()
        self.return_databases()
        _require_refusals(self.withdrawn)

    def lose_a_bank_and_recover(self) -> None:
        self.lose_database("ICICI")
        self.collect_databases()
        recovery = self.office.report("recover --reason 'disk failure'")
        assert (recovery["recovered"], recovery["is_exact"]) == (["ICICI"], True)
        self.return_databases()

    def lose_the_gateway_and_recover(self) -> None:
        self.lose_database("gateway")
        self.collect_databases()
        recovery = self.office.report(f"recover --reason 'disk failure' {_LOG_IS_COMPLETE}")
        assert recovery["recovered"] == ["gateway"]
        self.return_databases(recovery["gateway"]["unknown"])
        _require_refusals(self.withdrawn)

    def fill_a_disk(self) -> None:
        host, refused = self.nodes["HDFC"], self.alice.not_started + self.bob.not_started
        size = shutil.disk_usage(host.data)
        # This leaves half of the reserve.
        host.run(f"fallocate --length {size.free - size.total // 20} /var/lib/interbank/ballast")
        wait_until(lambda: self.alice.not_started + self.bob.not_started > refused, "a refused payment")
        assert WarningCode.DISK_NEARLY_FULL in self.warning_codes()
        self.operator.cluster("backup backups/tuesday")
        host.run("rm /var/lib/interbank/ballast")

    def lose_all_databases_and_recover(self) -> None:
        self.lose_database("gateway")
        lost = self.nodes.keys() - {"api"}
        for node in lost:
            self.nodes[node].run(f"rm -f /var/lib/interbank/*/{node}.db*")
        self.collect_databases()
        self.office.receive(self.operator.home / "payments/backups/tuesday", "tuesday")
        recovery = self.office.report(
            f"recover --reason 'storage failure' --backup /srv/tuesday {_LOG_IS_COMPLETE}"
        )
        assert {recovery["databases"][node]["source"] for node in lost} == {"/srv/tuesday"}
        self.return_databases()

    def audit_the_year(self) -> None:
        self.wait_until_healthy()
        audit = self.operator.report("audit")
        assert (audit["is_clean"], audit["is_incremental"], audit["in_doubt"]) == (True, False, 0)
        _require_refusals(self.withdrawn)
        assert try_password(self.stolen, "carol", _NEW_PASSWORD)(), "carol's new password is refused"
        kept = self.before_backup | (self.acknowledged() - self.before_restore)
        assert not (lost := self.find_lost(kept)), f"acknowledged payments are lost: {lost}"
        undone = self.find_lost(self.before_restore)
        assert undone, "the restore must lose what followed the backup"
        wait_until(lambda: kept <= self.announced(), "a webhook for each payment")

        for host in self.nodes.values():
            host.stop()
        self.collect_databases()
        alter(self.own_folder / "state/HDFC.db", "UPDATE account SET posted = posted + 500 WHERE name = 'carol'")
        assert "carol" in str(self.office.report("audit --files", check=False)["findings"])
        click.echo(
            f"\nPASSED: {len(kept):,} payments are kept, the restore undid {len(undone):,},"
            f" and {len(self.withdrawn)} withdrawn credentials are refused."
        )

    # -- what the operator does in several steps -----------------------------------

    def export_to_nodes(self) -> None:
        self.office.cluster(f"export systemd --python {PYTHON}")
        for host in self.nodes.values():
            host.install(self.own_folder / "systemd")

    def apply(self) -> None:
        wait_until(lambda: self.office.cluster("apply", check=False).returncode == 0, "a gateway that has started")

    def export_to_operator(self) -> None:
        self.office.cluster("export operator")
        self.operator.receive(self.own_folder / "operator", "payments")

    def deliver_to_clients(self, certs: Path, *names: str) -> None:
        for file in (
            "ca/ca.crt",
            "ca/revoked.json",
            *(f"client/{name}.{kind}" for name in names for kind in ("crt", "key")),
        ):
            (certs / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.own_folder / "certs" / file, certs / file)

    def disable(self, user: str) -> None:
        credentials = {
            f"{user}'s password": try_password(self.stolen, user, password_of(user)),
            f"{user}'s session": try_session(self.stolen, user),
        }
        self.withdraw(credentials, lambda: self.operator.cluster(f"user disable {user} --reason fraud"))

    def revoke(self, client: str) -> None:
        credentials = {
            f"{client}'s certificate": try_certificate(self.stolen, client),
            f"{client}'s certificate at the API": try_certificate_at_api(self.stolen, client),
        }
        self.withdraw(credentials, lambda: self.office.cluster(f"certs revoke {client}"))

    def lose_database(self, node: str) -> None:
        """Lose it under load. Once a recovery has been advised, stop all nodes and fetch the commit log."""
        self.nodes[node].crash()
        for path in self.nodes[node].data.glob(f"{node}.db*"):
            path.unlink()
        self.nodes[node].start()  # as systemd does
        if node == "gateway":
            assert "cluster recover" in self.nodes[node].await_refusal()
        else:
            wait_until(lambda: WarningCode.DATABASE_DIVERGED in self.warning_codes(), "the warning")
            assert "cluster recover" in self.operator.cluster("status", check=False).stdout
        for host in self.nodes.values():
            if host.name != node or node != "gateway":
                host.stop()
        data, log = self.nodes["gateway"].data, self.own_folder / "commit-log/gateway"
        shutil.rmtree(log, ignore_errors=True)
        shutil.copytree(data / "commit-log", log)
        (logs := self.own_folder / "logs").mkdir(exist_ok=True)
        shutil.copy(data / "commit-log.head", logs)

    def collect_databases(self) -> None:
        for node, host in self.nodes.items():
            for path in (*host.data.glob(f"{node}.db"), *host.data.glob(f"{node}.db-wal")):
                shutil.copy(path, self.own_folder / "state")
        (self.own_folder / "state/deployment.json").unlink()

    def return_databases(self, unknown: Sequence[str] = ()) -> None:
        """Start the nodes, and abort the payments in flight that a copied log leaves ``unknown``."""
        for node, host in self.nodes.items():
            file, data, user = f"{node}.db", f"/var/lib/interbank/{host.name}", f"interbank-{host.name}"
            shutil.move(self.own_folder / "state" / file, host.home)
            host.run(f"rm -f {data}/{file}* && install -m 600 -o {user} -g {user} {file} {data} && rm {file}")
        self.export_to_nodes()
        self.apply()
        for payment_id, bank in dict(re.findall(r"([0-9a-f-]{36}).*?([A-Z]{3,})", "\n".join(unknown))).items():
            self.abort(bank, payment_id)
        self.wait_until_healthy()
        self.operator.cluster("audit")

    def abort(self, bank: str, payment_id: str) -> None:
        command = f"indoubt resolve {bank} {payment_id} --abort --reason 'the payer got no answer'"
        wait_until(lambda: self.operator.cluster(command, check=False).returncode == 0, "banks that have started")

    def wait_until_healthy(self) -> None:
        wait_until(lambda: self.operator.cluster("status", check=False).returncode == 0, "a healthy cluster")

    # -- checks -------------------------------------------------------------------

    def withdraw(self, credentials: dict[str, Attempt], command: Callable[[], object]) -> None:
        """Require that the credentials work until the command has returned, and never again."""
        assert all(attempt() for attempt in credentials.values()), f"one of {list(credentials)} never worked"
        command()
        _require_refusals(credentials)
        self.withdrawn |= credentials

    def wait_for_payments(self) -> None:
        self.load.pay_more(_PAYMENTS)
        assert not self.load.failures, self.load.failures

    def list_serials(self) -> dict[str, str]:
        rows = json.loads(self.operator.cluster("certs ls -o json").stdout)["certificates"]
        return {row["name"]: row["served_serial"] or row["serial"] for row in rows}

    def acknowledged(self) -> set[str]:
        return {*self.alice.acknowledged, *self.bob.acknowledged}

    def warning_codes(self) -> set[str]:
        return {warning["code"] for warning in self.operator.report("status", check=False)["coded_warnings"]}

    def failures(self) -> Counter[str]:
        return Counter([*self.alice.failures, *self.bob.failures])

    def find_lost(self, payments: set[str]) -> set[str]:
        return self.alice.find_lost(payments) & self.bob.find_lost(payments)

    def announced(self) -> set[str]:
        return {json.loads(request["body"])["data"]["id"] for request in self.receiver.requests()}


def _require_refusals(credentials: dict[str, Attempt]) -> None:
    accepted = [name for name, attempt in credentials.items() if attempt()]
    assert not accepted, f"withdrawn, but accepted: {', '.join(accepted)}"


if __name__ == "__main__":
    Year(Path(sys.argv[1])).run()
