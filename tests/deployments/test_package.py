"""An administrator follows the guides from an empty server to the loss of that server. Each test is one stage.

That server has Debian 12, and its successor has Debian 13.
"""

import json
import re
import shlex
import time

import pytest

from tests.deployments.guide import Guide
from tests.deployments.package_site import (
    MAIL_PASSWORD,
    NAMES,
    STORAGE,
    STORAGE_PASSWORD,
    Site,
    build_package,
)
from tests.deployments.rig import DEBIAN_12, DEBIAN_13, NOW

# The storage's account also stands for the administrator's other computer.
ACCOUNTS = {"USER@STORAGE": STORAGE, "YOU@COMPUTER": STORAGE}
GUIDE = Guide("docs/how-to/closed-loop.md", ACCOUNTS)
RECOVERY = Guide("docs/how-to/recovery.md", {**ACCOUNTS, "./cluster": "sudo cluster"})
INSTALLATION = (
    "Prepare the server",
    "Create the cluster",
    "Receive alerts",
    "Add the first two operators",
    "Save the keys",
    "Check the installation",
)
ANSWERS = {
    r"\(yes/no": "yes",
    r"\[y/n\]": "y",
    "passphrase|repeat": "nine lanterns on a quiet river",
    STORAGE: STORAGE_PASSWORD,
    "password": MAIL_PASSWORD,
}
PASSWORD = "violet tram at noon"
MEMBERS, STAFF = (f"https://{name}" for name in NAMES)


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


@pytest.fixture(scope="module")
def server(site):
    return site.server(2, DEBIAN_12)


def follow(server, heading, guide=GUIDE, before=""):
    return server.type(before + "".join(guide.blocks(heading)), ANSWERS)


def count_commands(blocks):
    script = "".join(blocks).replace("\\\n", "")
    return len(re.findall(r"\n|&&|;|\|", script))


def wait_until(condition, timeout=240):
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(1)
    return result


def mails_to(site, address):
    return [mail.get_body(("plain",)).get_content() for mail in site.mails() if address in mail["To"]]


def browse(site, path, **form):
    """Return a page as Anna's browser gets it from outside, with the certificate verified."""
    fields = shlex.join(word for name in form for word in ("--data-urlencode", f"{name}={form[name]}"))
    return site.outside.run(f"curl -fsSL -b jar -c jar -H 'Origin: {MEMBERS}' {fields} {MEMBERS}{path}")


def shell(command):
    return f"sudo CLUSTER_PASSWORD='{PASSWORD}' cluster shell -u anna -e '{command}'"


def balance(server):
    return float(re.search(r"€([\d.]+)", server.type(shell("balance UNION")))[1])


def pay(server):
    """Wait until the cluster answers, and pay €1 from Anna to the café."""
    server.until(shell("balance UNION") + " | grep €")
    assert "Paid €1.00" in server.type(shell("pay cafe@UNION 1 from UNION"))


def warnings(server):
    status = json.loads(server.attempt("cluster status -o json").stdout)
    return {warning["code"] for warning in status["coded_warnings"]}


def supervisor_pid(server):
    return int(server.run("systemctl show --property MainPID --value payments"))


def test_the_guides_need_at_most_twelve_and_five_commands():
    assert count_commands(block for heading in INSTALLATION for block in GUIDE.blocks(heading)) <= 12
    assert count_commands(RECOVERY.blocks("Recover on a new machine")) <= 5


def test_the_package_brings_everything_that_an_empty_server_lacks(site, server):
    site.point_names_at(server)
    server.upload(build_package())
    assert not server.attempt("command -v python3 python3.15 nginx certbot restic gpg").stdout
    follow(server, "Prepare the server")
    assert len(server.run("command -v nginx certbot restic gpg cluster").split()) == 5


def test_one_command_publishes_both_consoles_with_a_valid_certificate(site, server):
    follow(server, "Create the cluster")
    for url in (MEMBERS, STAFF):
        assert "Campus Pay" in site.outside.run(f"curl -fsSL {url.replace('https', 'http')}/login")


def test_the_rest_of_the_guide_ends_in_a_checked_installation(site, server):
    (secret,) = GUIDE.blocks("Receive alerts", "text")
    secret = secret.replace("USER:PASSWORD", f"alerts:{MAIL_PASSWORD}")
    # Any page that answers can stand for the monitor.
    server.write("/tmp/alerts", secret.replace("monitor.example.org/ping/TOKEN", "acme.example.org:14000/dir"))
    follow(server, "Receive alerts", before="export SUDO_EDITOR='cp /tmp/alerts'\n")
    assert mails_to(site, "admin@example.org")
    assert follow(server, "Add the first two operators").count(f"{STAFF}/activate#") == 2
    follow(server, "Save the keys")
    reboot, check = GUIDE.blocks("Check the installation")
    server.try_typing(reboot)
    wait_until(lambda: not server.is_up())
    server.boot()
    server.until("cluster status")
    server.type(check)


def test_a_member_gets_her_link_by_mail_logs_in_and_pays(site, server):
    server.type("""
        printf 'name,bank,email\\nanna,UNION,anna@campus.example\\n' > members.csv
        sudo cluster user import members.csv
        sudo cluster user add cafe --invite --account UNION --merchant Café
        sudo cluster account deposit anna@UNION 50 --id cash-1 --reason cash
    """)
    (mail,) = wait_until(lambda: mails_to(site, "anna@campus.example"))
    token = re.search(rf"{MEMBERS}/activate\S*#(\S+)", mail)[1]
    browse(site, "/activate/password", token=token, new_password=PASSWORD, repeated=PASSWORD)
    pay(server)
    assert "49.00" in browse(site, "/login", user="anna", password=PASSWORD)


def test_a_renewed_certificate_reaches_the_members(site, server):
    serial = f"openssl s_client -connect {NAMES[0]}:443 -verify_return_error | openssl x509 -noout -serial"
    old = site.outside.run(serial).strip()
    server.run("systemctl is-enabled certbot.timer; certbot renew --force-renewal --no-random-sleep-on-renew")
    site.outside.until(f'new=$({serial}); [ "$new" != {old} ]', timeout=30)


def test_the_unit_is_rated_safe_and_the_service_cannot_change_its_code(server):
    server.run("systemd-analyze security --threshold 40 payments")
    program = "/usr/lib/interbank /usr/sbin/cluster /usr/lib/systemd/system/payments.service /etc/nginx"
    assert server.run(f"runuser -u payments -- find {program} -writable", cwd="/") == ""
    # Even root cannot write there in the service's view of the files.
    assert server.attempt(f"touch /proc/{supervisor_pid(server)}/root/usr/lib/interbank/planted").returncode


def test_both_consoles_confine_themselves_under_the_unit(server):
    """A console adds its filters of system calls only after Landlock has accepted its rules."""

    def count_filters(pid):
        return int(server.run(f"awk '/^Seccomp_filters/ {{print $2}}' /proc/{pid}/status"))

    consoles = server.run("pgrep --uid payments --full 'nodes[.]web'").split()
    assert len(consoles) == 2
    assert min(map(count_filters, consoles)) > count_filters(supervisor_pid(server))


@pytest.mark.parametrize("signal", ["KILL", "TERM"])
def test_systemd_restarts_nginx_after_a_kill(site, server, signal):
    main_pid = "systemctl show --property MainPID --value nginx"
    killed = server.run(main_pid).strip()
    server.run(f"kill -{signal} {killed}")
    server.until(f"[ $({main_pid}) != 0 ] && [ $({main_pid}) != {killed} ]")
    site.outside.until(f"curl -fsS https://{NAMES[0]}/login")


def test_the_cluster_pays_after_its_supervisor_is_killed_and_after_a_power_cut(server):
    before, killed = balance(server), supervisor_pid(server)
    server.run(f"kill -KILL {killed}")
    wait_until(lambda: supervisor_pid(server) not in (0, killed))
    pay(server)
    server.reboot()
    pay(server)
    assert balance(server) == before - 2


def test_the_cluster_pays_and_alerts_without_its_second_disk_and_uses_it_when_it_returns(site, server):
    alerts = len(mails_to(site, "admin@example.org"))
    server.detach_second_disk()
    server.reboot()
    pay(server)
    wait_until(lambda: any("commit log" in mail for mail in mails_to(site, "admin@example.org")[alerts:]))
    assert server.run("ls -A /mnt/second") == ""
    server.attach_second_disk()
    wait_until(lambda: not any(code.startswith("commit_log") for code in warnings(server)))
    before = balance(server)
    server.type("sudo cluster down && sudo rm -r /srv/payments/cluster/state")
    server.type("".join(RECOVERY.blocks("Recover the cluster")[:2]), ANSWERS)
    follow(server, "Start the recovered cluster", RECOVERY)
    assert balance(server) == before


def test_a_step_back_in_time_is_held_across_a_reboot_until_the_administrator_starts_it(server):
    before, moment = balance(server), server.run(NOW).strip()
    pay(server)
    (commands,) = RECOVERY.blocks("Go back in time")
    server.type(commands.replace("2026-12-01 09:30", moment), ANSWERS)
    server.reboot()
    server.until("systemctl show --property ActiveState --value payments | grep -x 'inactive\\|failed'")
    follow(server, "Start the recovered cluster", RECOVERY)
    server.run("systemctl is-active payments")
    assert balance(server) == before


def test_the_service_ships_a_payment_that_a_spare_machine_can_recover(site, server):
    pay(server)
    snapshots = "ls /home/backup/payments/snapshots"
    for _ in range(2):  # The first shipment may have begun before the payment.
        known = set(site.outside.run(snapshots).split())
        wait_until(lambda: set(site.outside.run(snapshots).split()) - known)  # noqa: B023 - called at once
        pay(server)
    spare = site.server(4, DEBIAN_12)
    fetch_and_install = RECOVERY.blocks("Recover on a new machine")[0].partition("sudo cluster")[0]
    spare.type(fetch_and_install + RECOVERY.blocks("Rehearse a recovery")[-1], ANSWERS)
    spare.cut()


def test_a_lost_machine_comes_back_with_its_logins_and_payments(site, server):
    before = balance(server)
    server.type("sudo cluster ship")
    server.cut()
    successor = site.server(3, DEBIAN_13)
    site.point_names_at(successor)
    assert not successor.attempt("command -v python3 python3.15").stdout
    follow(successor, "Recover on a new machine", RECOVERY)
    assert f"{before:.2f}" in browse(site, "/login", user="anna", password=PASSWORD)
    assert "olga" in successor.type("sudo cluster user ls")
    successor.reboot()
    pay(successor)
