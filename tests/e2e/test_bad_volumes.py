"""An exported process whose secrets are missing, or whose volume is unusable, exits with one line."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from nodes.common.process import EXIT_CONFIG, EXIT_TEMPFAIL
from tests.support.running_cluster import RunningCluster, environment
from tests.support.safeguards import decline_safeguards

pytestmark = pytest.mark.slow


def run_unprivileged(*command, **options):
    """Make file permissions apply even to root."""
    capabilities = "-dac_override,-dac_read_search"
    prefix = [] if os.geteuid() else ["setpriv", f"--bounding-set={capabilities}", f"--inh-caps={capabilities}"]
    return subprocess.run(
        [*prefix, *command], env=environment(), capture_output=True, text=True, timeout=120, check=False, **options
    )


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    cluster = RunningCluster(tmp_path_factory.mktemp("volumes") / "cluster", is_web=True, has_sbi=False)
    decline_safeguards(cluster.folder / "cluster.yaml")
    cluster.run("export", "systemd", "--python", sys.executable)
    return cluster.folder


@pytest.mark.parametrize("name", ["gateway", "hdfc", "api", "console"])
@pytest.mark.parametrize("mode", [None, 0o500, 0], ids=["no secrets", "unwritable", "unreadable"])
def test_a_process_exits_with_one_line_that_names_the_directory(exported, tmp_path, name, mode):
    unit = (exported / f"systemd/{name}/interbank-{name}.service").read_text()
    command = re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1]
    files, data = tmp_path / name, tmp_path / "interbank" / name
    data.mkdir(parents=True)
    if mode is not None:
        shutil.copytree(exported / f"systemd/{name}/files", files)
        data.chmod(mode)

    done = run_unprivileged(*shlex.split(re.sub("/etc/interbank|/var/lib", str(tmp_path), command)))

    assert done.returncode in (EXIT_CONFIG, EXIT_TEMPFAIL), done.stderr
    [line] = done.stderr.splitlines()
    assert str(files if mode is None else data) in line


@pytest.mark.ci
def test_doctor_reports_an_unwritable_volume_for_backups(exported, tmp_path):
    (exported / "backups").symlink_to(tmp_path)
    tmp_path.chmod(0o500)
    done = run_unprivileged(sys.executable, "-m", "orchestrator", "doctor", cwd=exported)
    assert re.search(rf"fail +disk +{re.escape(str(tmp_path))}", done.stdout), done
