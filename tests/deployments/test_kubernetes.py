"""The commands of the Kubernetes guide run a cluster on SQLite, while an outside client pays."""

import json
import re
import time

import pytest

from tests.deployments.guide import Guide
from tests.deployments.payer import Payer
from tests.deployments.rig import NEW, NOW, OLD, settings_for

IMAGE, OLD_IMAGE = "registry.example.org/interbank:4", "registry.example.org/interbank:2"
GUIDE = Guide("docs/how-to/kubernetes.md", {"--timeout 24h": "--timeout 3m", "--timeout 10m": "--timeout 4m"})
SAFEGUARDS = "second_approver: false\nrequire_staff_passkeys: false\n"
CLUSTER_YAML = """
allow_demo_passwords: true
gateway: {address: "localhost:50052"}
banks:
  HDFC: {address: "localhost:60051", net_debit_cap: "50,000.00", ceiling: none}
  ICICI: {address: "localhost:60052", net_debit_cap: "50,000.00", ceiling: none}
api: {address: "localhost:5443"}
"""
SHORT_LIVED = """PYTHONPATH=/opt/interbank /opt/interbank/.venv/bin/python -c '
from datetime import timedelta
from orchestrator.cli.main import main
from orchestrator.pki import certificates
certificates.LEAF_LIFETIME, certificates.RENEWAL_WINDOW = timedelta(days=10), timedelta(days=1)
main()'"""
"""A `cluster` command whose certificates are already due for renewal."""


class Operator:
    """The operator of one namespace, who works in a cluster directory on the control host."""

    def __init__(self, kube, namespace):
        self.host, self.namespace, self.folder = kube.control, namespace, f"/srv/{namespace}"
        self._place = {"cwd": self.folder, "env": {"KUBECONFIG": f"/root/{namespace}.kubeconfig"}}
        outside = self.host.rig.host(9, init="plain")
        kube.connect(outside)
        self.payer = Payer(outside, namespace)

    def create_directory(self, checkout, settings):
        self.host.run(f"""
            kubectl config view --flatten > /root/{self.namespace}.kubeconfig
            {checkout}/cluster init {self.folder}
            cd {self.folder}
            ln -s {checkout}/cluster
            users=$(jq 'walk(if type == "object" then del(.SBI) else . end)' users.json)
            echo "$users" > users.json
        """)
        self.host.write(f"{self.folder}/cluster.yaml", settings)

    def run(self, script):
        return self.host.run(script, **self._place)

    def until(self, script):
        return self.host.until(script, timeout=240, **self._place)

    def follow(self, heading, index=0, **replacements):
        """Run one of the guide's command blocks."""
        script = GUIDE.blocks(heading)[index].replace("--namespace payments", f"--namespace {self.namespace}")
        for example, value in replacements.items():
            script = script.replace(example, value)
        return self.run(GUIDE.blocks("Run commands")[1] + script)

    def recover_gateway(self, options="--yes"):
        for index in range(3):
            self.follow("Recover the cluster", index, **{"--yes": options})

    def recover_banks(self):
        self.follow("Recover a bank")
        self.follow("Recover a bank", hdfc="icici", HDFC="ICICI")

    def start_paying(self, payer=None):
        payer = payer or self.payer
        payer.trust(self.host, f"{self.folder}/certs")
        payer.start(f"payments.{self.namespace}.svc.cluster.local:50052")
        payer.wait_for_commit()

    def lose_volume(self, name):
        volume = f"kubectl get pvc data-{name}-0 -o 'jsonpath={{.spec.volumeName}}'"
        before = self.run(volume)
        self.follow("Recover", 1, gateway=name)
        assert self.run(volume) != before

    def wait_until_healthy(self):
        self.payer.wait_for_commit(240)
        self.until("kubectl exec deploy/operator -- cluster status")

    def assert_unhealthy(self):
        assert int(self.run("kubectl exec deploy/operator -- sh -c 'cluster status >&2; echo $?'")) in (2, 3)
        assert int(self.run("kubectl exec deploy/operator -- sh -c 'cluster doctor >&2; echo $?'")) == 1

    def curl(self, service, path, options=""):
        url = f"https://{service}.{self.namespace}.svc.cluster.local:{5443 if service == 'api' else 5080}{path}"
        return self.run(f"curl --silent --show-error --cacert certs/ca/ca.crt {options} {url}")

    def call_api(self, path, options=""):
        identity = "--fail-with-body --cert certs/client/shell.crt --key certs/client/shell.key"
        session = self.curl(
            "api", "/v1/sessions", identity + """ --json '{"user": "bob", "password": "bob123"}'"""
        )
        return self.curl("api", path, f"{identity} --oauth2-bearer {json.loads(session)['token']} {options}")


@pytest.fixture(scope="module")
def operator(kube):
    return Operator(kube, "payments")


@pytest.fixture(scope="module")
def upgrader(kube):
    return Operator(kube, "upgraded")


def worker_of(kube, operator, pod):
    name = operator.run(f"kubectl get pod {pod} -o 'jsonpath={{.spec.nodeName}}'")
    return next(worker for worker in kube.workers if worker.name == f"{name}.test")


def test_the_image_builds(kube):
    kube.control.install(NEW)
    kube.control.start_docker()
    GUIDE.run(kube.control, "Install", 0, replace={"docker push": "docker inspect"})  # The rig has no registry.
    kube.load_image(IMAGE)


def test_the_installation_pays_without_a_manual_step(operator):
    [consoles] = GUIDE.blocks("Give staff their own console", "yaml")
    operator.create_directory("/opt/interbank", CLUSTER_YAML + SAFEGUARDS + consoles)
    operator.follow("Install", 1)
    operator.follow("Install", 2)
    operator.follow("Run commands")
    operator.start_paying()


def test_the_services_match_their_certificates_and_only_one_console_admits_staff(operator):
    operator.call_api("/v1/webhook_endpoints")
    for service, user, is_admitted in (
        ("console", "bob", True),
        ("console", "dave", False),
        ("console-staff", "dave", True),
    ):
        form = f"--data user={user} --data password={user}123 --output /dev/null --write-out '%{{http_code}}'"
        assert (operator.curl(service, "/login", form) == "303") == is_admitted, (service, user)


def test_the_check_reveals_that_the_rig_ignores_network_policies(operator):
    operator.follow("Check the NetworkPolicies")


@pytest.mark.parametrize("pod", ["bank-hdfc-0", "gateway-0"])
def test_a_replaced_pod_keeps_its_address_and_payments_resume(operator, pod):
    address = f"getent hosts {pod}.payments.svc.cluster.local"
    before = operator.run(address)
    operator.run(f"kubectl delete pod {pod}")
    deleted = time.time()
    resumed = operator.payer.wait_for_commit()
    ready = operator.run(f"""
        kubectl wait pod/{pod} --for condition=Ready >&2
        kubectl get pod {pod} -o json |
            jq '.status.conditions[] | select(.type == "Ready").lastTransitionTime | fromdate'
    """)
    print(f"{pod}: paid {resumed - int(ready):.1f} s after readiness, {resumed - deleted:.1f} s after deletion")  # noqa: T201
    assert operator.run(address) == before
    assert before.split()[0] == operator.run(f"kubectl get service {pod} -o 'jsonpath={{.spec.clusterIP}}'")


def test_a_killed_node_restarts(kube, operator):
    status = "kubectl get pod bank-icici-0 -o 'jsonpath={.status.containerStatuses[0].%s}'"
    container = operator.run(status % "containerID").removeprefix("containerd://")
    worker_of(kube, operator, "bank-icici-0").run(f"ctr -n k8s.io tasks kill --signal KILL {container}")
    operator.until(f"test $({status % 'lastState.terminated.exitCode'}) = 137")
    operator.wait_until_healthy()


def test_a_reboot_undoes_no_change(kube, operator):
    operator.run("kubectl exec deploy/operator -- cluster user disable charlie")
    kube.reboot(worker_of(kube, operator, "gateway-0"))
    operator.wait_until_healthy()
    assert re.search(r"charlie .*disabled", operator.run("kubectl exec deploy/operator -- cluster user ls"))


def test_the_scheduled_backup_runs_and_can_be_copied_out(operator):
    operator.call_api(
        "/v1/webhook_endpoints",
        """--json '{"url": "https://1.1.1.1/kept", "event_types": ["payment.declined"]}'""",
    )
    operator.run("""kubectl patch cronjob backup --patch '{"spec": {"schedule": "* * * * *"}}'""")
    operator.run("kubectl wait cronjob/backup --for 'jsonpath={.status.lastSuccessfulTime}' --timeout 3m")
    operator.follow("Install", 2)
    operator.follow("Back up", 0)
    operator.follow("Back up", 1)
    assert len(operator.run("ls offsite/*/cluster.yaml").split()) >= 2


def test_certificates_are_renewed_and_revoked(operator):
    def serials():
        listing = json.loads(operator.run("kubectl exec deploy/operator -- cluster certs ls -o json"))
        return {(row["name"], row["serial"]) for row in listing["certificates"]}

    def wait_for_days_left(days):
        for name in ("HDFC", "operator"):
            operator.until(f"kubectl exec deploy/operator -- cluster certs ls | grep -E '^{name} +{days} '")

    # A node refuses a shorter certificate over the network, but takes it from its Secret.
    operator.run(f"{SHORT_LIVED} certs rotate HDFC operator || true")
    operator.run(f"{SHORT_LIVED} export kubernetes --image {IMAGE} --namespace payments")
    operator.follow("Install", 2)
    wait_for_days_left(9)
    operator.follow("Renew certificates", 0)
    wait_for_days_left(364)
    operator.follow("Renew certificates", 1)
    before = serials()
    operator.follow("Revoke a certificate")
    assert {name for name, _ in serials() - before} == {"gateway", "HDFC"}
    operator.payer.trust(operator.host, f"{operator.folder}/certs")
    operator.wait_until_healthy()


def test_the_recovery_job_refuses_while_the_gateway_runs(operator):
    assert "error: the gateway" in operator.run(GUIDE.blocks("Run commands")[1] + "! run_job recover-gateway-0")
    operator.payer.wait_for_commit()


def test_all_databases_are_lost(operator):
    operator.follow("Recover", 0)
    for name in ("gateway", "api", "bank-hdfc", "bank-icici"):
        operator.lose_volume(name)
    operator.assert_unhealthy()


def test_the_gateway_is_recovered(operator):
    operator.recover_gateway()
    operator.run("kubectl wait pod/api-0 --for condition=Ready --timeout 3m")
    assert "https://1.1.1.1/kept" in operator.call_api("/v1/webhook_endpoints")
    assert re.search(r"charlie .*disabled", operator.run("kubectl exec deploy/operator -- cluster user ls"))


def test_the_banks_are_recovered(operator):
    operator.recover_banks()
    operator.wait_until_healthy()


def patch_bank(path, value):
    patch = json.dumps([{"op": "add", "path": f"/spec/template/spec/containers/0/{path}", "value": value}])
    return f"kubectl patch statefulset bank-hdfc --type json --patch '{patch}'"


@pytest.mark.parametrize(
    ("fault", "repair", "named"),
    [
        ("kubectl delete secret bank-hdfc", "", 'secret "bank-hdfc" not found'),
        (
            patch_bank("volumeMounts/2/readOnly", True),
            patch_bank("volumeMounts/2/readOnly", False),
            "/var/lib/interbank",
        ),
        (patch_bank("args/-", "--database=postgresql://hdfc@wrong.test/hdfc"), "", "wrong.test"),
    ],
    ids=["missing Secret", "unwritable volume", "wrong database URL"],
)
def test_bad_input_is_named_in_the_log_and_the_cluster_is_not_healthy(operator, fault, repair, named):
    operator.run(f"{fault}\nkubectl delete pod bank-hdfc-0")
    log = operator.until(f"log=$({GUIDE.blocks('Troubleshooting')[0]}) || true; grep -F -B5 '{named}' <<< $log")
    print(log.splitlines()[-1])  # noqa: T201
    assert 'File "' not in log
    operator.assert_unhealthy()
    operator.run(
        f"{repair}\nkubectl apply --server-side --force-conflicts -k production\nkubectl delete pod bank-hdfc-0"
    )
    operator.wait_until_healthy()


def test_every_answer_was_true_and_the_audit_passes(operator):
    print(operator.payer.verify())  # noqa: T201
    operator.follow("Run commands")


def test_going_back_discards_a_later_payment_but_not_a_later_revocation(operator):
    operator.payer.stop()
    operator.follow("Back up", 0)
    moment = operator.run(NOW).strip()
    discarded = Payer(operator.host.rig.host(9, init="plain"), "discarded")
    operator.start_paying(discarded)
    discarded.stop()
    operator.run("kubectl exec deploy/operator -- cluster user disable eve")
    operator.recover_gateway(f"--yes --to {moment}")
    operator.recover_banks()
    assert re.search(r"eve .*disabled", operator.run("kubectl exec deploy/operator -- cluster user ls"))
    with pytest.raises(AssertionError, match="contradicts"):
        discarded.verify()
    operator.start_paying()
    operator.payer.verify()
    operator.follow("Run commands")


def test_a_copied_backup_survives_the_loss_of_every_volume(operator):
    operator.follow("Back up", 0)
    operator.follow("Back up", 1)
    operator.follow("Recover after losing every volume", 0)
    operator.follow("Recover after losing every volume", 1)
    operator.recover_gateway("--accept-loss")
    operator.recover_banks()
    operator.start_paying()
    operator.payer.verify()
    operator.follow("Run commands")
    operator.run("kubectl delete namespace payments --wait=false")


def test_the_previous_release_is_installed(kube, upgrader):
    kube.control.install(OLD, "/opt/previous")
    kube.control.build_image(OLD, OLD_IMAGE)
    kube.load_image(OLD_IMAGE)
    upgrader.create_directory("/opt/previous", settings_for(OLD, CLUSTER_YAML + SAFEGUARDS))
    upgrader.follow("Install", 1, **{IMAGE: OLD_IMAGE})
    upgrader.follow("Install", 2)
    upgrader.start_paying()


def test_the_upgrade_keeps_paying(upgrader):
    upgrader.run("ln -sf /opt/interbank/cluster")
    upgrader.host.write(f"{upgrader.folder}/cluster.yaml", CLUSTER_YAML + SAFEGUARDS)
    upgrader.follow("Upgrade")
    upgrader.wait_until_healthy()
    assert "all records agree" in upgrader.follow("Run commands")
    upgrader.call_api("/v1/webhook_endpoints")


def test_the_commit_log_alone_recovers_the_payments_of_both_releases(upgrader):
    upgrader.lose_volume("gateway")
    upgrader.recover_gateway()
    upgrader.wait_until_healthy()
    upgrader.follow("Back up")
    print(upgrader.payer.verify())  # noqa: T201
    assert "all records agree" in upgrader.follow("Run commands")
