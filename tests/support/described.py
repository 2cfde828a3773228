"""A node as its supervisor describes it. It serves unless ``fields`` say otherwise."""

from typing import Any

from nodes.control.node_status import NodeStatus


def node(name: str = "HDFC", **fields: Any) -> NodeStatus:
    defaults = {
        "node": name,
        "role": "gateway" if name == "gateway" else "bank",
        "address": "localhost:60051",
        "state": "RUNNING",
        "is_responding": True,
        "is_ready": True,
        "pid": 41240,
        "restarts": 0,
    }
    if fields.get("pid", True):
        defaults |= {"started_at": "2026-03-01T11:59:48.000Z", "cpu_percent": 1.04, "rss_bytes": 48 * 2**20}
    return NodeStatus(name=name, **defaults | fields)


def stopped(name: str) -> NodeStatus:
    return node(name, state="STOPPED", is_responding=False, is_ready=False, pid=None)
