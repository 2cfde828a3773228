"""Finds users who still have the well-known demo password of a new cluster, which protects nothing."""

from itertools import islice

from nodes.security.json_text import split_list
from nodes.security.passwords import verify_password
from orchestrator.config.config import ClusterConfig

_ASKED_MAX = 10


def find_demo_users(config: ClusterConfig) -> list[str]:
    """Return the users whose password is still their name followed by 123; the users file must be valid.

    Only the first few are checked, since each takes some 20 ms.
    """
    rows = islice(split_list(config.users.read_text(encoding="utf-8-sig"), "users"), _ASKED_MAX)
    asked = [(row.value["name"], row.value["password_hash"]) for path, row in rows if path]
    return [name for name, password_hash in asked if verify_password(f"{name}123", password_hash)]
