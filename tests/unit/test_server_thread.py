"""No server thread outlives its test."""

import threading
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer

import pytest

from tests.support.server_thread import in_thread


def test_a_skip_inside_the_block_ends_the_thread():
    before = set(threading.enumerate())
    with (
        pytest.raises(pytest.skip.Exception),
        in_thread(TCPServer(("127.0.0.1", 0), BaseRequestHandler)) as server,
    ):
        pytest.skip()
    assert set(threading.enumerate()) <= before
    assert server.fileno() == -1


def test_only_the_helper_starts_a_server_thread():
    files = set(Path(__file__).parents[1].rglob("*.py")) - {Path(__file__)}
    starters = [file.name for file in files if ".serve_forever," in file.read_text()]
    assert starters == ["server_thread.py"]
