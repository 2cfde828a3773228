"""The `./cluster` script creates its checkout's environment once, and runs the command from it."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import DROP_CAPABILITIES

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PYTHON = Path(sys.base_prefix) / "bin" / "python3"
PRINT_PATHS = "import sys, nodes, interbank\nprint(nodes.__file__, interbank.__file__, *sys.argv[1:])\n"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """Set up a checkout without dependencies, once. It starts with an environment that does not work."""
    checkout = tmp_path_factory.mktemp("installed") / "a Käfer's checkout"
    for package in ("orchestrator", "nodes", "client/interbank", "requirements"):
        (checkout / package).mkdir(parents=True)
        (checkout / package / "__init__.py").touch()
    (checkout / "orchestrator" / "__main__.py").write_text(PRINT_PATHS)
    (checkout / "requirements/runtime.txt").write_text("# nothing\n")
    shutil.copy(ROOT / "cluster", checkout)
    (checkout / ".venv" / "bin").mkdir(parents=True)
    (checkout / ".venv" / "bin" / "python").symlink_to(PYTHON)
    shutil.copy(checkout / "requirements/runtime.txt", checkout / ".venv" / ".stamp")
    done = call(checkout, "up", PIP_USER="1")
    assert done.returncode == 0, done.stderr
    assert "setting up" in done.stderr
    return checkout


@pytest.fixture
def checkout(installed, tmp_path):
    """Return a copy of the checkout in another folder."""
    return Path(shutil.copytree(installed, tmp_path / "moved", symlinks=True))


def call(checkout, *words, cwd="/", **environment):
    return subprocess.run(
        [checkout / "cluster", *words],
        cwd=cwd,
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def expected_output(checkout, *words):
    return f"{checkout}/nodes/__init__.py {checkout}/client/interbank/__init__.py {' '.join(words)}\n"


def test_a_working_environment_is_reused(installed):
    done = call(installed, "status", "-w")
    assert (done.stdout, done.stderr) == (expected_output(installed, "status", "-w"), "")


def test_another_user_cannot_block_the_setup(checkout):
    (checkout / "requirements/runtime.txt").write_text("# still nothing\n")
    folder = os.open(checkout, os.O_RDONLY)  # as anybody with read access can
    fcntl.flock(folder, fcntl.LOCK_SH)
    try:
        assert call(checkout, "up").stdout == expected_output(checkout, "up")
    finally:
        os.close(folder)
    open_to_others = [path for path in checkout.glob(".venv*.lock") if path.stat().st_mode & 0o077]
    assert open_to_others == []


def test_an_environment_that_names_the_former_folder_of_the_library_is_repaired_in_place(checkout):
    (paths,) = checkout.glob(".venv/lib/*/site-packages/checkout.pth")
    paths.write_text("../../../..\n../../../../nodes/client\n")
    (checkout / ".venv" / "kept").touch()
    assert call(checkout, "up").stdout == expected_output(checkout, "up")
    assert (checkout / ".venv" / "kept").exists()


def test_a_moved_checkout_runs_its_own_code(checkout):
    done = call(checkout, "up")
    assert (done.stdout, done.stderr) == (expected_output(checkout, "up"), "")


@pytest.mark.parametrize(
    "environment", [{}, {"PYTHONPATH": ":/opt/tools"}], ids=["", "a-path-with-an-empty-entry"]
)
def test_no_code_from_the_current_folder_is_run(installed, tmp_path, environment):
    """``export PYTHONPATH=$PYTHONPATH:/opt/tools`` can begin with an empty entry: the current folder."""
    for name in ("orchestrator", "nodes", "runpy", "sitecustomize"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('run from here')\n")
    assert call(installed, "up", cwd=tmp_path, **environment).stdout == expected_output(installed, "up")


def test_no_code_from_the_current_folder_is_run_during_the_setup(tmp_path, monkeypatch):
    """Without -P, Python would take ``venv`` and ``pip`` from there."""
    monkeypatch.delenv("CLUSTER_PYTHON", raising=False)
    home, called = tmp_path / "home", tmp_path / "called"
    python = tmp_path / "python3"
    (home / "requirements").mkdir(parents=True)
    for copy in ("cluster", "requirements/runtime.txt"):
        (home / copy).write_text((ROOT / copy).read_text().replace("/usr/bin/python3", str(python)))
    python.write_text(f"""#!/bin/sh
echo "$*" | head -n 1 >>{called}
case "$*" in
*ensurepip*) echo {python} ;;
*"-m venv"*) for made; do :; done; mkdir -p "$made/bin" && cp {python} "$made/bin/python" ;;
*sysconfig*) echo {tmp_path} ;;
esac
""")
    python.chmod(0o700)
    subprocess.run(["sh", str(home / "cluster"), "up"], timeout=30, check=True)
    calls = called.read_text().splitlines()
    assert [call for call in calls if not call.startswith("-P ")] == []
    [install] = [call for call in calls if call.startswith("-P -m pip install")]
    # A package built here would be built with tools that nobody has pinned.
    assert "--only-binary :all: --require-hashes" in install


def test_a_working_environment_is_updated_in_place(checkout):
    """Nodes may be running from it."""
    (checkout / ".venv" / "kept").touch()
    (checkout / "requirements/runtime.txt").write_text("is-not-there==1 --hash=sha256:" + 64 * "0")
    failed = call(checkout, "up", PIP_NO_INDEX="1")
    assert (failed.returncode, failed.stdout) == (1, "")
    assert "is-not-there" in failed.stderr
    (checkout / "requirements/runtime.txt").write_text("# nothing else\n")
    assert call(checkout, "up").stdout == expected_output(checkout, "up")
    assert (checkout / ".venv" / "kept").exists()


def test_a_user_who_may_not_write_to_the_checkout_gets_a_clear_error(installed, tmp_path):
    theirs = Path(shutil.copytree(installed, tmp_path / "theirs", ignore=shutil.ignore_patterns(".venv*")))
    theirs.chmod(0o555)
    command = [*DROP_CAPABILITIES, theirs / "cluster", "up"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "ask the directory's owner to run this command once" in done.stderr
