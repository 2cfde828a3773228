"""A server goes from a Python of its own to the package's, on each release of Debian. Each test is one stage."""

import platform
import re

import pytest

from tests.deployments.package_site import HOME, MAIL_PASSWORD, Site, build_package, install_python
from tests.deployments.package_steps import (
    INSTALL_PACKAGED,
    PASSWORD,
    follow,
    go_back,
    make_later_package,
    pay,
    report,
    require_service,
    succeed,
    supervisor_pid,
    version,
)
from tests.deployments.rig import CACHE, DEBIAN_12, DEBIAN_13, NEW, ROOT, WITHOUT_PYTHON, download_wheels

OWN, PACKAGED = "/opt/interbank-python/bin/python3.15", "/usr/lib/interbank/bin/python3.15"
AUTHORITY = "/usr/local/share/ca-certificates/outside.crt"
# Prints the clients that trust the outside world's authority. Each finds its authorities in another way.
CLIENTS = """
import ssl, httpx, psycopg, requests, urllib.request
url = "https://acme.example.org:14000/dir"
for name, connect in {
    "ssl": lambda: urllib.request.urlopen(url),
    "httpx": lambda: httpx.get(url),
    "requests": lambda: requests.get(url),
    "psycopg": lambda: psycopg.connect("host=acme.example.org port=5432 sslrootcert=system sslnegotiation=direct"),
}.items():
    try:
        connect()
    except Exception as error:
        if "certificate verify failed" in str(error):
            continue
        assert "ALPN" in str(error), error  # The handshake has succeeded, but the server is not PostgreSQL.
    print(name)
"""


@pytest.fixture(scope="module")
def site(rig):
    site = Site(rig)
    site.outside.run("systemd-run openssl s_server -www -port 5432 -cert /root/outside.crt -key /root/outside.key")
    return site


@pytest.fixture(scope="module", params=[DEBIAN_12, DEBIAN_13])
def server(site, request):
    server = site.server(2 if request.param == DEBIAN_12 else 3, request.param)
    site.point_names_at(server)
    yield server
    server.cut()


def interpreter(server):
    return server.run(f"readlink /proc/{supervisor_pid(server)}/exe").strip()


def test_the_package_of_release_4_0_serves_with_a_python_of_the_servers_own(site, server):
    install_python(server)
    server.upload(build_package(WITHOUT_PYTHON))
    server.type("mv interbank_*.deb old.deb && sudo apt update && sudo apt install -y ./old.deb")
    server.type(INSTALL_PACKAGED)
    server.run(f"""
        echo '{PASSWORD}' | cluster user add anna --account UNION --display-name 'Anna Müller'
        cluster user add cafe --invite --account UNION --merchant Café
        cluster account deposit anna@UNION 50 --id cash-1 --reason cash
        cluster keys save /root/keys.tar.gz
    """)
    assert (interpreter(server), pay(server)) == (OWN, 49)


def test_the_upgrade_moves_the_cluster_to_the_packages_python(site, server):
    server.upload(package := build_package())
    succeed(follow(server, "Upgrade the cluster", NEW=make_later_package(server, package.name, "90", "true")))
    assert (interpreter(server), pay(server)) == (PACKAGED, 48)
    require_service(site, server)


def test_going_back_keeps_the_payments_of_both_releases(site, server):
    go_back(server, "old.deb")
    assert (version(server), interpreter(server), pay(server)) == ("4.0.0", OWN, 47)
    require_service(site, server)


def test_without_the_servers_python_the_cluster_serves_and_refuses_to_go_back(server):
    succeed(follow(server, "Upgrade the cluster", NEW="90.deb"))
    server.run("rm -r /opt/interbank-python /usr/local/bin/python3.15")
    pid = supervisor_pid(server)
    refused = follow(server, "Go back", OLD="old.deb")
    assert (refused.returncode != 0, OWN in refused.stdout) == (True, True)
    assert (version(server), supervisor_pid(server), pay(server)) == ("90", pid, 46)


def test_a_rebuilt_package_of_the_same_version_replaces_the_openssl_that_doctor_shows(server):
    def shown():
        return re.findall(r"\d+\.\d+\.\d+", report(server, "doctor")["checks"][0]["detail"])

    lines = (ROOT / f"requirements/python-{platform.machine()}.txt").read_text().splitlines()
    pins = dict(line.split("=")[:2] for line in lines)
    assert shown() == [pins["python"], pins["openssl"]]
    later = re.sub(r"\d", "9", pins["openssl"])
    change = f"sed -i 's/OpenSSL {pins['openssl']}/OpenSSL {later}/' ../../libcrypto.so.3"
    pid, rebuilt = supervisor_pid(server), make_later_package(server, build_package().name, "90", change)
    succeed(follow(server, "Install security updates", 1, NEW=rebuilt))
    assert (shown(), supervisor_pid(server) != pid) == ([pins["python"], later], True)


def test_an_authority_is_trusted_exactly_while_the_servers_store_has_it(site, server):
    def trusting():
        alerts = ["alerts"] if server.attempt("cluster alerts test").returncode == 0 else []
        return alerts + server.run(f"runuser -u payments -- {PACKAGED} -I /tmp/clients.py", cwd="/").split()

    server.write("/tmp/clients.py", CLIENTS)
    server.write(
        "/srv/payments/cluster/alerts.secret",
        f"send_to: mailtos://alerts:{MAIL_PASSWORD}@smtp.example.org?from=pay@example.org&to=admin@example.org\n",
    )
    server.run(f"mv {AUTHORITY} /root && update-ca-certificates --fresh")
    assert trusting() == []
    server.run(f"mv /root/outside.crt {AUTHORITY} && update-ca-certificates")
    assert trusting() == ["alerts", "ssl", "httpx", "requests", "psycopg"]


def test_the_guides_python_runs_a_checkout_under_systemd(site):
    host = site.server(4, DEBIAN_12)
    install_python(host)
    download_wheels(NEW, "3.15", CACHE / "wheels")
    host.run(
        "/opt/interbank/cluster --version && /opt/interbank/requirements/install-python /opt/interbank-python"
    )
    as_admin = f"runuser -u admin -- env --chdir={HOME}"
    host.run(f"""
        {as_admin} /opt/interbank/cluster init demo
        {as_admin}/demo /opt/interbank/cluster export host
        cp {HOME}/demo/host/payments.service /etc/systemd/system && systemctl enable --now payments
    """)
    payment = "/opt/interbank/cluster shell -u alice -e 'pay bob@HDFC 1 from ICICI'"
    host.until(f"{as_admin}/demo CLUSTER_PASSWORD=alice123 {payment}")
    assert interpreter(host) == OWN
    host.run("python3.15 -c 'import urllib.request as r; r.urlopen(\"https://acme.example.org:14000/dir\")'")
