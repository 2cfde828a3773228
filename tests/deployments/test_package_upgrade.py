"""An installation of release 3.1 moves to the package, which is upgraded and removed. Each test is one stage.

Another server then upgrades from the package of release 3.2.
"""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from nodes.core.funding.top_up import reference_of
from nodes.core.short_references import short_reference
from tests.deployments.package_site import HOME, NAMES, Site, build_package
from tests.deployments.package_steps import (
    BACKUPS,
    INSTALL_PACKAGED,
    MEMBERS,
    PASSWORD,
    STAFF,
    YES,
    follow,
    go_back,
    is_configured,
    make_later_package,
    pay,
    report,
    require_service,
    succeed,
    supervisor_pid,
    version,
)
from tests.deployments.rig import CACHE, PACKAGED, UNPACKAGED, download_wheels
from tests.support import camt

CAMPUS = "/srv/payments/campus"
AS_PAYMENTS = f"sudo -u payments --preserve-env=CLUSTER_PASSWORD env --chdir={CAMPUS}"

# The commands of release 3.1's guide. Root creates .venv, because nobody else can read this host's wheels.
INSTALL_UNPACKAGED = f"""
    sudo apt update
    sudo apt install -y python3-venv nginx python3-certbot-nginx
    sudo useradd --system --create-home --home-dir /srv/payments --shell /bin/bash payments
    sudo install -d -o payments -g payments -m 700 /srv/payments /mnt/second/payments
    sudo mv /opt/interbank /srv/payments && sudo /srv/payments/interbank/cluster --version
    sudo chown -R payments: /srv/payments/interbank
    sudo -iu payments interbank/cluster init campus --name "Campus Pay" --currency EUR --time-zone Europe/Berlin \\
        --public-url {MEMBERS} --staff-public-url {STAFF} --bank UNION \\
        --commit-log /mnt/second/payments/commit-log --backup-directory {BACKUPS} --offsite none
    {AS_PAYMENTS} ln -s /srv/payments/interbank/cluster
    sudo certbot certonly --nginx -d {NAMES[0]} -d {NAMES[1]} --deploy-hook 'systemctl reload nginx' \\
        --non-interactive --agree-tos --register-unsafely-without-email
    sudo cp {CAMPUS}/host/payments.conf /etc/nginx/conf.d
    sudo systemctl reload nginx
    sudo cp {CAMPUS}/host/payments.service /etc/systemd/system
    sudo systemctl enable --now payments
"""
MIGRATION = """
    last=$(ls nodes/storage/sqlite/migrations/gateway | tail -1)
    next=$(printf %04d $((10#${last::4} + 1)))
    echo 'CREATE TABLE later (id INTEGER PRIMARY KEY);' > nodes/storage/sqlite/migrations/gateway/${next}_later.sql
"""
UNKNOWN_RECORDS = """
    echo 'encode_commit = lambda commit: _encode([commit.serial, "a record of a later release"])' \\
        >> nodes/storage/commit_log.py
"""
BROKEN_CONSOLE = "echo 'raise SystemExit(78)' > nodes/web/__main__.py"


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


@pytest.fixture(scope="module")
def server(site):
    return site.server(2)


@pytest.fixture(scope="module")
def package(server):
    """Return the name of the working tree's package in the administrator's home."""
    server.upload(file := build_package())
    return file.name


def test_release_3_1_serves_from_a_checkout(site, server):
    site.point_names_at(server)
    download_wheels(UNPACKAGED, "3.13", CACHE / "wheels")
    server.check_out(UNPACKAGED, "/opt/interbank")
    server.type(INSTALL_UNPACKAGED)
    cluster = f"{AS_PAYMENTS} ./cluster"
    server.until(f"{cluster} keys save ../campus-keys.tar.gz && {cluster} status")
    server.run(f"""
        echo '{PASSWORD}' | {cluster} user add anna --account UNION
        {cluster} user add cafe --invite --account UNION --merchant Café
        {cluster} account deposit anna@UNION 50 --id cash-1 --reason cash
    """)
    assert pay(server, cluster) == 49


def test_installing_and_purging_the_package_leave_that_installation_alone(server, package):
    pid = supervisor_pid(server)
    server.type(f"sudo apt install -y ./{package} && sudo apt purge -y interbank")
    assert supervisor_pid(server) == pid
    server.run("systemctl is-enabled payments")


def test_the_move_to_the_package_keeps_every_login_and_payment(site, server, package):
    succeed(follow(server, "Move to the package", NEW=package))
    server.run("rm -r /srv/payments/interbank")
    assert server.run(f"cat /proc/{supervisor_pid(server)}/cmdline").startswith("/usr/lib/interbank/")
    assert pay(server) == 48
    require_service(site, server)


def test_a_cluster_that_boots_without_its_second_disk_pays_and_cannot_be_upgraded(server, package):
    server.detach_second_disk()
    server.reboot()
    server.until("cluster shell -u anna -e balance | grep €", env={"CLUSTER_PASSWORD": PASSWORD})
    assert pay(server) == 47
    before, later = version(server), make_later_package(server, package, "90", MIGRATION)
    assert follow(server, "Upgrade the cluster", NEW=later).returncode, "the backup cannot have succeeded"
    assert (version(server), is_configured(server), pay(server)) == (before, True, 46)


def test_the_running_service_picks_up_the_second_disk(server):
    pid = supervisor_pid(server)
    server.attach_second_disk()
    head = "jq -n 'input.position.head' /mnt/second/payments/commit-log/gateway/head"
    before = server.run(head)
    assert pay(server) == 45
    server.until(f"[ \"$({head})\" != '{before.strip()}' ]")
    assert supervisor_pid(server) == pid


def test_an_upgrade_serves_and_keeps_its_backup_from_retention(site, server):
    before = version(server)
    succeed(follow(server, "Upgrade the cluster", NEW="90.deb"))
    assert (version(server), pay(server)) == ("90", 44)
    server.run(f"cluster backup --keep 1 && test -e {BACKUPS}/upgrade-from-{before}/backup.json")
    require_service(site, server)


def test_going_back_keeps_the_payments_that_the_old_release_can_read(site, server, package):
    go_back(server, package, CAMPUS)
    assert pay(server) == 43
    server.run("cluster backup")  # The previous backup has the later schema.
    require_service(site, server)


def test_an_upgrade_that_does_not_serve_fails_as_often_as_it_is_configured(server, package):
    broken = make_later_package(server, package, "91", MIGRATION + UNKNOWN_RECORDS + BROKEN_CONSOLE)
    assert server.try_typing(f"sudo apt install -y ./{broken}").returncode
    assert server.try_typing("sudo dpkg --configure -a").returncode
    assert (version(server), is_configured(server)) == ("91", False)


def test_going_back_from_an_unreadable_commit_log_keeps_the_earlier_payments(site, server, package):
    go_back(server, package, CAMPUS)
    assert pay(server) == 42
    server.run("cluster backup && cluster recover --rehearse")
    require_service(site, server)


def test_a_stopped_cluster_stays_stopped_even_if_its_python_is_gone(server, package):
    server.run("cluster down && ln -sf /usr/bin/python3.0 /usr/lib/interbank/bin/python")
    server.type(f"sudo apt install -y --reinstall ./{package}")
    assert (supervisor_pid(server), is_configured(server)) == (0, True)
    server.run("cluster up")


def test_an_upgrade_keeps_the_installed_names_and_says_to_save_its_package(site, server, package):
    installed = server.run("cat /etc/nginx/conf.d/payments.conf")
    site.point_names_at(server, (*NAMES, "other.campus.example"))
    server.run(f"runuser -u payments -- sed -i.kept s/{NAMES[1]}/other.campus.example/ {CAMPUS}/cluster.yaml")
    shown = server.type(f"sudo apt install -y --reinstall ./{package}")
    assert "sudo cluster install" in shown
    assert "key file" in shown
    assert server.run("cat /etc/nginx/conf.d/payments.conf") == installed
    assert "other.campus.example" not in server.run("certbot certificates")
    server.run(f"mv {CAMPUS}/cluster.yaml.kept {CAMPUS}/cluster.yaml && cluster restart || [ $? = 16 ]")
    require_service(site, server)


def test_an_upgrade_that_is_killed_while_it_unpacks_says_to_repeat_it(site, server, package):
    package = make_later_package(server, package, "92", "true")  # apt does not install the same version again.
    server.run(
        f"""
        setsid dpkg --install {package} & unpacking=$!
        until [ -n "$(find /usr/lib/interbank -name '*.dpkg-new' -print -quit)" ]; do sleep 0.02; done
        kill -KILL -- -$unpacking
        """,
        cwd=HOME,
    )
    for command in "status", "doctor":
        shown = server.attempt(f"cluster {command}").stdout
        assert ("apt install" in shown, "cluster up" in shown) == (True, False)
    server.type(f"sudo dpkg --configure -a || true; sudo apt install -y ./{package}")
    require_service(site, server)


def test_a_removal_stops_the_cluster_until_the_package_returns(server, package):
    server.type("sudo apt remove -y interbank")
    assert server.attempt("pgrep -u payments -f /usr/lib/interbank").returncode == 1
    server.type(f"sudo apt install -y ./{package}")
    assert pay(server) == 41


def test_a_purge_deletes_the_whole_program_and_no_data(site, server, package):
    server.run("cluster down")
    checksums = "find /srv/payments /mnt/second /etc/nginx /etc/letsencrypt -type f -exec md5sum {} + | sort"
    before = server.run(checksums)
    server.type("sudo apt purge -y interbank")
    assert server.run(checksums) == before
    assert not server.run("find /usr/lib /var/lib /etc/systemd -name 'interbank*' -o -name payments.service")
    server.type(f"sudo apt install -y ./{package} && sudo cluster install", YES)
    assert pay(server) == 40
    require_service(site, server)


@pytest.fixture(scope="module")
def packaged(site, server):
    """Return a server that has the packages of release 3.2 and of the working tree in the administrator's home."""
    server.cut()
    site.point_names_at(packaged := site.server(3))
    for file in build_package(PACKAGED), build_package():
        packaged.upload(file)
    return packaged


def upload_statement(server):
    """Return how many transfers a statement with Anna's top-up of €25 credits."""
    today = datetime.now(ZoneInfo("Europe/Berlin")).date()
    statement = camt.file_of(camt.entry(camt.detail(reference_of("anna@UNION"))), last=str(today))
    server.write("/tmp/day.xml", statement.decode())
    return len(report(server, "account deposit-statement /tmp/day.xml --yes")["credited"])


def test_the_package_of_release_3_2_serves_a_history_that_fills_its_search_index(site, packaged):
    packaged.type(f"sudo apt update && sudo apt install -y ./{build_package(PACKAGED).name}")
    packaged.type(INSTALL_PACKAGED)
    packaged.run(f"""
        echo '{PASSWORD}' | cluster user add anna --account UNION
        cluster user add cafe --invite --account UNION --merchant Café
        cluster keys save /root/keys.tar.gz
        (echo account,amount,id; seq -f cafe@UNION,1,gift-%g 1100) > /tmp/gifts.csv
    """)
    assert (upload_statement(packaged), pay(packaged)) == (1, 24)
    packaged.run("cluster account deposit-file /tmp/gifts.csv --id gifts --reason gift --yes")
    packaged.run("cluster settlement close 1")
    require_service(site, packaged)


def test_the_upgrade_from_release_3_2_migrates_that_history(site, packaged):
    before = report(packaged, "payment ls --of anna")["payments"]
    succeed(follow(packaged, "Upgrade the cluster", NEW=build_package().name))
    assert packaged.run(f"readlink /proc/{supervisor_pid(packaged)}/exe").strip().endswith("python3.15")
    for payment in before:
        found = report(packaged, f"payment ls --reference {short_reference(payment['transaction_id'])}")
        assert payment["transaction_id"] in [it["transaction_id"] for it in found["payments"]]
    # The payment comes first, because release 3.2 cannot replay the commit log beyond a statement's import.
    assert (len(before), pay(packaged), upload_statement(packaged)) == (3, 23, 0)
    assert report(packaged, "books 1 --sign --allow-unresolved --yes")["signature"]
    packaged.run("cluster backup && cluster recover --rehearse")
    require_service(site, packaged)


def test_going_back_to_release_3_2_keeps_the_payments_of_both_releases(site, packaged):
    go_back(packaged, build_package(PACKAGED).name)
    assert version(packaged) == "3.2.0"
    assert pay(packaged) == 22
    require_service(site, packaged)
