"""A node reserves file descriptors for itself, whatever the machine's limit is."""

import resource

import pytest

from nodes.common.errors import ConfigError
from nodes.common.fd_limit import count_connection_places


@pytest.mark.parametrize(
    ("limits", "places", "raised_to"),
    [
        ((1024, 1_000_000), 4096, 12_416),
        ((1024, resource.RLIM_INFINITY), 4096, 12_416),
        ((20_000, 20_000), 4096, None),
        ((1024, 2048), 640, 2048),
        ((64, 224), 32, 224),
    ],
)
def test_connections_get_the_descriptors_that_the_limit_leaves(monkeypatch, limits, places, raised_to):
    raised = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: raised.append(new[0]))
    assert count_connection_places() == places
    assert raised == ([raised_to] if raised_to else [])


def test_a_node_without_room_for_connections_says_so_instead_of_waiting_for_the_others(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64, 64))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    with pytest.raises(ConfigError, match="the 64 open files that its limit allows: `ulimit -n 12416`"):
        count_connection_places()
