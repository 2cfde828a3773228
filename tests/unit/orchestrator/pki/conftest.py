from contextlib import contextmanager

import pytest

from nodes.common import files
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki import authority, certificates, rotation, x509


@pytest.fixture
def folder(tmp_path):
    """Return the folder of a cluster that has only its configuration."""
    folder = ClusterFolder(tmp_path)
    banks = "  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"
    folder.config.write_text(f"name: payments.test\nbanks:\n{banks}")
    return folder


class Crash(BaseException):
    pass


@pytest.fixture
def crash_at(monkeypatch):
    """Return a context manager that crashes at the n-th write of a file."""

    @contextmanager
    def crash_at(number):
        writes = []

        def write_or_crash(path, content, **mode):
            writes.append(path)
            if len(writes) == number:
                raise Crash
            files.atomic_write(path, content, **mode)

        with monkeypatch.context() as patch:
            for module in (authority, certificates, rotation, x509):
                patch.setattr(module, "atomic_write", write_or_crash)
            with pytest.raises(Crash):
                yield

    return crash_at
