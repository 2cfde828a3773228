"""A node as its supervisor describes it. It serves unless ``fields`` say otherwise."""

from typing import Any


def node(name: str = "HDFC", **fields: Any) -> dict[str, Any]:
    return {
        "name": name,
        "node": name,
        "replica": None,
        "disk_free_bytes": 0,
        "disk_size_bytes": 0,
        "last_backup_at": None,
        "role": "gateway" if name == "gateway" else "bank",
        "address": "localhost:60051",
        "version": "",
        "certificate_ends_at": "",
        "certificate": {},
        "warnings": [],
        "state": "RUNNING",
        "is_responding": True,
        "is_ready": True,
        "reason": "",
        "pid": 41240,
        "started_at": "2026-03-01T11:59:48.000Z",
        "restarts": 0,
        "next_start_in_s": None,
        "cpu_percent": 1.04,
        "rss_bytes": 48 * 2**20,
        "counters": {},
        "faults": [],
        **fields,
    }


def stopped(name: str) -> dict[str, Any]:
    return node(name, state="STOPPED", is_responding=False, is_ready=False, pid=None)
