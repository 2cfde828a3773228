"""The steps that the stories about upgrades of the package share."""

import json
import re

import pytest

from tests.deployments.guide import Guide
from tests.deployments.package_site import HOME, NAMES
from tests.support import camt

GUIDE = Guide("docs/how-to/upgrading.md", {"apt install": "apt install -y"})
YES = {r"\[y/n\]": "y"}
PASSWORD = "violet tram at noon"
MEMBERS, STAFF = (f"https://{name}" for name in NAMES)
BACKUPS = "/mnt/second/payments/backups"
INSTALL_PACKAGED = f"""
    sudo cluster install --yes --name "Campus Pay" --currency EUR --time-zone Europe/Berlin --bank UNION \\
        --public-url {MEMBERS} --staff-public-url {STAFF} --iban {camt.IBAN} --account-holder "Student Union" \\
        --commit-log /mnt/second/payments/commit-log --backup-directory {BACKUPS} --offsite none
"""


def make_later_package(server, package, version, change):
    """Return the name of a copy of ``package`` in whose program the script ``change`` has run."""
    server.run(
        f"""
        rm -rf /root/later && dpkg-deb --raw-extract {package} /root/later && rm /root/later/DEBIAN/md5sums
        sed -i 's/^Version: .*/Version: {version}/' /root/later/DEBIAN/control
        (cd /root/later/usr/lib/interbank/lib/*/site-packages\n{change})
        dpkg-deb -Znone --build /root/later {version}.deb && rm -r /root/later
        """,
        cwd=HOME,
    )
    return f"{version}.deb"


def follow(server, heading, block=0, **values):
    """Type a block of the guide, in which each keyword stands for its value. Return the completed process."""
    script = GUIDE.blocks(heading)[block]
    for name, value in values.items():
        script = script.replace(f"{name}.deb" if name != "VERSION" else name, value)
    return server.try_typing(script, YES)


def succeed(result):
    if result.returncode:
        pytest.fail(result.stdout)


def version(server):
    return server.run("dpkg-query --showformat '${Version}' --show interbank")


def is_configured(server):
    return server.run("dpkg-query --showformat '${db:Status-Status}' --show interbank") == "installed"


def supervisor_pid(server):
    return int(server.run("systemctl show --property MainPID --value payments"))


def shell(server, line, cluster="cluster"):
    return server.run(f"{cluster} shell -u anna -e '{line}'", env={"CLUSTER_PASSWORD": PASSWORD})


def pay(server, cluster="cluster"):
    """Pay €1 from Anna to the café with her password, and return her balance afterwards."""
    shell(server, "pay cafe@UNION 1 from UNION", cluster)
    return float(re.search(r"€([\d.]+)", shell(server, "balance UNION", cluster))[1])


def require_service(site, server):
    assert "all records agree" in server.run("cluster audit")
    assert "Campus Pay" in site.outside.run(f"curl -fsS {MEMBERS}/login")
    assert is_configured(server)


def go_back(server, package, folder="/srv/payments/cluster"):
    assert follow(server, "Go back", 0, OLD=package).returncode, "the databases have been migrated"
    succeed(follow(server, "Go back", 1, VERSION=version(server)))
    server.run(f"rm -r {folder}/state.newer")


def report(server, command):
    return json.loads(server.attempt(f"cluster {command} -o json").stdout)
