"""The systemd guide's commands on three hosts, while a client on a fourth host pays. Each test is one stage."""

import json
import time

import pytest

from tests.deployments.payer import Payer
from tests.deployments.rig import NEW, OLD
from tests.deployments.systemd_site import DIRECTORY, GUIDE, SAFEGUARDS, Site, lose_databases

THIEF = "./cluster user ls --file stolen/cluster.yaml"


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


def reaches_bank(host):
    return host.attempt("timeout 1 bash -c '< /dev/tcp/h3.test/20061'").returncode == 0


def test_a_new_installation_becomes_healthy_and_pays(site):
    site.create_cluster(NEW, SAFEGUARDS)
    site.follow("Install")
    site.banks.run("find /opt/interbank/nodes -name '*.pyc' -delete")
    site.follow("Deliver the files")
    site.follow("Start the timers")
    site.start_paying(site.payer)
    site.banks.run("sudo -u interbank-hdfc test -r /opt/interbank/nodes/bank/__pycache__/main.*.pyc")
    assert site.gateway.attempt("sudo -u interbank-gateway test -r /etc/interbank/gateway/backup.key").returncode
    assert "all records agree" in site.follow("Run commands")


def test_killed_nodes_restart_and_each_event_has_its_priority(site):
    for host, name in ((site.banks, "icici"), (site.gateway, "gateway")):
        host.run(f"systemctl kill --signal KILL interbank-{name}")
        site.payer.wait_for_commit()
    entries = map(json.loads, site.gateway.run("journalctl -t interbank-gateway -o json --all").splitlines())
    events = [entry for entry in entries if entry["MESSAGE"].startswith("{")]
    priorities = {(json.loads(entry["MESSAGE"])["level"], entry["PRIORITY"]) for entry in events}
    assert priorities - {("error", "3")} == {("info", "6"), ("warning", "4")}


def test_the_firewall_outlasts_every_action_on_nftables(site):
    for action in ("start", "restart", "reload", "stop"):
        site.banks.run(f"systemctl {action} nftables")
        assert (reaches_bank(site.gateway), reaches_bank(site.outsider)) == (True, False), action
    site.banks.run("nft flush ruleset")
    assert reaches_bank(site.outsider)
    site.follow("Troubleshooting", 1)
    assert not reaches_bank(site.outsider)


def test_the_nodes_their_rules_and_the_timers_return_after_a_reboot(site):
    site.banks.run("systemctl enable nftables")
    for host in site.hosts:
        host.reboot()
    site.wait_until_healthy()
    assert not reaches_bank(site.outsider)
    site.banks.run("systemctl is-active nftables")
    site.run("systemctl is-active interbank-backup.timer; systemctl is-active interbank-renewal.timer")


def test_the_timer_takes_a_backup(site):
    site.follow("Back up")
    count = "ls -d /var/lib/interbank-backups/2* | wc -l"
    before = int(site.run(count))
    site.run(r"""
        printf '[Timer]\nOnActiveSec=1\nAccuracySec=1\nRandomizedDelaySec=0\n' |
            systemctl edit --runtime --stdin interbank-backup.timer
        systemctl restart interbank-backup.timer
    """)
    site.operator.until(f"test $({count}) -gt {before}")
    site.run("systemctl revert interbank-backup.timer")


def test_renewal_fails_no_payment_and_the_old_certificate_is_revoked(site):
    started = time.time()
    site.run("./cluster certs rotate")
    site.follow("Renew certificates", 0)
    site.payer.wait_for_commit()
    assert {answer.outcome for answer in site.payer.answers(since=started)} == {"committed"}
    site.run(f"./cluster export operator stolen && {THIEF}")
    site.follow("Renew certificates", 1)
    site.follow("Renew certificates", 1, replace={"gateway": "operator"})
    assert site.operator.attempt(THIEF, cwd=DIRECTORY).returncode
    site.follow("Deliver the files")
    site.wait_until_healthy()


def test_all_databases_are_recovered_after_the_loss_of_their_disks(site):
    assert site.gateway.attempt("systemctl start interbank-recover@gateway").returncode
    site.gateway.until("journalctl --unit interbank-recover@gateway | grep 'is running'")
    site.payer.wait_for_commit()
    lose_databases(site.gateway)
    lose_databases(site.banks)
    site.follow("Deliver the files")
    site.gateway.until("systemctl is-failed interbank-gateway")  # It must not start afresh beside its commit log.
    site.gateway.until("journalctl --unit interbank-gateway --priority err | grep interbank-commit-log")
    site.banks.until("for port in 20061 20062; do : < /dev/tcp/h3.test/$port || exit; done")
    assert "unreachable" not in site.follow("Recover the cluster")
    site.follow("Recover a bank")
    site.follow("Recover a bank", replace={"hdfc": "icici", "HDFC": "ICICI"})
    audit = site.follow("Check the result")
    assert "all records agree" in audit
    assert "asha" in audit
    assert site.operator.attempt(THIEF, cwd=DIRECTORY).returncode
    site.gateway.run("test ! -e /run/interbank-recover.env")
    site.payer.wait_for_commit()


def test_a_recovery_unit_reads_no_secret_of_the_host_or_of_another_process(site):
    own, authority = "/etc/interbank/gateway/backup.key", f"{DIRECTORY}/certs/ca/ca.key"
    others = f"{authority} /etc/shadow /etc/interbank/api/api.key /var/lib/interbank/api/api.db"
    readable = site.gateway.run(f"""
        install -D -m 600 /dev/null {authority} && ls {others} > /dev/null
        sed 's|^ExecStart=.*|ExecStart=-grep -sL ^absent {own} {others}\\nStandardOutput=file:/run/read|' \\
            /etc/systemd/system/interbank-recover@gateway.service > /run/systemd/system/probe.service
        systemctl daemon-reload && systemctl start probe && cat /run/read
    """)
    assert readable.split() == [own]


KEY, DATA = "/etc/interbank/hdfc/HDFC.key", "/var/lib/interbank/hdfc"
UNIT = "/etc/systemd/system/interbank-hdfc.service"


@pytest.mark.parametrize(
    ("fault", "repair", "culprit"),
    [
        (f"mv {KEY} /root/key", f"mv /root/key {KEY}", KEY),
        (f"chmod -R a-w {DATA}", f"chmod -R u+w {DATA}", DATA),
        (f"sed -i.old 's|{DATA}/HDFC.db|postgresql://hdfc@h1.test/typo|' {UNIT}", f"mv {UNIT}.old {UNIT}", "typo"),
    ],
    ids=["missing key", "unwritable disk", "wrong database URL"],
)
def test_bad_input_is_named_in_the_journal_and_the_cluster_is_unhealthy(site, fault, repair, culprit):
    restart = "systemctl stop interbank-hdfc; {}; systemctl daemon-reload; systemctl start interbank-hdfc"
    site.banks.run(restart.format(fault))
    try:
        site.operator.until(f"{GUIDE.blocks('Troubleshooting')[0].strip()} | grep -F {culprit}")
        assert site.operator.attempt("./cluster status", cwd=DIRECTORY).returncode & 2
    finally:
        site.banks.run(restart.format(repair))


def test_every_answer_that_the_client_received_is_still_true(site):
    site.wait_until_healthy()
    site.payer.verify()
    assert "all records agree" in site.run("./cluster audit")


def test_an_upgrade_keeps_every_payment_and_a_complete_commit_log(site):
    site.create_cluster(OLD, SAFEGUARDS)
    site.follow("Deliver the files")
    site.operator.until("./cluster apply", cwd=DIRECTORY)
    site.start_paying(payer := Payer(site.outsider, name="upgrade"))
    site.follow("Upgrade")
    for host in site.hosts:
        host.install(NEW)
    site.configure(NEW, SAFEGUARDS)
    for heading in ("Install", "Deliver the files", "Start the timers"):
        site.follow(heading)
    assert "all records agree" in site.follow("Check the result")
    payer.wait_for_commit()
    lose_databases(site.gateway)
    site.follow("Recover the cluster", 1, 2, 3)  # The gateway's host has no backup.
    assert "all records agree" in site.follow("Check the result")
    payer.wait_for_commit()
    payer.verify()
