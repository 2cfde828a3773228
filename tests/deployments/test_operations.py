"""The operator's tasks that are the same on every platform, on the systemd guide's hosts.

Each check is also applied once where it must fail: to a credential before it is withdrawn, and to the payments
that going back in time undoes.
"""

import json
import shlex
import time

import pytest

from interbank.names import payment_id_from_key
from nodes.telemetry.warning_codes import WarningCode
from tests.deployments.payer import Payer
from tests.deployments.rig import NEW, NOW, ROOT
from tests.deployments.systemd_site import DIRECTORY, GATEWAY, SAFEGUARDS, Site, lose_databases
from tests.support.timing import wait_until
from tests.support.webhooks import recorded

STOLEN = "/share/stolen"
"""A copy of the certificates from the first day, which nobody updates."""
PASSWORD, NEW_PASSWORD = "correct horse battery", "another long phrase"
_RECEIVER = """
import pathlib, socket, webhooks
webhooks.Receiver(socket.create_server(("", 8000)), pathlib.Path("/share/webhooks")).serve_forever()
"""
_CERTIFICATE_AT_GATEWAY = f"""
import interbank
try:
    interbank.Client("{GATEWAY}", "{STOLEN}", "kiosk").login("alice", "alice123")
    print("accepted")
except interbank.TlsError:
    pass
"""


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


def call_api(site, path, body=None, *, token="", client="shell", method=""):
    words = ["--cacert", "ca/ca.crt", "--cert", f"client/{client}.crt", "--key", f"client/{client}.key"]
    words += ["--json", json.dumps(body)] if body else []
    words += ["--request", method] if method else []
    words += ["--oauth2-bearer", token] if token else []
    return json.loads(site.outsider.run(f"curl -sS {shlex.join(words)} https://h2.test/v1/{path}", cwd=STOLEN))


def log_in(site, user, password, client="shell"):
    return call_api(site, "sessions", {"user": user, "password": password}, client=client)


def try_stolen_credentials(site):
    """Return whether each credential is accepted. Any failure other than a refusal raises."""
    responses = {
        "disabled user": log_in(site, "mallory", PASSWORD),
        "disabled user's session": call_api(site, "balances", token=site.outsider.read("/root/token")),
        "old password": log_in(site, "carol", PASSWORD),
        "certificate at the API": log_in(site, "alice", "alice123", "kiosk"),
    }
    codes = {name: response.get("code") for name, response in responses.items()}
    assert set(codes.values()) <= {None, "unauthenticated", "certificate_rejected"}, responses
    at_gateway = site.outsider.run(f"/opt/payer/.venv/bin/python -c {shlex.quote(_CERTIFICATE_AT_GATEWAY)}")
    return {name: code is None for name, code in codes.items()} | {"certificate at the gateway": bool(at_gateway)}


def assert_credentials_stay_withdrawn(site):
    assert [name for name, is_accepted in try_stolen_credentials(site).items() if is_accepted] == []
    assert "token" in log_in(site, "carol", NEW_PASSWORD)


def test_the_cluster_starts_with_a_small_disk_for_the_banks(site):
    site.create_cluster(NEW, f"{SAFEGUARDS}clients: [kiosk]\n")
    site.banks.run("mount --mkdir -t tmpfs -o size=128m,mode=755 tmpfs /var/lib/interbank")
    site.run(f"sed -i 's|^api: {{|&webhooks: {{allow: [{site.outsider.address}/32]}}, |' cluster.yaml")
    for user in ("carol", "mallory"):  # They go into users.json, which must not undo a later change.
        entry = f'{{name: "{user}", role: "customer", password_hash: $hash, accounts: {{HDFC: "100"}}}}'
        site.run(f"""
            hash=$(echo {PASSWORD} | ./cluster user hash-password)
            users=$(jq --arg hash "$hash" '.users += [{entry}]' users.json)
            echo "$users" > users.json
        """)
    site.follow("Deliver the files")
    site.follow("Start the timers")
    site.run(f"cp -a certs {STOLEN}")
    site.outsider.write("/root/webhooks.py", (ROOT / "tests/support/webhooks.py").read_text())
    site.outsider.run(f"setsid -f python3 -c {shlex.quote(_RECEIVER)}")
    token = log_in(site, "bob", "bob123")["token"]
    assert "id" in call_api(
        site, "webhook_endpoints", {"url": f"http://{site.outsider.address}:8000"}, token=token
    )
    site.start_paying(site.payer)


def test_credentials_are_withdrawn_after_a_backup(site):
    site.payer.stop()
    site.run(f"systemctl start interbank-backup; {NOW} > /root/moment")
    site.start_paying(undone := Payer(site.outsider, "undone"))
    undone.verify()
    site.outsider.write("/root/token", log_in(site, "mallory", PASSWORD)["token"])
    assert all(try_stolen_credentials(site).values())
    site.run(f"""
        ./cluster user disable mallory --reason fraud
        echo {NEW_PASSWORD} | ./cluster user passwd carol
        ./cluster certs revoke kiosk
    """)
    assert_credentials_stay_withdrawn(site)


def test_going_back_undoes_the_later_payments_but_no_withdrawal(site):
    site.follow(
        "Recover the cluster", replace={"--yes": f"--yes --to {site.operator.read('/root/moment').strip()}"}
    )
    site.operator.until("./cluster user ls", cwd=DIRECTORY)
    site.follow("Recover a bank")
    site.follow("Recover a bank", replace={"hdfc": "icici", "HDFC": "ICICI"})
    site.run(f"echo {NEW_PASSWORD} | ./cluster user passwd carol; ./cluster user enable carol")  # She was locked.
    site.operator.until("./cluster apply --add-only", cwd=DIRECTORY)
    site.start_paying(site.payer)
    site.wait_until_healthy()
    assert_credentials_stay_withdrawn(site)
    with pytest.raises(AssertionError, match="contradicts"):
        Payer(site.outsider, "undone").verify()


def test_a_full_disk_refuses_payments_and_still_allows_a_backup(site):
    size, free = map(int, site.banks.run("df -B1 --output=size,avail /var/lib/interbank").split()[2:])
    site.banks.run(f"fallocate --length {free - size // 20} /var/lib/interbank/ballast")  # half the reserve
    site.operator.until(f"(./cluster status -o json || true) | grep {WarningCode.DISK_NEARLY_FULL}", cwd=DIRECTORY)
    full_since = time.time()
    wait_until(
        lambda: any(answer.reason.startswith("NotStarted") for answer in site.payer.answers(full_since)),
        "a refused payment",
    )
    site.run("systemctl start interbank-backup")
    site.banks.run("rm /var/lib/interbank/ballast")
    site.payer.wait_for_commit()


def test_a_bank_joins_the_running_deployment(site):
    """The steps of "Add a bank" in deployment.md."""
    site.run("""
        sed -i '/^banks:/a\\  SBI: {address: "h3.test:20063", net_debit_cap: none, ceiling: none}' cluster.yaml
        ./cluster export systemd
        scp -rp systemd/sbi h3.test:
        ssh h3.test sbi/install
    """)
    site.operator.until("./cluster apply --add-only", cwd=DIRECTORY)
    site.run("./cluster user set carol --account SBI")
    site.wait_until_healthy()
    site.run("CLUSTER_PASSWORD=alice123 ./cluster shell -u alice -e 'pay carol@SBI 1 from HDFC'")


def test_a_recovery_keeps_the_new_bank_and_every_withdrawal(site):
    lose_databases(site.gateway)
    site.follow("Deliver the files")
    site.follow("Recover the cluster")
    assert "all records agree" in site.follow("Check the result")
    site.payer.wait_for_commit()
    assert_credentials_stay_withdrawn(site)


def test_every_answer_is_still_true_and_every_payment_had_a_webhook(site, rig):
    site.payer.verify()
    committed = {
        payment_id_from_key(answer.key) for answer in site.payer.answers() if answer.outcome == "committed"
    }

    def announced():
        events = [json.loads(request["body"]) for request in recorded(rig.share / "webhooks")]
        return {event["data"]["id"] for event in events if event["type"] != "history.truncated"}

    wait_until(lambda: committed <= announced(), "a webhook for each payment")
