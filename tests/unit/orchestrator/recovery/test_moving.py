"""A SQLite file counts as a node's database only until the node has moved to PostgreSQL."""

import pytest

from nodes.common.location import PostgresLocation
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.recovery.moving import find_former_files, retire_file


def test_a_node_that_has_moved_uses_neither_a_stray_nor_an_empty_file(tmp_path):
    folder, server = ClusterFolder(tmp_path), PostgresLocation("postgresql://sbi@localhost/sbi", "id")
    folder.state.mkdir()
    (file := folder.database("SBI")).write_text("data")
    assert find_former_files(folder, {"SBI": file}) == {}
    assert find_former_files(folder, {"SBI": server}) == {"SBI": file}
    assert retire_file(folder, "SBI", server).read_text() == "data"
    assert find_former_files(folder, {"SBI": server}) == {}
    with pytest.raises(CommandError):
        find_former_files(folder, {"SBI": file})
    file.touch()
    with pytest.raises(CommandError):
        find_former_files(folder, {"SBI": server})
