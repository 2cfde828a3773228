"""The directory and the end of a sandbox. No node is started here."""

import json
import socket
import subprocess

import pytest

from nodes.common.errors import CommandError
from orchestrator.admin.registry.demo_passwords import require_safeguards
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.config.users import read_users
from orchestrator.lab.sandbox import lifecycle
from orchestrator.lab.sandbox.lifecycle import SandboxOptions, remove_sandbox, run_sandbox, start_sandbox
from orchestrator.supervisor.lifecycle.up import prepare


@pytest.fixture
def keep(tmp_path, monkeypatch):
    """Return a function that runs a sandbox without nodes, and calls ``act(folder, has_ended)`` meanwhile."""

    async def serve(folder, _listener, _options, act, has_ended):
        act(folder, has_ended)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(lifecycle, "_bring_up", lambda folder, _: folder)
    monkeypatch.setattr(lifecycle, "_serve", serve)
    return lambda act=lambda *_: None, **options: run_sandbox(SandboxOptions(**options), act)


@pytest.mark.parametrize("end", ["owner", "lifetime", "down"])
def test_a_sandbox_is_removed_when_it_ends(keep, tmp_path, end):
    def act(folder, has_ended):
        assert has_ended() == (end == "lifetime")
        if end == "owner":
            owner.communicate()
        elif end == "down":
            assert remove_sandbox(folder)
        assert has_ended()

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner:
        keep(act, owner_pid=owner.pid, lifetime_s=0 if end == "lifetime" else None)
    assert not list(tmp_path.iterdir())


def test_a_busy_port_leaves_nothing_behind(keep, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(CommandError, match="--listen"):
        start_sandbox(SandboxOptions(listen=f"localhost:{other.getsockname()[1]}"))
    assert not list(tmp_path.iterdir())


def test_the_detached_process_reports_a_refused_directory_and_writes_nothing(tmp_path, capfd):
    init_folder(tmp_path)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(CommandError, match="cannot become a sandbox"):
        start_sandbox(SandboxOptions(directory=str(tmp_path)))
    assert (set(tmp_path.rglob("*")), capfd.readouterr().err) == (before, "")


def test_a_cluster_that_has_not_started_needs_the_test_profile(keep, tmp_path):
    init_folder(tmp_path)
    with pytest.raises(CommandError, match="cannot become a sandbox"):
        keep(directory=str(tmp_path))


def test_a_sandbox_never_becomes_an_ordinary_cluster(keep, tmp_path):
    def act(folder, _):
        require_safeguards(config)
        with pytest.raises(CommandError, match="was made a sandbox"):
            require_safeguards(config, is_export=True)
        assert not remove_sandbox(folder)

    path, _ = init_folder(tmp_path)
    path.write_text(path.read_text() + "profile: test\n")
    config = load_config(path)
    keep(act, directory=str(tmp_path))
    for start in require_safeguards, prepare:
        with pytest.raises(CommandError, match="was made a sandbox"):
            start(config)


def test_an_edited_directory_gains_the_merchant_and_is_kept(keep, tmp_path):
    path, users = init_folder(tmp_path, has_web=False)
    path.write_text(path.read_text() + "profile: test\n")
    users.write_text(json.dumps({"users": json.loads(users.read_text())["users"][:1]}))
    keep(directory=str(tmp_path), origins=["https://a.example"])
    config = load_config(path)
    alice, shop = read_users(config)
    assert (alice.name, shop.merchant.origins, config.is_test) == ("alice", ("https://a.example",), True)
    assert config.api.webhooks.allow == ("127.0.0.0/8", "::1/128")


@pytest.mark.parametrize(
    ("file", "setting"),
    [
        ("state/HDFC.db", ""),
        ("certs/ca/ca.crt", ""),
        ("other/gateway/1.log", "commit_log: other"),
        ("notes", "listen: 0.0.0.0:5000"),
        ("notes", "commit_log: ../elsewhere"),
        ("notes", "database: postgresql://gateway@localhost/real"),
    ],
)
def test_an_existing_cluster_never_becomes_a_sandbox(keep, tmp_path, monkeypatch, file, setting):
    path, _ = init_folder(tmp_path)
    path.write_text(path.read_text().replace("\ngateway:\n", f"\ngateway:\n  {setting}\n") + "profile: test\n")
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).touch()
    before = path.read_text(), set(tmp_path.rglob("*"))
    monkeypatch.setattr(lifecycle, "stop_cluster", lambda _: pytest.fail("the cluster was stopped"))
    with pytest.raises(CommandError, match="cannot become a sandbox"):
        keep(directory=str(tmp_path))
    assert (path.read_text(), set(tmp_path.rglob("*"))) == before
