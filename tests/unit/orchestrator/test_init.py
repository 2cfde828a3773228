"""`cluster init` makes a folder to start from, and never replaces a file."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from orchestrator.cli.init import init
from orchestrator.config.accounts import read_users
from orchestrator.config.config import load

ROOT = Path(__file__).parents[3]


def run(*words):
    return CliRunner().invoke(init, [str(word) for word in words])


def test_a_new_folder_is_ready_for_up(tmp_path):
    result = run(tmp_path / "new" / "shop")
    assert result.exit_code == 0, result.output
    config = load(tmp_path / "new" / "shop" / "cluster.yaml")
    assert config.users.parent == tmp_path / "new" / "shop"
    assert [user.name for user in read_users(config)] == ["alice", "bob", "charlie", "dave", "eve"]
    assert "cluster up" in result.stderr
    assert result.stdout == ""


def test_the_new_files_are_copies_of_this_projects(tmp_path):
    run(tmp_path)
    for name in ("cluster.yaml", "users.json"):
        assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()


@pytest.mark.parametrize("name", ["cluster.yaml", "users.json"])
def test_an_existing_file_is_kept_and_nothing_else_is_written(tmp_path, name):
    (tmp_path / name).write_text("mine")
    result = run(tmp_path)
    assert result.exit_code == 1
    assert f"{name} already exists; nothing was written" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert (tmp_path / name).read_text() == "mine"


def test_a_file_instead_of_a_folder_is_refused(tmp_path):
    (tmp_path / "shop").write_text("")
    assert run(tmp_path / "shop").exit_code == 2
