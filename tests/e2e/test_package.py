"""The Debian package, unpacked without being installed. tests/deployments installs it under real systemd."""

import platform
import re
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.running_cluster import ROOT, RunningCluster, environment
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.real_processes]

UNIT = "usr/lib/systemd/system/payments.service"
PYTHON = "usr/lib/interbank/bin/python"
_PINS = ROOT / f"requirements/python-{platform.machine()}.txt"
PINS = dict(line.split("=")[:2] for line in _PINS.read_text().splitlines()) if _PINS.exists() else {}


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    """Return the directory in which the package was built, with a strict umask."""
    require_programs("dpkg-deb", "micromamba", "readelf")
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


def test_its_python_is_the_pinned_one_and_runs_no_code_from_a_home_directory(unpacked):
    code = (
        "import platform, site, ssl; print(platform.python_version(), ssl.OPENSSL_VERSION, site.ENABLE_USER_SITE)"
    )
    python, _, openssl, *_, has_user_site = run(unpacked / PYTHON, "-B", "-c", code).split()
    assert (python, openssl, has_user_site) == (PINS["python"], PINS["openssl"], "False")


def test_it_has_no_certificate_authorities_of_its_own(unpacked):
    bundles = [path for path in unpacked.rglob("*") if path.name in ("cert.pem", "cacert.pem")]
    assert [str(path.readlink()) for path in bundles] == ["/etc/ssl/certs/ca-certificates.crt"] * 2


def test_its_copyright_file_lists_the_licence_of_everything_that_is_pinned(unpacked):
    listed = re.findall(
        r"^/(.*/share/licenses/.*)", (unpacked / "usr/share/doc/interbank/copyright").read_text(), re.M
    )
    assert {Path(path).parent.name for path in listed if (unpacked / path).is_file()} == PINS.keys() - {"pip"}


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
