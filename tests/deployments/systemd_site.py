"""The hosts of the systemd guide, and the steps that set them up."""

from typing import Any

from tests.deployments.guide import Guide
from tests.deployments.payer import Payer
from tests.deployments.rig import Host, Rig, settings_for

DIRECTORY = "/srv/cluster"
GATEWAY = "h2.test:20052"
SAFEGUARDS = "second_approver: false\nrequire_staff_passkeys: false\n"
GUIDE = Guide(
    "docs/how-to/systemd.md",
    replace={"gateway.example.org": "h2.test", "banks.example.org": "h3.test", "10.0.0.6": "10.77.0.1"},
)


class Site:
    """The guide's three hosts, and the client's."""

    def __init__(self, rig: Rig) -> None:
        self.hosts = self.operator, self.gateway, self.banks = [rig.host(number) for number in (1, 2, 3)]
        self.outsider = rig.host(9, init="plain")
        self.payer = Payer(self.outsider)

    def run(self, script: str) -> str:
        return self.operator.run(script, cwd=DIRECTORY)

    def follow(self, heading: str, *blocks: int, **options: Any) -> str:
        return GUIDE.run(self.operator, heading, *blocks, cwd=DIRECTORY, **options)

    def set_up_ssh(self) -> None:
        key = self.operator.run("test -e .ssh/id_ed25519 || ssh-keygen -qN '' -f .ssh/id_ed25519; cat .ssh/*.pub")
        for host in (self.gateway, self.banks):
            host.write("/root/.ssh/authorized_keys", key)
            host.run("systemctl enable --now ssh")
            self.operator.run(f"ssh-keyscan {host.name} >> .ssh/known_hosts")

    def create_cluster(self, release: str, settings: str = "") -> None:
        """Remove any earlier cluster, and prepare a cluster directory with the guide's cluster.yaml."""
        for host in self.hosts:
            host.run(f"""
                systemctl stop 'interbank-*'
                rm -rf {DIRECTORY} /etc/interbank /var/lib/interbank* /etc/systemd/system/{{,*/}}interbank*
            """)
            host.install(release)
        self.set_up_ssh()
        self.operator.run(f"cluster init {DIRECTORY} && ln -sf /opt/interbank/cluster {DIRECTORY}")
        self.configure(release, settings)
        self.operator.write(f"{DIRECTORY}/users.json", self.run("jq 'del(.users[].accounts.SBI)' users.json"))

    def configure(self, release: str, settings: str) -> None:
        (addresses,) = GUIDE.blocks("Install", "yaml")
        text = f"{addresses}\nallow_demo_passwords: true\n{settings}"
        self.operator.write(f"{DIRECTORY}/cluster.yaml", settings_for(release, text))

    def start_paying(self, payer: Payer) -> None:
        payer.trust(self.operator, f"{DIRECTORY}/certs")
        payer.start(GATEWAY)
        payer.wait_for_commit()

    def wait_until_healthy(self) -> None:
        self.payer.wait_for_commit()
        self.operator.until("./cluster status", cwd=DIRECTORY)


def lose_databases(host: Host) -> None:
    host.run("systemctl kill --signal STOP 'interbank-*' && rm -r /var/lib/interbank/*")
    host.run("systemctl kill --signal KILL 'interbank-*'")
