"""The `./cluster` script makes its checkout's environment once, and runs the command from it."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.powers import WITHOUT_POWERS

ROOT = Path(__file__).parents[3]
PYTHON = Path(sys.base_prefix) / "bin" / "python3"
SAYS_WHERE = "import sys, nodes, interbank\nprint(nodes.__file__, interbank.__file__, *sys.argv[1:])\n"


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Set up a checkout without dependencies, once. It starts with an environment that does not work."""
    checkout = tmp_path_factory.mktemp("made") / "a Käfer's checkout"
    for package in ("orchestrator", "nodes", "proto/interbank"):
        (checkout / package).mkdir(parents=True)
        (checkout / package / "__init__.py").touch()
    (checkout / "orchestrator" / "__main__.py").write_text(SAYS_WHERE)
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
def checkout(made, tmp_path):
    """Return a copy of the checkout in another folder."""
    return Path(shutil.copytree(made, tmp_path / "moved", symlinks=True))


def call(checkout, *words, cwd="/", **environment):
    return subprocess.run(
        [checkout / "cluster", *words],
        cwd=cwd,
        # A short PATH, since the script measures the speed of each Python on it.
        env={**os.environ, "PATH": f"{PYTHON.parent}:/usr/bin:/bin", **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def lines_of(checkout, *words):
    return f"{checkout}/nodes/__init__.py {checkout}/proto/interbank/__init__.py {' '.join(words)}\n"


def test_a_working_environment_is_not_made_again(made):
    done = call(made, "status", "-w")
    assert (done.stdout, done.stderr) == (lines_of(made, "status", "-w"), "")


def test_the_lock_of_older_scripts_is_neither_obeyed_nor_made(made, checkout):
    """Older scripts waited for ever if a file of that name existed, and left a folder there when killed."""
    assert not (made / ".venv.lock").exists()
    (checkout / ".venv.lock").mkdir()
    (checkout / "requirements/runtime.txt").write_text("# still nothing\n")
    assert call(checkout, "up").stdout == lines_of(checkout, "up")


def test_another_user_cannot_block_the_setup(checkout):
    (checkout / "requirements/runtime.txt").write_text("# still nothing\n")
    folder = os.open(checkout, os.O_RDONLY)  # as anybody with read access can
    fcntl.flock(folder, fcntl.LOCK_SH)
    try:
        assert call(checkout, "up").stdout == lines_of(checkout, "up")
    finally:
        os.close(folder)
    open_to_others = [path for path in checkout.glob(".venv*.lock") if path.stat().st_mode & 0o077]
    assert open_to_others == []


def test_a_moved_checkout_runs_its_own_code(checkout):
    done = call(checkout, "up")
    assert (done.stdout, done.stderr) == (lines_of(checkout, "up"), "")


@pytest.mark.parametrize(
    "environment", [{}, {"PYTHONPATH": ":/opt/tools"}], ids=["", "a-path-with-an-empty-entry"]
)
def test_no_code_from_the_current_folder_is_run(made, tmp_path, environment):
    """``export PYTHONPATH=$PYTHONPATH:/opt/tools`` can begin with an empty entry: the current folder."""
    for name in ("orchestrator", "nodes", "runpy", "sitecustomize"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('run from here')\n")
    assert call(made, "up", cwd=tmp_path, **environment).stdout == lines_of(made, "up")


def test_no_code_from_the_current_folder_is_run_during_the_setup(tmp_path):
    """Without -P, Python would take ``venv`` and ``pip`` from there."""
    home, called = tmp_path / "home", tmp_path / "called"
    (tmp_path / "bin").mkdir()
    home.mkdir()
    for copy in ("cluster", "requirements/runtime.txt"):
        (home / copy).write_bytes((ROOT / copy).read_bytes())
    python = tmp_path / "bin" / "python3"
    python.write_text(f"""#!/bin/sh
echo "$*" | head -n 1 >>{called}
case "$*" in
*"import sys, venv"*) echo "1 {python}" ;;
*"-m venv"*) for made; do :; done; mkdir -p "$made/bin" && cp {python} "$made/bin/python" ;;
*sysconfig*) echo {tmp_path} ;;
esac
""")
    python.chmod(0o700)
    environment = {**os.environ, "PATH": f"{python.parent}:/usr/bin:/bin"}
    for name in ("python3.15", "python3.14", "python3.13", "python3.12", "python3.11", "python"):
        (python.parent / name).symlink_to("/bin/false")
    subprocess.run(["sh", str(home / "cluster"), "up"], env=environment, timeout=30, check=True)
    calls = called.read_text().splitlines()
    assert [call for call in calls if not call.startswith("-P ")] == []
    [installed] = [call for call in calls if call.startswith("-P -m pip install")]
    # A package built here would be built with tools that nobody has pinned.
    assert "--only-binary :all: --require-hashes" in installed


def test_a_working_environment_is_updated_in_place(checkout):
    """Nodes may be running from it."""
    (checkout / ".venv" / "kept").touch()
    (checkout / "requirements/runtime.txt").write_text("is-not-there==1 --hash=sha256:" + 64 * "0")
    failed = call(checkout, "up", PIP_NO_INDEX="1")
    assert (failed.returncode, failed.stdout) == (1, "")
    assert "is-not-there" in failed.stderr
    (checkout / "requirements/runtime.txt").write_text("# nothing else\n")
    assert call(checkout, "up").stdout == lines_of(checkout, "up")
    assert (checkout / ".venv" / "kept").exists()


def test_a_user_who_may_not_write_to_the_checkout_is_told_so(made, tmp_path):
    theirs = Path(shutil.copytree(made, tmp_path / "theirs", ignore=shutil.ignore_patterns(".venv*")))
    theirs.chmod(0o555)
    command = [*WITHOUT_POWERS, theirs / "cluster", "up"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "have its owner call this once" in done.stderr
