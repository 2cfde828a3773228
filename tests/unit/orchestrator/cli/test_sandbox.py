"""The options of `cluster sandbox up`, without its processes."""

import json
import os
from pathlib import Path

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.users import read_users
from orchestrator.lab import sandbox


@pytest.mark.slow
def test_a_sandbox_gets_every_origin_its_owner_and_its_lifetime_and_is_removed(run, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(sandbox, "_start_keeper", lambda _, *limits: limits)
    monkeypatch.setattr(
        sandbox, "_bring_up", lambda folder, limits: {"file": str(folder.config), "limits": limits}
    )
    origins = "http://localhost:3000", "https://shop.example"
    command = "sandbox", "up", "--for=5m", *(f"--origin={origin}" for origin in origins)
    assert [run(*command, bad).code for bad in ("--origin=shop.example", "--owner-pid=99999999")] == [2, 2]
    result = json.loads(run(*command, f"--owner-pid={os.getpid()}").stdout)
    config = load_config(Path(result["file"]))
    assert (result["limits"], config.is_test, bool(config.api.webhooks.allow)) == ([300, os.getpid()], True, True)
    assert [user.merchant.origins[-2:] for user in read_users(config) if user.merchant] == [origins]
    assert (run("sandbox", "down", "-f", result["file"]).code, config.folder.root.exists()) == (0, False)
