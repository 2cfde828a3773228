"""Two replicas of each node run on Kubernetes and PostgreSQL, and maintenance fails no payment.

The story keeps to its own namespace, checkout and image, so that it can share a live rig with test_kubernetes.py.
"""

import time
from contextlib import contextmanager

import pytest

from tests.deployments.guide import Guide
from tests.deployments.payer import Payer
from tests.deployments.rig import NEW

CHECKOUT, IMAGE = "/opt/replicas", "registry.example.org/interbank:replicas"
AS_OPERATOR = {"cwd": "/srv/replicas", "env": {"KUBECONFIG": "/root/replicas.kubeconfig"}}
GUIDE = Guide(
    "docs/how-to/kubernetes.md",
    {"registry.example.org/interbank:4": IMAGE, "--namespace payments": "--namespace replicas"},
)
REPLICATION = Guide("docs/how-to/replication.md", {"kubectl drain": "kubectl drain --pod-selector story=replicas"})
MAINTENANCE = "Restart pods and drain workers on Kubernetes"
CLUSTER_YAML = """
allow_demo_passwords: true
second_approver: false
require_staff_passkeys: false
gateway:
  replicas: ["localhost:51052", "localhost:51152"]
  database: postgresql://gateway@h1.test/gateway?sslmode=disable
banks:
  HDFC:
    replicas: ["localhost:61051", "localhost:61151"]
    database: postgresql://hdfc@h1.test/hdfc?sslmode=disable
    net_debit_cap: none
    ceiling: none
  ICICI:
    replicas: ["localhost:61052", "localhost:61152"]
    database: postgresql://icici@h1.test/icici?sslmode=disable
    net_debit_cap: none
    ceiling: none
"""


@pytest.fixture(scope="module")
def payer(rig, kube):
    host = rig.host(8, init="plain")
    kube.connect(host)
    return Payer(host, "replicas")


def run(kube, script):
    return kube.control.run(script, **AS_OPERATOR)


def running_replicas(kube):
    """Return the UIDs of the nodes' running pods."""
    selectors = "--selector statefulset.kubernetes.io/pod-name --field-selector status.phase=Running"
    return set(run(kube, f"kubectl get pods {selectors} -o 'jsonpath={{.items[*].metadata.uid}}'").split())


@contextmanager
def every_payment_commits(payer):
    start = payer.wait_for_commit()
    yield
    payer.wait_for_commit()
    answers = payer.answers(start)
    slowest_s = max(answer.answered - answer.sent for answer in answers)
    print(f"{len(answers)} payments in {time.time() - start:.0f} s; the slowest took {slowest_s:.1f} s")  # noqa: T201
    assert [answer for answer in answers if answer.outcome != "committed"] == []


def test_the_databases_and_their_secrets_exist_before_the_installation(kube):
    kube.control.run("""
        pg_conftool set listen_addresses '*'
        echo 'host all all 10.76.0.0/14 scram-sha-256' | tee -a /etc/postgresql/*/main/pg_hba.conf
        systemctl start postgresql
        kubectl config view --flatten > /root/replicas.kubeconfig
        kubectl create namespace replicas
        for node in gateway bank-hdfc bank-icici; do
            name=${node#bank-} password=$(openssl rand -hex 24)
            sudo -iu postgres psql -c "CREATE ROLE $name LOGIN PASSWORD '$password'"
            sudo -iu postgres createdb --owner $name --encoding UTF8 --template template0 $name
            kubectl --namespace replicas create secret generic $node-database --from-literal password=$password
        done
    """)


def test_the_example_overlay_installs_a_cluster_that_pays(kube, payer):
    kube.control.install(NEW, CHECKOUT)
    kube.control.build_image(NEW, IMAGE)
    kube.load_image(IMAGE)
    kube.control.run(f"""
        {CHECKOUT}/cluster init /srv/replicas
        cd /srv/replicas
        ln -s {CHECKOUT}/cluster
        users=$(jq 'walk(if type == "object" then del(.SBI) else . end)' users.json)
        echo "$users" > users.json
    """)
    kube.control.write("/srv/replicas/cluster.yaml", CLUSTER_YAML)
    GUIDE.run(kube.control, "Install", 1, **AS_OPERATOR)
    run(
        kube,
        "echo 'labels: [{pairs: {story: replicas}, includeTemplates: true}]' >> production/kustomization.yaml",
    )
    GUIDE.run(kube.control, "Install", 2, **AS_OPERATOR)
    payer.trust(kube.control, "/srv/replicas/certs")
    payer.start("payments.replicas.svc.cluster.local:50052")
    payer.wait_for_commit()


def test_a_rolling_restart_fails_no_payment(kube, payer):
    before = running_replicas(kube)
    with every_payment_commits(payer):
        REPLICATION.run(kube.control, MAINTENANCE, 0, **AS_OPERATOR)
    assert len(running_replicas(kube) - before) == 6


# Every leader is on the second worker after the first drain, so the second drain moves all three leases at once.
@pytest.mark.parametrize("worker", ["h2", "h3"])
def test_a_drained_worker_fails_no_payment(kube, payer, worker):
    with every_payment_commits(payer):
        try:
            REPLICATION.run(kube.control, MAINTENANCE, 1, replace={"worker-1": worker}, **AS_OPERATOR)
            assert len(running_replicas(kube)) == 3
            payer.wait_for_commit()
        finally:
            REPLICATION.run(kube.control, MAINTENANCE, 2, replace={"worker-1": worker}, **AS_OPERATOR)


def test_the_backup_job_succeeds(kube):
    run(kube, GUIDE.blocks("Run commands")[1] + GUIDE.blocks("Back up")[0])


def test_the_replicas_logs_recover_the_gateways_lost_database(kube, payer):
    payer.wait_for_commit()
    kube.control.run("""
        sudo -iu postgres dropdb --force gateway
        sudo -iu postgres createdb --owner gateway --encoding UTF8 --template template0 gateway
    """)
    stop, job, start = GUIDE.blocks("Recover the cluster")
    copy, clean_up = GUIDE.blocks("Give the job another log")
    job = job.replace("--yes", "--yes --replica-log /var/lib/interbank/other-log")
    start = start.replace("--replicas 1", "--replicas 2")
    run(kube, GUIDE.blocks("Run commands")[1] + stop + copy + job + start + clean_up)
    payer.wait_for_commit()


def test_every_answer_was_true_and_the_audit_passes(kube, payer):
    payer.verify()
    GUIDE.run(kube.control, "Run commands", 0, **AS_OPERATOR)
