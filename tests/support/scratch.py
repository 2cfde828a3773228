"""Temporary directories in memory, for tests that would otherwise spend much of their time in fsync."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

_MEMORY = "/dev/shm"
# In many containers, this file system is tiny, and programs cannot run from it.
_IS_USABLE = (
    os.access(_MEMORY, os.W_OK)
    and shutil.disk_usage(_MEMORY).free > 3 * 2**30
    and not os.statvfs(_MEMORY).f_flag & os.ST_NOEXEC
)
SCRATCH_PARENT = _MEMORY if _IS_USABLE else None
"""The ``dir`` for a `TemporaryDirectory` outside pytest."""


@contextmanager
def scratch_directory(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Provide an empty directory, in memory if possible. Pass ``--basetemp`` to pytest to keep it on disk."""
    # pytest-xdist sets that option for its workers, so only the command line shows what the user asked for.
    if not _IS_USABLE or any(str(word).startswith("--basetemp") for word in request.config.invocation_params.args):
        yield request.getfixturevalue("tmp_path_factory").mktemp("test")
        return
    with TemporaryDirectory(prefix="pytest-", dir=_MEMORY, ignore_cleanup_errors=True) as parent:
        # Some tests create or move things beside their directory.
        (path := Path(parent, "test")).mkdir(mode=0o700)
        yield path
