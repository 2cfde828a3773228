"""A replaced file survives a power failure."""

from nodes.common.files import atomic_write
from tests.support.fsyncs import recording_fsyncs


def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path):
    with recording_fsyncs(tmp_path) as synced:
        atomic_write(tmp_path / "key", b"new")
    (temporary, size), names = synced
    assert (temporary != "key", size, names) == (True, 3, ["key"])
