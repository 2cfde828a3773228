"""The package's `cluster` command, typed by an administrator with a private home. Each test is one stage."""

import json

import pytest

from tests.deployments.package_site import HOME, Site, build_package

DIRECTORY = "/srv/payments/cluster"
KEYS = "campus.keys.gpg"
PASSPHRASE = {"passphrase|repeat": "violet tram at noon"}
AS_SERVICE = f"runuser -u payments -- env --chdir={DIRECTORY}"
SUPERVISOR = """$(cluster ps -o json | jq '.processes[] | select(.name == "supervisor").pid')"""


@pytest.fixture(scope="module")
def site(rig):
    return Site(rig)


@pytest.fixture(scope="module")
def server(site):
    server = site.server(2)
    server.upload(build_package())
    server.type("sudo apt update && sudo apt install -y --no-install-recommends ./interbank_*.deb")
    return server


def state(server):
    return server.run("systemctl show --property=ActiveState --value payments").strip()


def assert_systemd_runs_the_cluster(server):
    server.run(f'[ {SUPERVISOR} = "$(systemctl show --property=MainPID --value payments)" ]')


def failed_checks(server):
    checks = json.loads(server.attempt("cluster doctor -o json").stdout)["checks"]
    return {check["check"] for check in checks if check["status"] == "fail"}


def test_without_a_cluster_or_without_sudo_the_command_says_what_to_do(server):
    assert "sudo cluster install" in server.try_typing("sudo cluster up").stdout
    assert "sudo cluster" in server.try_typing("/usr/sbin/cluster status").stdout


def test_up_starts_the_cluster_under_systemd_and_can_be_repeated(server):
    server.type(f"""
        sudo install -d -o payments -g payments /mnt/second/payments
        sudo cluster init {DIRECTORY} --name Campus --currency EUR --time-zone UTC --bank UNI --offsite none \\
            --commit-log /mnt/second/payments/commit-log --backup-directory /mnt/second/payments/backups
        sudo systemctl enable payments
    """)
    assert "sudo cluster status" in server.type("sudo cluster up")
    first = server.run(f"echo {SUPERVISOR}")
    server.type("sudo cluster up")
    assert server.run(f"echo {SUPERVISOR}") == first
    assert_systemd_runs_the_cluster(server)


def test_files_in_the_administrators_home_are_read_and_written_under_their_own_names(server):
    shown = server.type(
        f"""
        umask 077 && printf 'name,bank\\nanna,UNI\\n' > members.csv
        sudo cluster user import members.csv --links=links.csv
        sudo cluster keys save {KEYS}
        sudo cluster certs browser
        grep -c anna links.csv
        /usr/sbin/cluster certs request shell && sudo cluster certs sign shell shell.csr && [ -s shell.crt ]
        """,
        PASSPHRASE,
    )
    assert f"{HOME}/{KEYS}" in shown
    assert "/run/" not in shown
    assert server.run(f"stat -c %U:%a links.csv {KEYS} browser-ca.crt", HOME).split() == ["admin:600"] * 3
    server.run("! ls -d /run/interbank-*")


def test_pipes_are_handed_over_and_the_administrator_is_the_actor(server):
    server.run("cluster user add ben --account UNI --password-file <(echo green kettle on a hill)")
    server.type("""
        echo green kettle on a hill | sudo cluster shell -u ben --password-file /dev/stdin -e balance
        sudo cluster account deposit ben@UNI 5 --id first --reason cash
    """)
    assert "admin" in server.run("cluster payment ls -o json")


def test_a_link_that_the_service_has_planted_gives_it_nothing_of_roots(server):
    server.run(f"{AS_SERVICE} ln -sf /etc/shadow planted")
    before = server.read("/etc/shadow")
    assert server.attempt(f"cluster user hash-password --password-file {DIRECTORY}/planted").returncode
    server.attempt(f"cluster certs browser {DIRECTORY}/planted")
    assert server.read("/etc/shadow") == before
    server.run(f"cluster keys save /root/plain.keys && {AS_SERVICE} ln -s /etc latest")
    refused = server.attempt(f"cluster install --keys /root/plain.keys --backup {DIRECTORY}/latest")
    assert (refused.returncode, f"{DIRECTORY}/latest" in refused.stderr) == (1, True)


def test_a_directory_that_the_service_cannot_reach_is_refused_before_anything_is_made(server):
    assert server.try_typing("sudo cluster backup --into copies").returncode == 1
    server.run(f"[ ! -e {HOME}/copies ]")


def test_ctrl_c_and_exit_codes_pass_through(server):
    interrupted = server.attempt("timeout --preserve-status --signal=INT 10 cluster status -w")
    assert (interrupted.returncode, "Traceback" in interrupted.stderr) == (130, False)
    assert server.attempt("cluster down --no-such-option").returncode == 2
    server.run("cluster down --help")
    assert state(server) == "active"


def test_the_service_has_no_say_in_the_completions_of_roots_shell(server):
    def complete(words):
        request = {"_CLUSTER_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
        return server.run("cluster", cwd=DIRECTORY, env=request)

    assert "restart" in complete("cluster resta")
    # Only root and the service could read the names of the nodes.
    assert "UNI" not in complete("cluster restart U") + complete(f"cluster restart -f {DIRECTORY}/cluster.yaml U")


def test_restart_replaces_the_supervisor_unless_the_configuration_is_invalid(server):
    first = server.run(f"echo {SUPERVISOR}")
    server.run(f"{AS_SERVICE} sh -c 'cp cluster.yaml good.yaml && echo nonsense: 1 >> cluster.yaml'")
    assert "nonsense" in server.attempt("cluster restart").stderr
    assert server.run(f"echo {SUPERVISOR}") == first
    server.run(f"{AS_SERVICE} cp good.yaml cluster.yaml && cluster restart")
    assert server.run(f"echo {SUPERVISOR}") != first
    assert_systemd_runs_the_cluster(server)


def test_down_ends_an_escaped_process_even_if_the_configuration_is_lost(server):
    server.run(f"""
        setsid --fork setpriv --reuid payments sh -c 'trap "" TERM; exec sleep 1000' > /dev/null 2>&1
        until escaped=$(pgrep -u payments -x sleep); do sleep 0.1; done
        group=$(systemctl show --property=ControlGroup --value payments)
        for procs in /sys/fs/cgroup{{,/*}}$group/cgroup.procs; do [ ! -e $procs ] || echo $escaped > $procs; done
        rm {DIRECTORY}/cluster.yaml
    """)
    assert json.loads(server.run("cluster down -o json"))["was_up"]
    server.run("! pgrep -u payments")
    assert server.attempt("cluster up").returncode == 1
    server.run(f"{AS_SERVICE} cp good.yaml cluster.yaml")
    assert "nodes" in failed_checks(server)


@pytest.mark.parametrize("command", ["up", "up --foreground"])
def test_the_services_user_cannot_start_a_supervisor_outside_systemd(server, command):
    assert server.attempt(f"{AS_SERVICE} cluster {command}").returncode == 1
    server.run("! pgrep -u payments")


def test_up_fails_if_the_unit_does_and_down_ends_the_attempts(server):
    override = "/run/systemd/system/payments.service.d/broken.conf"
    server.write(override, "[Service]\nExecStart=\nExecStart=/bin/false\n")
    server.run("systemctl daemon-reload")
    failed = server.attempt("cluster up")
    assert (failed.returncode, "journalctl" in failed.stderr) == (1, True)
    server.run("cluster down")
    assert state(server) in ("inactive", "failed")
    server.run(f"rm {override} && systemctl daemon-reload && cluster up")


def test_a_recovered_cluster_waits_for_up_even_after_a_reboot(server):
    server.run(f"cluster backup && cluster down && rm {DIRECTORY}/state/UNI.db*")
    server.type("sudo cluster recover", {r"\[y/n\]": "y"})
    server.reboot()
    server.until("[ $(systemctl show --property=ExecMainExitTimestampMonotonic --value payments) != 0 ]")
    assert state(server) == "inactive"
    assert "nodes" in failed_checks(server)
    server.type("sudo cluster up")
    assert_systemd_runs_the_cluster(server)


def test_a_machine_without_a_cluster_can_rehearse_a_recovery_and_keeps_nothing(server):
    server.run(f"""
        cluster down && mv {DIRECTORY} /srv/aside
        {AS_SERVICE.partition("--chdir")[0]} cp -r /mnt/second/payments/backups /srv/payments
    """)
    server.type(
        f"sudo cluster recover --rehearse --keys {KEYS} --backup /srv/payments/backups --accept-loss", PASSPHRASE
    )
    server.run(f"[ ! -e {DIRECTORY} ] && mv /srv/aside {DIRECTORY} && cluster up")


def test_a_wipe_stops_the_service_only_after_it_is_confirmed(server):
    assert server.try_typing("sudo cluster down --wipe", {r"\[y/n\]": "n"}).returncode == 1
    assert state(server) == "active"
    server.type("sudo cluster down --wipe", {r"\[y/n\]": "y"})
    assert state(server) == "inactive"
    server.run(f"[ ! -e {DIRECTORY}/state/gateway.db ]")
