"""A node that runs elsewhere is reported only when it changes."""

from types import SimpleNamespace

from orchestrator.supervisor.outsider import Outsider


def test_an_outsider_is_reported_only_when_it_starts_or_stops_serving():
    told = []
    outsider = Outsider(SimpleNamespace(name="AXIS"), watcher=None, report=lambda *said: told.append(said[1]))
    answer = {"is_ready": True, "version": "", "detail": {}, "certificate": {}, "warnings": []}
    for heard in (answer, answer, {"error": "no answer"}, {"error": "no answer"}, answer):
        outsider.hear(heard)
    assert told == ["ready", "not-ready", "ready"]
