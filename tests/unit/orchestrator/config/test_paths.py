"""Which cluster.yaml a command uses, and what a new one contains."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import find_config, init_folder, is_unedited_template
from tests.support.processes import DROP_CAPABILITIES

ROOT = Path(__file__).parents[4]


def test_the_configuration_is_found_here_or_in_a_folder_above(tmp_path, monkeypatch):
    deep = tmp_path / "a" / "b"
    deep.mkdir(parents=True)
    monkeypatch.chdir(deep)
    assert find_config() == deep / "cluster.yaml"
    (tmp_path / "cluster.yaml").touch()
    assert find_config() == tmp_path / "cluster.yaml"
    (deep / "cluster.yaml").touch()
    assert find_config() == deep / "cluster.yaml"


def test_another_users_configuration_in_a_folder_above_is_ignored(tmp_path, monkeypatch):
    (tmp_path / "below").mkdir()
    (tmp_path / "cluster.yaml").touch()
    another = os.getuid() + 1
    if os.getuid():
        monkeypatch.setattr(os, "getuid", lambda: another)
    else:
        os.chown(tmp_path / "cluster.yaml", 65534, -1)
    monkeypatch.chdir(tmp_path / "below")
    assert find_config() == tmp_path / "below" / "cluster.yaml"
    monkeypatch.chdir(tmp_path)
    assert find_config() == tmp_path / "cluster.yaml"


def test_the_checkouts_cluster_is_not_used_outside_it_even_in_an_unreadable_folder(tmp_path):
    # As when root calls `sudo -u payments /srv/payments/cluster` in its home folder.
    below = tmp_path / "closed" / "below"
    below.mkdir(parents=True)
    code = "from orchestrator.config.paths import find_config; print(find_config())"
    command = ["sh", "-c", 'chmod 0 .. && exec "$@"', "sh", *DROP_CAPABILITIES, sys.executable, "-P", "-c", code]
    environment = {**os.environ, "CLUSTER_HOME": str(ROOT)}
    try:
        found = subprocess.run(command, cwd=below, env=environment, capture_output=True, text=True, check=False)
    finally:
        below.parent.chmod(0o700)
    assert found.stdout == f"{below / 'cluster.yaml'}\n", found.stderr


@pytest.mark.parametrize("has_web", [False, True])
@pytest.mark.parametrize("has_own_ledger", [False, True])
def test_a_new_configuration_follows_the_options_and_fits_on_a_screen(tmp_path, has_web, has_own_ledger):
    path, _ = init_folder(tmp_path, has_web=has_web, has_own_ledger=has_own_ledger)
    config = load_config(path)
    assert (bool(config.web), bool(config.example_ledgers)) == (has_web, has_own_ledger)
    assert len(path.read_text().splitlines()) <= 40
    assert is_unedited_template(path)


@pytest.mark.parametrize("name", ["cluster.yaml", "users.json"])
def test_the_templates_are_the_demo_files_of_the_checkout(name, pytestconfig):
    root = pytestconfig.rootpath
    assert (root / "orchestrator/templates" / name).read_text() == (root / name).read_text()
