"""The two wheels, and the client library with its pytest fixture in an environment of its own."""

import ast
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
import venv
import zipfile
from importlib.metadata import PathDistribution, packages_distributions
from pathlib import Path

import click
import pytest

from tests.support.processes import processes_of
from tests.support.running_cluster import ROOT
from tests.support.timing import wait_until
from tests.support.tools import skip_for_lack_of

pytestmark = [pytest.mark.slow, pytest.mark.real_processes]

LIBRARY = ROOT / "client"
VENDOR = "nodes/_vendor/"
PIP = sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"
TESTS_OF_A_SHOP = """
import importlib.util, os, signal, sys

import nodes


def test_the_plugin_is_idle_until_it_is_used():
    assert not {"grpc", "cryptography"} & set(sys.modules)


def test_only_the_library_is_installed():
    assert nodes.OWNER == "shop" and not importlib.util.find_spec("orchestrator")


def test_a_payment_is_committed_after_a_reconnection(interbank_cluster):
    alice = interbank_cluster.client("alice")
    interbank_cluster.kill("gateway")
    assert alice.pay("alice@ICICI", "bob@HDFC", "1", "INR").outcome == "committed"
    interbank_cluster.run("chaos", "pause", "HDFC", "--hold")


def test_the_fault_of_the_previous_test_has_ended(interbank_cluster):
    interbank_cluster.run("status")


def test_the_end(interbank_cluster):
    os.kill(os.getpid(), signal.SIGKILL)
"""


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def build_wheel(project, folder):
    """Build by way of the sdist, which shows that it is complete."""
    for target, source in ("sdist", project), ("wheel", folder / "source"):
        done = run(sys.executable, "-m", "hatchling", "build", "-t", target, "-d", folder, cwd=source)
        assert done.returncode == 0, done.stderr
        if target == "sdist":
            subprocess.run(["tar", "xf", *folder.glob("*.tar.gz")], cwd=folder, check=True)
            next(path for path in folder.iterdir() if path.is_dir()).rename(folder / "source")
    return next(folder.glob("*.whl"))


def metadata(wheel):
    return PathDistribution(next(path for path in zipfile.Path(wheel).iterdir() if path.suffix == ".dist-info"))


def files(wheel):
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


def requirements(wheel):
    return {re.match(r"[\w-]+", requirement)[0] for requirement in metadata(wheel).requires}


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    return build_wheel(LIBRARY, tmp_path_factory.mktemp("library"))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    return build_wheel(ROOT, tmp_path_factory.mktemp("server"))


def test_the_library_is_one_typed_package_with_its_stubs_and_licence(library):
    assert {name.partition("/")[0] for name in files(library)} == {"interbank"}
    assert {"interbank/py.typed", "interbank/v1/payment_pb2.py", "interbank/v1/payment_pb2.pyi"} <= files(library)
    assert "interbank/connector.openapi.json" in files(library)
    assert metadata(library).read_text("licenses/LICENSE") == (ROOT / "LICENSE").read_text()


def test_the_library_has_the_openapi_document_and_every_proto_file(library):
    protos = {f"interbank/{path.relative_to(ROOT)}" for path in (ROOT / "proto").rglob("*.proto")}
    assert {"interbank/openapi.json"} < {"interbank/openapi.json", *protos} <= files(library)


def test_the_library_requires_exactly_what_it_imports(library):
    imported = set()
    for path in (LIBRARY / "interbank").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                imported.add((getattr(node, "module", None) or node.names[0].name).partition(".")[0])
    # The program itself brings pytest or gevent, if it uses them.
    imported -= {*sys.stdlib_module_names, "interbank", "pytest", "gevent"}
    providers = packages_distributions()
    needed = {name.replace("_", "-") for module in imported for name in providers[module]}
    needed.remove("googleapis-common-protos")  # shares the namespace `google` with protobuf
    assert requirements(library) == needed | {"sepaxml"}  # whose schemas are read as files


def test_the_server_carries_a_copy_of_the_library_and_does_not_require_it(server, library):
    assert {name.removeprefix(VENDOR) for name in files(server) if name.startswith(VENDOR)} == files(library)
    assert requirements(library) < requirements(server)
    assert "interbank" not in requirements(server)


def test_the_server_has_every_module_template_static_file_and_migration(server):
    sources = [path for package in ("nodes", "orchestrator") for path in (ROOT / package).rglob("*.*")]
    expected = {
        str(path.relative_to(ROOT))
        for path in sources
        if path.is_file() and path.suffix != ".pth" and path.parent.name not in ("__pycache__", "debian")
    }
    assert {name for name in files(server) if not name.startswith(VENDOR)} == {*expected, "nodes_vendor.pth"}


def test_no_file_belongs_to_both_wheels(server, library):
    assert not files(server) & files(library)


def test_the_wheels_install_together_and_each_works_after_the_other_is_removed(server, library, tmp_path):
    venv.create(tmp_path, symlinks=True)
    python, (site,) = tmp_path / "bin/python", tmp_path.glob("lib/*/site-packages")
    shutil.copytree(Path(click.__file__).parent, site / "click")  # the only dependency of `cluster --version`
    pip, install = (*PIP, "--python", python), ("install", "--no-index", "--no-deps", "--no-compile")
    version = metadata(server).version

    def output(*command):
        done = run(*command, cwd=tmp_path, env={})
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def library_version():
        return output(python, "-c", "import interbank.sanitize; print(interbank.__version__)")

    output(*pip, *install, server, library)
    (site / "interbank/__init__.py").write_text("__version__ = 'another release'")
    assert library_version() == "another release"
    assert output(tmp_path / "bin/cluster", "--version") == f"cluster {version}"

    output(*pip, "uninstall", "--yes", metadata(library).name)
    assert output(tmp_path / "bin/cluster", "--version") == f"cluster {version}"
    assert library_version() == version, "the server's pytest plugin imports the copy"

    output(*pip, *install, library)
    output(*pip, "uninstall", "--yes", metadata(server).name)
    assert not (site / "nodes").exists()
    assert library_version() == version


def test_both_wheels_give_the_plugin_one_name_so_that_pytest_loads_it_once(server, library):
    for wheel in server, library:
        (plugin,) = metadata(wheel).entry_points.select(group="pytest11")
        assert plugin.name == plugin.value == "interbank.testing"


def test_the_wheels_and_a_checkout_have_one_version(server, library):
    assert metadata(server).version == metadata(library).version
    assert run(ROOT / "cluster", "--version").stdout == f"cluster {metadata(library).version}\n"


@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_the_library_alone_pays_with_its_oldest_dependencies_and_its_cluster_ends_with_pytest(library, tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    python, shop = tmp_path / "venv/bin/python", tmp_path / "shop"
    ranges = tomllib.loads((LIBRARY / "pyproject.toml").read_text())["project"]["dependencies"]
    oldest = [requirement.replace(">=", "==") for requirement in ranges]
    done = run(
        *PIP, "--python", python, "install", "--no-compile", "--only-binary=:all:", library, "pytest", *oldest
    )
    if done.returncode:
        skip_for_lack_of(f"packages from the index: {done.stderr[-500:]}")
    (shop / "nodes").mkdir(parents=True)
    (shop / "nodes/__init__.py").write_text("OWNER = 'shop'")
    (shop / "test_shop.py").write_text(TESTS_OF_A_SHOP)
    command = python, "-u", "-m", "pytest", "-qx", "-Werror", f"--basetemp={tmp_path / 'temp'}"
    env = {"PYTHONPATH": str(shop), "PATH": str(tmp_path)}

    done = run(*command, cwd=shop, env=env)
    assert "put the server's `cluster` on the PATH" in done.stdout, done.stdout + done.stderr

    done = run(*command, cwd=shop, env=env | {"PATH": f"{ROOT}:{os.environ['PATH']}"})
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "...."), done.stdout + done.stderr
    wait_until(lambda: not processes_of(tmp_path), "the cluster has ended")
