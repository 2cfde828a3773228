"""Programs of others: the examples that the project offers them, and a client in another language."""

import json
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import interbank
from tests.support.running_cluster import environment
from tests.support.running_nodes import ROOT
from tests.support.tools import link_node_packages

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def run(folder, *command, password=""):
    env = environment(password)
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)


def test_the_client_librarys_first_example_pays_as_written(cluster):
    assert interbank.__doc__ is not None
    example = textwrap.dedent("\n".join(interbank.__doc__.split("\n\n")[2:4]))
    example = example.replace("50052", str(cluster.gateway_port))
    program = f"{example}\nprint(payment.outcome)"
    done = run(cluster.folder, sys.executable, "-c", program)
    assert done.stdout.splitlines()[-1:] == ["committed"], done.stderr


@pytest.fixture(scope="module")
def with_packages(tmp_path_factory):
    """Return a folder with the packages that the Node.js clients need."""
    return link_node_packages(tmp_path_factory.mktemp("node"))


FIRST_PAYMENT = "const first = await pay(request);"
LOGINS_OVER_THE_LIMIT = f"""
await call("Logout", {{}});
const password = process.env.CLUSTER_PASSWORD;
for (let i = 0; i < 40; i++) call("Login", {{ user: "alice", password }}).catch(() => {{}});
{FIRST_PAYMENT}"""


def pay_from_node(cluster, folder, old, new):
    """Run the client with ``old`` replaced by ``new`` in its source."""
    program = (Path(__file__).parent / "client.mjs").read_text()
    assert old in program
    (folder / "client.mjs").write_text(program.replace(old, new))
    command = "node", "client.mjs", str(cluster.folder), str(ROOT / "proto"), str(cluster.gateway_port)
    return run(folder, *command, password="alice123")


@pytest.mark.parametrize(
    "start", [FIRST_PAYMENT, LOGINS_OVER_THE_LIMIT], ids=["at-once", "session-ended-and-logins-limited"]
)
def test_a_node_js_client_built_only_from_the_proto_files_can_pay(cluster, with_packages, start):
    done = pay_from_node(cluster, with_packages, FIRST_PAYMENT, start)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "first": "OUTCOME_COMMITTED",
        "again": "OUTCOME_COMMITTED",
        "replayed": True,
        "newest": True,
    }


def test_a_client_in_node_does_not_send_for_ever_what_is_too_large(cluster, with_packages):
    currency = 'currency: "INR",'
    done = pay_from_node(cluster, with_packages, currency, f'{currency} memo: "x".repeat(200_000),')
    assert re.search("RESOURCE_EXHAUSTED: .*larger than max", done.stderr)


def test_a_random_mix_of_all_kinds_from_node_agrees_with_its_model_through_a_crash(cluster, with_packages):
    shutil.copy(Path(__file__).parent / "mix.mjs", with_packages)
    arguments = cluster.folder, ROOT / "proto", cluster.gateway_port, cluster.nodes()["gateway"].pid, 1
    done = run(with_packages, "node", "mix.mjs", *map(str, arguments))
    assert done.returncode == 0, done.stderr
    assert set(json.loads(done.stdout)) >= {
        *("Pay", "Refund", "Authorize", "Capture", "Void", "retried UNAVAILABLE"),
        *("NOT_REFUNDABLE", "EXCEEDS_REFUNDABLE", "NOT_AN_AUTHORIZATION", "ALREADY_CAPTURED", "ALREADY_VOIDED"),
    }
    cluster.run("audit")
