"""The options of a deployment's recovery job reach the recovery."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from nodes.core.history.witness import Choice
from orchestrator.cli import recovery_job
from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.supervisor.lifecycle.planner import node_command
from tests.support.backups import folder as folder


@pytest.mark.parametrize(
    ("options", "choices"),
    [
        ([], [None]),
        (["--from-repository"], [Choice.REPOSITORY]),
        (["--keep-local"], [Choice.LOCAL]),
        (["--from-repository", "--keep-local"], []),
    ],
)
def test_the_exported_job_passes_on_at_most_one_choice_of_a_history(folder, monkeypatch, options, choices):
    config = load_config(folder.config)
    command = node_command(config, folder, *config.members_of("gateway"))
    exported = recovery_arguments(config, "gateway", command, folder.root / "backups", folder.backup_key)
    monkeypatch.setattr(recovery_job, "recover_gateway", recover := Mock())
    monkeypatch.setattr(recovery_job, "print_recovery", Mock())
    result = CliRunner().invoke(recovery_job.job, [*exported[exported.index("-m") + 2 :], *options])
    assert result.exit_code == (0 if choices else 2), result.output
    assert [call.args[2].choice for call in recover.call_args_list] == choices
