"""`cluster install` meets bad input and interruptions on a server and its successors. Each test is a stage."""

import json
import shlex

import pytest

from tests.deployments.package_site import (
    MAIL_PASSWORD,
    MAIL_SERVER,
    NAMES,
    STORAGE,
    STORAGE_PASSWORD,
    Site,
    build_package,
)

NEW = (
    "cluster install --yes --name Campus --currency EUR --time-zone UTC --bank UNION"
    f" --public-url https://{NAMES[0]} --staff-public-url https://{NAMES[1]} --offsite sftp:{STORAGE}:payments"
    " --commit-log /mnt/second/payments/commit-log --backup-directory /mnt/second/payments/backups"
    f" --mail-server {MAIL_SERVER} --mail-sender pay@campus.example"
)
KEYS = "cluster install --keys /share/campus.keys.gpg"
PASSPHRASE = "nine lanterns"
YES = {"Go on": "y"}
TRACES = "find /srv/payments /mnt/second /etc/nginx /etc/systemd/system -printf '%p %U %s\\n' | sort"
# Sends a signal to the command as soon as it prints a line that begins as given.
INTERRUPTER = """
import os, signal, subprocess, sys, time
name, line, delay, *command = sys.argv[1:]
process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True)
seen = []
assert any(seen.append(text) or text.strip().rpartition("] ")[2].startswith(line) for text in process.stderr), seen
time.sleep(float(delay))
os.killpg(process.pid, signal.Signals[name])
assert "Traceback" not in (rest := process.stderr.read()), rest
assert process.wait()
"""


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


def prepare(site, number):
    server = site.server(number)
    server.upload(build_package())
    server.run("apt-get update && apt-get install -y /home/admin/interbank_*.deb", timeout=900)
    server.write("/root/interrupt.py", INTERRUPTER)
    return server


@pytest.fixture(scope="module")
def server(site):
    return prepare(site, 2)


@pytest.fixture(scope="module")
def successor(site):
    return prepare(site, 3)


def piped(command, *lines):
    return f"printf '%s\\n' {shlex.join(lines)} | {command}"


def fail(server, command, culprit, *lines):
    """Require exactly one error, which names the culprit."""
    result = server.attempt(piped(command, *lines))
    errors = [line for line in result.stderr.splitlines() if line.startswith("error: ")]
    assert (result.returncode, len(errors)) == (1, 1), result.stderr
    assert culprit in errors[0]


def refuse(server, command, culprit, *lines):
    before = server.run(TRACES)
    fail(server, command, culprit, *lines)
    assert server.run(TRACES) == before


def interrupt(server, signal, line, command, *lines, delay=0.3):
    server.run(piped(f"python3 interrupt.py {signal} '{line}' {delay} {command}", *lines))


def take_steps(server, command, *lines):
    return json.loads(server.run(piped(f"{command} --output json", *lines)))["steps"]


def deposit(server, name):
    server.run(f"cluster account deposit anna@UNION 1 --id {name} --reason {name}")


def deposits(server):
    (anna,) = json.loads(server.run("cluster account ls --output json"))["accounts"]
    return anna["posted_minor"] // 100


def test_a_name_that_does_not_resolve_changes_nothing(site, server):
    site.point_names_at(server, NAMES[:1])
    refuse(server, NEW, NAMES[1])
    site.point_names_at(server)
    refuse(server, NEW.replace("storage.example.org", "nowhere.example.org"), "nowhere.example.org")
    refuse(server, NEW.replace("smtp.example.org", "smpt.example.org"), "smpt.example.org")


@pytest.mark.parametrize("port", [80, 443, 5080])
def test_a_taken_port_changes_nothing(server, port):
    server.run(f"systemctl stop nginx; systemd-run --collect --unit squatter python3 -m http.server {port}")
    server.until(f"curl -s localhost:{port}")
    refuse(server, NEW, f"port {port}")
    server.run("systemctl stop squatter")


def test_a_second_disk_that_is_not_mounted_changes_nothing(server):
    server.detach_second_disk()
    refuse(server, NEW, "/mnt/second")
    server.attach_second_disk()


def test_a_wrong_password_and_a_failing_certbot_create_no_cluster(site, server):
    fail(server, NEW, STORAGE, "wrong")
    site.point_names_at(site.outside)
    fail(server, NEW, "certbot", STORAGE_PASSWORD)
    site.point_names_at(server)
    server.run("test ! -e /srv/payments/cluster/cluster.yaml")


def test_a_site_that_nginx_rejects_is_taken_back(server):
    server.write("/etc/nginx/conf.d/other.conf", "upstream payments_5080_staff { server 127.0.0.1:1; }")
    interrupt(server, "SIGINT", "Obtaining", NEW)
    interrupt(server, "SIGKILL", "Creating", NEW)
    fail(server, NEW, MAIL_SERVER, "wrong")
    fail(server, NEW, "nginx", MAIL_PASSWORD)
    server.run("nginx -t && rm /etc/nginx/conf.d/other.conf")


def test_a_repetition_finishes_an_installation_that_was_killed_at_each_step(site, server):
    for line in ("Configuring", "Starting"):
        interrupt(server, "SIGKILL", line, NEW, delay=0)
    interrupt(server, "SIGINT", "Starting", NEW, delay=2)
    assert "create" not in take_steps(server, NEW)
    assert "Campus" in site.outside.run(f"curl -fsS https://{NAMES[0]}/login")
    assert take_steps(server, NEW) == take_steps(server, "cluster install") == []


def test_other_options_never_change_the_cluster(server):
    before = server.read("/srv/payments/cluster/cluster.yaml")
    fail(server, NEW.replace("EUR", "CHF"), "--currency")
    assert server.read("/srv/payments/cluster/cluster.yaml") == before


def test_a_changed_public_url_is_served_after_a_restart_and_a_plain_installation(site, server):
    site.point_names_at(server, (*NAMES, "office.campus.example"))
    for old, new in (NAMES[1], "office.campus.example"), ("office.campus.example", NAMES[1]):
        server.run(f"sed -i s/{old}/{new}/ /srv/payments/cluster/cluster.yaml")
        server.type("sudo cluster restart || [ $? = 16 ]; sudo cluster install", YES)
        assert "Campus" in site.outside.run(f"curl -fsS https://{new}/login")


def test_a_site_that_nginx_accepts_but_cannot_load_is_an_error(server):
    server.run("systemd-run --collect --unit squatter python3 -m http.server 8099")
    server.until("curl -s localhost:8099")
    server.write("/etc/nginx/conf.d/other.conf", "server { listen 8099; }")
    server.run("echo '# outdated' >> /etc/nginx/conf.d/payments.conf")
    fail(server, "cluster install --yes", "nginx")
    server.run("rm /etc/nginx/conf.d/other.conf && systemctl stop squatter")
    assert take_steps(server, "cluster install --yes") == ["site"]


def test_a_repetition_replaces_a_mail_password_that_the_server_refuses(server):
    server.run("echo outdated > /srv/payments/cluster/mail.secret")
    assert take_steps(server, "cluster install --yes") == []
    assert take_steps(server, NEW, MAIL_PASSWORD) == ["mail"]
    assert take_steps(server, NEW) == []


def test_a_new_second_disk_is_prepared_by_the_administrator_but_not_by_an_upgrade(server):
    server.detach_second_disk()
    assert server.try_typing("sudo cluster install", YES).returncode
    server.run("test ! -e /mnt/second/payments && mv /share/disks/2 /share/disks/failed && mkdir /share/disks/2")
    server.attach_second_disk()
    server.run("cluster install --yes && test ! -e /mnt/second/payments")
    server.type("sudo cluster install", YES)
    server.run("cluster ship && cluster recover --rehearse")
    server.until("! cluster status --output json | grep -E 'commit_log_unwritable|backup_missing'")


def test_a_captured_service_gets_no_directory_of_the_system(server):
    server.run("""
        cd /srv/payments/cluster && cp -p cluster.yaml /root
        sed -i 's|/mnt/second/payments/backups|/etc/systemd/system/ssh.service.d|' cluster.yaml
        cluster install --yes
        test ! -e /etc/systemd/system/ssh.service.d
        cp -p /root/cluster.yaml .
    """)


def test_a_new_cluster_does_not_take_the_repository_of_another(site, server, successor):
    server.run("cluster user add anna --invite --account UNION")
    deposit(server, "shipped")
    server.run(piped("cluster keys save /share/campus.keys.gpg", PASSPHRASE) + " && cluster ship")
    site.point_names_at(successor)
    fail(successor, NEW, "--keys", STORAGE_PASSWORD)


def test_a_wrong_passphrase_a_missing_disk_and_a_dead_storage_change_nothing(site, successor):
    refuse(successor, f"{KEYS} --yes", "passphrase", "wrong")
    successor.detach_second_disk()
    refuse(successor, f"{KEYS} --yes", "/mnt/second", PASSPHRASE)
    successor.attach_second_disk()
    site.outside.run("systemctl stop ssh")
    refuse(successor, f"{KEYS} --yes", "storage", PASSPHRASE)
    site.outside.run("systemctl start ssh")


def test_an_interrupted_recovery_is_not_started_by_a_plain_installation(successor):
    interrupt(successor, "SIGINT", "Downloading the backups", f"{KEYS} --accept-loss", PASSPHRASE)
    interrupt(successor, "SIGKILL", "If you revoked", f"{KEYS} --accept-loss", PASSPHRASE, delay=0)
    fail(successor, "cluster install --yes", "--keys")


def test_a_recovery_does_not_start_while_the_old_machine_ships(site, server, successor):
    # certbot's hook runs between the recovery and the start, and waits for the old machine's next shipment.
    hook = "/etc/letsencrypt/renewal-hooks/pre/wait"
    successor.write(hook, "#!/bin/sh\ntouch /share/recovered\nuntil [ -e /share/shipped ]; do sleep 1; done\n")
    successor.run(f"chmod +x {hook}; echo 'pre-hook = {hook}' >> /root/.config/letsencrypt/cli.ini")
    server.run("""systemd-run sh -c 'until [ -e /share/recovered ]; do sleep 1; done
        cluster account deposit anna@UNION 1 --id late --reason late && cluster ship; touch /share/shipped'""")
    fail(successor, f"{KEYS} --accept-loss", "old machine", PASSPHRASE)
    assert successor.attempt("systemctl is-active payments").returncode


def test_a_repetition_downloads_again_and_never_recovers_over_live_payments(site, server, successor):
    server.cut()
    interrupt(successor, "SIGKILL", "Auditing", f"{KEYS} --accept-loss", PASSPHRASE, delay=0)
    assert deposits(successor) == 2
    deposit(successor, "live")
    assert take_steps(successor, f"{KEYS} --accept-loss", PASSPHRASE) == ["audit", "backup", "ship"]
    successor.run("cluster down")
    assert take_steps(successor, f"{KEYS} --accept-loss", PASSPHRASE) == ["start"]
    assert deposits(successor) == 3


def test_a_second_disk_that_has_survived_brings_back_what_was_never_shipped(site, successor):
    site.outside.run("systemctl stop ssh; pkill sshd || true")
    deposit(successor, "unshipped")
    successor.cut()
    site.outside.run("systemctl start ssh")
    third = prepare(site, 4)
    site.point_names_at(third)
    third.run("mv /share/disks/3/payments /share/disks/4 && chown -R 4242:4242 /mnt/second/payments")
    refuse(third, NEW, "/mnt/second/payments")
    third.run(piped(f"{KEYS} --accept-loss", PASSPHRASE))
    assert deposits(third) == 4


def test_without_the_storage_the_backups_on_the_second_disk_are_enough(site):
    site.server(4).cut()
    site.outside.run("systemctl stop ssh")
    fourth = prepare(site, 5)
    site.point_names_at(fourth)
    fourth.run("mv /share/disks/4/payments /share/disks/5 && chown -R 4242:4242 /mnt/second/payments")
    fail(fourth, f"{KEYS} --accept-loss --backup /mnt/second/payments/backups", "cluster ship", PASSPHRASE)
    assert deposits(fourth) == 4


def test_the_keys_of_another_cluster_are_refused(site):
    fourth = site.server(5)
    fourth.run("""
        runuser -u admin -- sh -ec 'cd; PATH=$PATH:/usr/sbin; cluster init other --free-ports --no-web; cd other
            cluster up; cluster keys save ../other.keys; cluster down'
    """)
    fail(fourth, "cluster install --yes --keys /home/admin/other.keys", "another cluster")
    assert deposits(fourth) == 4
