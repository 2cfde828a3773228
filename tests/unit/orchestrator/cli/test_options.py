"""The options that commands share: which cluster they act on, and for whom."""

import getpass
import os

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from nodes.common.errors import CommandError
from orchestrator.cli import main as cli
from orchestrator.cli.options import by_option, require_folder


@pytest.mark.parametrize(
    "trace", ["state/gateway.db", "backups/1/backup.json", "commit-log/x", "certs/ca/cluster-id"]
)
def test_no_other_cluster_is_used_where_a_cluster_has_lost_its_configuration(run, tmp_path, trace):
    (tmp_path / "cluster.yaml").touch()
    (left := tmp_path / "lost" / trace).parent.mkdir(parents=True)
    left.touch()
    for directory, command in ((tmp_path / "lost", ["up"]), (left.parent, ["down", "--wipe"])):
        rejected = run(*command, folder=directory)
        assert (rejected.code, str(directory / "cluster.yaml") in rejected.stderr) == (1, True)


def test_an_operator_without_a_user_name_is_recorded_by_uid(monkeypatch):
    monkeypatch.setattr(getpass, "getuser", lambda: {}["uid"])
    calls = []
    CliRunner().invoke(by_option(click.Command("settle", callback=lambda **options: calls.append(options))))
    assert calls == [{"actor": f"uid-{os.getuid()}"}]


@pytest.mark.parametrize(
    ("args", "typed", "found"),
    [
        ("", "stat", ["status"]),
        ("chaos kill", "", ["gateway", "HDFC", "ICICI"]),
        ("logs HDFC", "I", ["ICICI"]),
        ("restart --file nowhere.yaml", "", []),
        ("nonsense", "zzz", []),
    ],
)
def test_tab_completes_commands_and_the_nodes_of_this_cluster(tmp_path, monkeypatch, args, typed, found):
    monkeypatch.chdir(tmp_path)
    banks = "{HDFC: {address: localhost:1001}, ICICI: {address: localhost:1002}}"
    (tmp_path / "cluster.yaml").write_text(f"banks: {banks}\n")
    completion = ShellComplete(cli.cluster, {}, "cluster", "_CLUSTER_COMPLETE")
    assert [item.value for item in completion.get_completions(args.split(), typed)] == found


@pytest.mark.parametrize("directory", ["state", "certs", "logs"])
def test_only_its_own_user_may_command_a_cluster(tmp_path, monkeypatch, directory):
    """Its nodes could not read what root writes."""
    (tmp_path / "cluster.yaml").touch()
    assert require_folder(tmp_path / "cluster.yaml")
    (tmp_path / directory).mkdir()
    (tmp_path / directory / "file").touch()
    assert require_folder(tmp_path / "cluster.yaml")
    own, name = os.geteuid(), getpass.getuser()
    monkeypatch.setattr(os, "geteuid", lambda: own + 1)
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(CommandError, match=f"belongs to user {name}: run this command as `sudo -u {name} "):
        require_folder(tmp_path / "cluster.yaml")


@pytest.mark.parametrize("directory", ["state", "certs", "logs"])
def test_a_symlink_in_another_users_folder_does_not_lead_to_our_cluster(tmp_path, monkeypatch, directory):
    """Otherwise, `up` there would open accounts at our banks, and `down --wipe` delete our logs."""
    (tmp_path / "cluster.yaml").touch()
    (tmp_path / directory).symlink_to("/")
    if not os.getuid():
        os.chown(tmp_path / directory, 65534, -1, follow_symlinks=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(CommandError, match="belongs to user"):
        require_folder(tmp_path / "cluster.yaml")


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a folder away")
def test_root_may_link_our_folders_to_another_disk(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").touch()
    (tmp_path / "disk").mkdir()
    os.chown(tmp_path / "disk", 65534, -1)
    (tmp_path / "logs").symlink_to("disk")
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    assert require_folder(tmp_path / "cluster.yaml")


def test_a_flag_overrides_the_environment_which_overrides_the_folder(run, tmp_path, monkeypatch):
    for name in ("CLUSTER", "ENVIRONMENT", "FLAG"):
        (tmp_path / f"{name.lower()}.yaml").write_text(f"banks: {{{name}: {{address: localhost:1001}}}}")
    assert "CLUSTER" in run("status").stdout
    monkeypatch.setenv("CLUSTER_FILE", "environment.yaml")
    assert "ENVIRONMENT" in run("status").stdout
    assert "FLAG" in run("status", "--file", "flag.yaml").stdout


def test_the_unused_folders_of_a_checkout_do_not_make_it_another_users_cluster(tmp_path, monkeypatch):
    for name in ("cluster.yaml", "certs/README.md", "logs/README.md"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert require_folder(tmp_path / "cluster.yaml")


@pytest.mark.parametrize("args", [["bench"], ["chaos", "run"]], ids=" ".join)
def test_an_unwritable_report_is_rejected_before_the_run(tmp_path, args):
    (tmp_path / "file").write_text("")
    result = CliRunner().invoke(cli.cluster, [*args, "--report", str(tmp_path / "file" / "report")])
    assert isinstance(result.exception, NotADirectoryError)


def test_a_missing_configuration_is_reported_with_what_to_do(run):
    code, _, expected = run("ps")
    assert (code, len(expected.splitlines())) == (1, 1)
    assert "cluster init" in expected
