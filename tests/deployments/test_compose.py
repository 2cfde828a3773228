"""The Compose guide's commands under real Docker, while a client on another host pays. The tests run in order."""

import re
import time

import pytest
import yaml

from tests.deployments.guide import Guide
from tests.deployments.payer import Payer
from tests.deployments.rig import NEW, NOW, OLD, settings_for

GUIDE = Guide("docs/how-to/compose.md")
CLUSTER, PROJECT = "/srv/cluster", "/srv/cluster/compose"
DISK = "/mnt/second-disk/interbank"
GATEWAY = "h1.test:20052"
CONFIG = f"""
name: payments.local
allow_demo_passwords: true
second_approver: false
require_staff_passkeys: false
bank_firewall: {{allow: [10.77.0.8/32]}}
gateway: {{address: "{GATEWAY}"}}
banks:
  HDFC: {{address: "h1.test:20061", net_debit_cap: "50,000.00", ceiling: none}}
  ICICI: {{address: "localhost:20062", net_debit_cap: "50,000.00", ceiling: none}}
api: {{address: "localhost:5443"}}
console: {{address: "localhost:5080"}}
"""


@pytest.fixture(scope="module")
def host(rig):
    host = rig.host(1)
    host.start_docker()
    return host


@pytest.fixture
def payer(rig):
    return Payer(rig.host(9, init="plain"))


def create_cluster(host, release):
    host.attempt("docker compose down --volumes", cwd=PROJECT)
    host.install(release)
    host.run(f"rm -rf {CLUSTER} {DISK}; cluster init {CLUSTER}")
    host.write(f"{CLUSTER}/cluster.yaml", settings_for(release, CONFIG))
    host.write(f"{CLUSTER}/users.json", host.run("jq 'del(..|.SBI?)' users.json", cwd=CLUSTER))


def install(host):
    GUIDE.run(host, "Install", 0, 1)
    GUIDE.run(host, "Protect the banks' ports")
    GUIDE.run(host, "Install", 2)


def start_paying(host, payer):
    payer.trust(host, f"{CLUSTER}/certs")
    payer.start(GATEWAY)
    payer.wait_for_commit()


def lose_volume(host, service):
    host.run(f"docker rm --force payments-local-{service}-1; docker volume rm payments-local_{service}-data")


def recover(host, *banks, options="--yes", replace=None):
    """Recover the cluster, and then the ``banks``."""
    GUIDE.run(
        host, "Recover the cluster", replace={"recover-gateway": f"recover-gateway {options}", **(replace or {})}
    )
    for bank in banks:
        GUIDE.run(host, "Recover a bank", replace={"hdfc": bank.lower(), "HDFC": bank})
    assert "all records agree" in GUIDE.run(host, "Check the result")


def assert_only_operators_reach_the_bank(rig):
    connect = "timeout 3 bash -c ': </dev/tcp/h1.test/20061'"
    rig.host(8, init="plain").until(connect)
    assert rig.host(9).attempt(connect).returncode == 124


def assert_the_old_operator_is_refused(host):
    host.run("cluster user ls", cwd=CLUSTER)
    assert host.attempt("cluster user ls", cwd="/root/stolen").returncode != 0


def list_backups(host):
    return host.until(f"ls -d {DISK}/backups/*Z").split()


def test_the_first_start_becomes_healthy_and_pays(host, payer):
    create_cluster(host, NEW)
    install(host)
    start_paying(host, payer)


def test_commands_run_inside_the_deployment(host):
    assert "all records agree" in GUIDE.run(host, "Run commands")


def test_the_api_pays_and_the_console_shows_its_login_form(host):
    curl = "curl -sSfL --cacert certs/ca/ca.crt"
    api = f"{curl} --cert certs/client/shell.crt --key certs/client/shell.key https://localhost:5443/v1"
    login = '{"user": "alice", "password": "alice123"}'
    token = host.run(f"{api}/sessions --json '{login}' | jq -j .token", cwd=CLUSTER)
    order = '{"payer_account": "alice@HDFC", "payee_account": "bob@ICICI", "amount_minor": "1", "currency": "INR"}'
    pay = f"{api}/payments --oauth2-bearer {token} -H 'Idempotency-Key: 1' --json '{order}' | jq -j .outcome"
    assert host.run(pay, cwd=CLUSTER) == "committed"
    assert 'type="password"' in host.run(f"{curl} -H 'Accept: text/html' https://localhost:5080", cwd=CLUSTER)


def test_no_service_is_root_or_has_a_capability(host):
    for pid in host.run("docker inspect $(docker compose ps --quiet) | jq .[].State.Pid", cwd=PROJECT).split():
        status = dict(line.split(":", 1) for line in host.read(f"/proc/{pid}/status").splitlines())
        assert "0" not in status["Uid"].split()
        assert int(status["CapPrm"], 16) == int(status["CapBnd"], 16) == 0


def test_the_api_has_its_service_name_and_cannot_reach_a_bank(host):
    def python(service, code):
        return host.attempt(f'docker compose exec {service} python -c "import socket, ssl; {code}"', cwd=PROJECT)

    context = "ssl.create_default_context(cafile='/etc/interbank/ca.crt')"
    result = python(
        "console", f"{context}.wrap_socket(socket.create_connection(('api', 5443)), server_hostname='api')"
    )
    assert result.returncode == 0, result.stderr
    address = python("gateway", "print(socket.gethostbyname('icici'))").stdout.strip()
    connect = f"socket.create_connection(('{address}', 50052), 2)"
    assert python("gateway", connect).returncode == 0
    assert "TimeoutError" in python("api", connect).stderr


@pytest.mark.parametrize("service", ["gateway", "hdfc"])
def test_docker_restarts_a_killed_node(host, payer, service):
    pid = int(host.run(f"docker inspect payments-local-{service}-1 | jq .[0].State.Pid"))
    assert pid > 0
    host.run(f"kill -KILL {pid}")
    payer.wait_for_commit()


def test_the_firewall_outlasts_nftables_and_a_reboot_undoes_nothing(rig, host, payer):
    host.run("docker compose run --rm cluster user disable eve", cwd=PROJECT)
    users = host.run("cluster user ls", cwd=CLUSTER)
    for action in ("start", "reload", "stop"):
        host.run(f"systemctl {action} nftables")
        assert_only_operators_reach_the_bank(rig)
    host.reboot()
    payer.wait_for_commit()
    assert_only_operators_reach_the_bank(rig)
    host.until("docker compose exec backup test -e /tmp/healthy && docker compose up --wait", cwd=PROJECT)
    assert host.run("cluster user ls", cwd=CLUSTER) == users


def test_renewing_and_revoking_certificates_fails_no_payment(host, payer):
    host.run("cluster export operator /root/stolen; cd /root/stolen; cluster user ls", cwd=CLUSTER)
    started = time.time()
    GUIDE.run(host, "Renew certificates")
    host.run("systemctl start interbank-renewal.service")
    payer.wait_for_commit()
    assert_the_old_operator_is_refused(host)
    assert {answer.outcome for answer in payer.answers(since=started)} == {"committed"}


def test_a_backup_is_taken_when_the_newest_is_a_day_old(host):
    (first,) = list_backups(host)
    host.run(f"touch -d '25 hours ago' {first}")
    host.until(f"ls -d {DISK}/backups/*Z | grep -vx {first}")
    GUIDE.run(host, "Back up")
    assert len(list_backups(host)) == 3


def test_a_bank_that_lost_its_volume_is_recovered(host, payer):
    lose_volume(host, "hdfc")
    GUIDE.run(host, "Recover a bank")
    assert "all records agree" in GUIDE.run(host, "Check the result")
    payer.wait_for_commit()


def test_a_gateway_that_lost_its_volume_is_recovered_with_the_ledgers(host, payer):
    lose_volume(host, "gateway")
    recover(host)
    payer.wait_for_commit()


def test_a_cluster_that_lost_all_volumes_does_not_start_afresh(host):
    host.run("docker compose kill; docker compose down --volumes; docker compose up --detach", cwd=PROJECT)
    host.until("docker compose logs gateway | grep recover", cwd=PROJECT)
    assert host.attempt("cluster status", cwd=CLUSTER).returncode != 0


def test_all_databases_are_recovered_with_every_answer_and_revocation(host, payer):
    recover(host, "HDFC", "ICICI")
    payer.wait_for_commit()
    assert_the_old_operator_is_refused(host)
    payer.verify()


def test_going_back_discards_a_later_payment_but_not_a_later_revocation(rig, host, payer):
    payer.stop()
    GUIDE.run(host, "Back up")
    moment = host.run(NOW).strip()
    discarded = Payer(rig.host(9), name="discarded")
    start_paying(host, discarded)
    discarded.stop()
    host.run("cluster user disable charlie", cwd=CLUSTER)
    recover(host, "HDFC", "ICICI", options=f"--yes --to {moment}")
    assert re.search(r"charlie .*disabled", host.run("cluster user ls", cwd=CLUSTER))
    assert_the_old_operator_is_refused(host)
    with pytest.raises(AssertionError, match="contradicts"):
        discarded.verify()
    start_paying(host, payer)
    payer.verify()
    assert "all records agree" in GUIDE.run(host, "Run commands")


VOLUME = "/var/lib/docker/volumes/payments-local_hdfc-data/_data"
BAD_INPUTS = {
    "missing key": ("rm files/hdfc/HDFC.key", "HDFC.key"),
    "unwritable volume": (f"chmod 555 {VOLUME}; chown -R 0 {VOLUME}", "/var/lib/interbank"),
    "wrong database URL": (
        "cd ..; sed -i 's|HDFC: {|&database: \"postgresql://hdfc@wrong.test/hdfc\", |' cluster.yaml;"
        " cluster export compose",
        "wrong.test",
    ),
}


@pytest.mark.parametrize(("mistake", "culprit"), BAD_INPUTS.values(), ids=BAD_INPUTS)
def test_bad_input_is_named_in_the_log_and_the_cluster_is_not_healthy(host, mistake, culprit):
    host.run(f"docker compose rm --stop --force hdfc; {mistake}", cwd=PROJECT)
    try:
        host.run("docker compose up --detach hdfc", cwd=PROJECT)
        host.until(f"docker compose logs hdfc | grep -iE 'error|warning' | grep -F {culprit}", cwd=PROJECT)
        assert "Traceback" not in host.run("docker compose logs hdfc", cwd=PROJECT)
        assert host.attempt("docker compose run --rm cluster status", cwd=PROJECT).returncode != 0
    finally:
        host.write(f"{CLUSTER}/cluster.yaml", CONFIG)
        host.run(f"chmod 1777 {VOLUME}; chown -R 65532 {VOLUME}; cluster export compose", cwd=CLUSTER)


def test_an_upgrade_keeps_every_answer(rig, host):
    create_cluster(host, OLD)
    install(host)
    payer = Payer(rig.host(9, init="plain"), name="upgrade")
    start_paying(host, payer)
    GUIDE.run(host, "Upgrade", 0)
    host.install(NEW)
    host.write(f"{CLUSTER}/cluster.yaml", CONFIG)
    assert "all records agree" in GUIDE.run(host, "Upgrade", 1)
    payer.wait_for_commit()
    backups = list_backups(host)

    # Without a backup, the recovery succeeds only if the log contains the whole history.
    lose_volume(host, "gateway")
    host.run(f"rm -r {' '.join(backups)}")
    recover(host)
    payer.verify()


def test_replicas_that_an_ordinary_user_exported_are_recovered_from_all_their_logs(rig, host):
    create_cluster(host, NEW)
    config = yaml.safe_load(CONFIG)
    del config["api"], config["console"]
    database = f"postgresql://gateway@{host.address}/gateway?sslmode=disable"
    config["gateway"] = {"replicas": [GATEWAY, "h1.test:20053"], "database": database}
    host.write(f"{CLUSTER}/cluster.yaml", yaml.safe_dump(config))
    create_database = "sudo -iu postgres createdb --owner gateway gateway"
    host.run(f"""
        pg_conftool set listen_addresses '*'
        echo 'host gateway gateway all trust' | tee -a /etc/postgresql/*/main/pg_hba.conf
        systemctl start postgresql; sudo -iu postgres createuser gateway; {create_database}
        useradd asha; chown -R asha: {CLUSTER}
    """)
    as_user = {"cluster export": "sudo -u asha cluster export"}
    GUIDE.run(host, "Install", 0, 2, replace=as_user)
    payer = Payer(rig.host(9, init="plain"), name="replicas")
    start_paying(host, payer)
    host.run("docker compose restart gateway-1", cwd=PROJECT)  # The second replica logs the last payments.
    payer.wait_for_commit()
    host.run("docker compose kill gateway-1 gateway-2", cwd=PROJECT)
    host.run(f"sudo -iu postgres dropdb --force gateway; {create_database}")
    recover(host, replace=as_user | {" gateway\n": " gateway-1 gateway-2\n"})
    payer.verify()


def test_every_command_of_the_guide_has_run():
    assert GUIDE.unused() == []
