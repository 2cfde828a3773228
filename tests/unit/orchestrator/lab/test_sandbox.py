"""The files and the keeper of a sandbox. No node is started here."""

import json
import os
import subprocess
import tempfile

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.lab import sandbox
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # Nobody waits for the keeper.
@pytest.mark.parametrize("end", ["owner", "lifetime", "down"])
def test_a_sandbox_has_the_given_origins_and_is_removed_when_it_ends(tmp_path, monkeypatch, end):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sandbox, "_bring_up", lambda *arguments: arguments)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner:
        folder, lifeline_fd = sandbox.start_sandbox(
            ["https://a.example"], 0 if end == "lifetime" else 600, owner.pid
        )
        if end == "owner":
            config = load_config(folder.config)
            [shop] = (user for user in json.loads(config.users.read_bytes())["users"] if user["name"] == "shop")
            assert {"https://a.example", "http://localhost:8000"} <= set(shop["merchant"]["origins"])
            assert config.is_test
            assert config.api.webhooks.allow
            owner.kill()
        elif end == "down":
            sandbox.remove_sandbox(folder)
        wait_until(lambda: not folder.root.exists(), "the sandbox is gone")
        with os.fdopen(lifeline_fd) as lifeline:
            assert not lifeline.read()
