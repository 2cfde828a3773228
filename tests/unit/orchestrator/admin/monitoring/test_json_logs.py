"""The stream of `cluster up --foreground --json-logs`."""

import json

import pytest

from orchestrator.admin.monitoring.json_logs import stream_json_logs


@pytest.mark.slow
def test_each_new_line_is_written_once_in_order_even_if_its_node_restarts(tmp_path, monkeypatch):
    def log(name, second, **fields):
        with (tmp_path / f"{name}.log").open("a") as file:
            print(json.dumps({"ts": f"2026-01-01T00:00:0{second}Z", "event": second, **fields}), file=file)

    for name in ("_POLL_INTERVAL_S", "_DRAIN_TIMEOUT_S"):  # All lines are then read in the last round.
        monkeypatch.setattr(f"orchestrator.admin.monitoring.json_logs.{name}", 60)
    log("HDFC", 0)
    with (tmp_path / "out").open("wb") as out, stream_json_logs(tmp_path, out.fileno()) as on_event:
        on_event({"node": "HDFC"})
        log("HDFC", 1)
        log("supervisor", 2, node="SBI")
        on_event({"node": "HDFC"})
        log("HDFC", 3)
    lines = map(json.loads, (tmp_path / "out").read_text().splitlines())
    assert [(line["event"], line["node"]) for line in lines] == [(1, "HDFC"), (2, "SBI"), (3, "HDFC")]
