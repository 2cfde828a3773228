"""A file is either the old one or the new one, and a failed write names it."""

import pytest

from nodes.common.files import atomic_write
from tests.support.processes import file_size_limit


def test_a_failed_write_names_the_file_and_leaves_it_unchanged(tmp_path):
    path = tmp_path / "HDFC.crt"
    atomic_write(path, b"old")
    with file_size_limit(1), pytest.raises(OSError, match=r"File too large: .*HDFC\.crt"):
        atomic_write(path, b"new")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"HDFC.crt": b"old"}
