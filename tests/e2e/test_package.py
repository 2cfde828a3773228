"""The Debian package, unpacked without being installed. tests/deployments installs it under real systemd."""

import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.running_cluster import ROOT, RunningCluster, environment
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.real_processes]

UNIT = "usr/lib/systemd/system/payments.service"
PYTHON = "usr/lib/interbank/bin/python"


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    """Return the directory in which the package was built, with a strict umask."""
    require_programs("dpkg-deb")
    folder = tmp_path_factory.mktemp("build")
    run(ROOT / "orchestrator/install/debian/build", folder, env=environment(TMPDIR=str(folder)), umask=0o077)
    return folder


@pytest.fixture(scope="module")
def unpacked(build):
    (package,) = build.glob("interbank_*.deb")
    run("dpkg-deb", "--raw-extract", package, build / "root")
    return build / "root"


def test_everybody_can_read_the_files_and_only_their_owner_can_change_them(unpacked):
    modes = {stat.S_IMODE(path.stat().st_mode) for path in unpacked.rglob("*") if not path.is_symlink()}
    assert modes == {0o644, 0o755}


def test_no_file_names_the_checkout_or_the_build_directory(build, unpacked):
    command = ["grep", "-rlF", "-e", f"{build}/", "-e", f"{ROOT}/orchestrator", "-e", f"{ROOT}/.venv", unpacked]
    assert subprocess.run(command, capture_output=True, check=False).stdout == b""


def test_the_maintainer_scripts_parse(unpacked):
    for script in ("preinst", "postinst", "prerm", "postrm"):
        run("sh", "-n", unpacked / "DEBIAN" / script)


@pytest.mark.parametrize(("path", "exit_code"), [("/bin/sh", 0), ("/opt/missing/python", 1), ("/root/python", 1)])
def test_the_package_is_not_installed_without_a_python_that_the_service_can_run(unpacked, path, exit_code):
    script, built_with = (unpacked / "DEBIAN/preinst").read_text(), (unpacked / PYTHON).readlink()
    assert f"'{built_with}'" in script
    command = ["sh", "-c", script.replace(f"'{built_with}'", path), "preinst", "install"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, path in done.stderr) == (exit_code, bool(exit_code))


def test_systemd_rates_the_exposure_of_the_unit_at_most_four(unpacked):
    require_programs("systemd-analyze")
    run("systemd-analyze", "security", "--offline=true", "--threshold=40", unpacked / UNIT)


def test_a_cluster_pays_with_nothing_but_the_packages_files(unpacked, tmp_path):
    python = unpacked / PYTHON

    def cluster(*arguments):
        variables = {"PATH": "/usr/bin:/bin", "CLUSTER_PASSWORD": "alice123"}
        return run(python, "-I", "-m", "orchestrator", *arguments, cwd=tmp_path, env=variables)

    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as running:
        cluster("up")
        pid = running.nodes()["gateway"].pid
        assert Path(f"/proc/{pid}/cmdline").read_bytes().startswith(bytes(python))
        cluster(
            "shell", "-u", "alice", "-e", "pay bob@HDFC 1 from ICICI"
        )  # Only a committed payment exits with 0.
        assert "all records agree" in cluster("audit")
