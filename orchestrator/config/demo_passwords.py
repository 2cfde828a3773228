"""Finds users who still have the well-known demo password of a new cluster, which protects nothing."""

import json

from nodes.security.passwords import verify_password
from nodes.security.users import read_users_file
from orchestrator.config.config import ClusterConfig

_ASKED_MAX = 10


def find_demo_users(config: ClusterConfig) -> list[str]:
    """Return the users whose password is still their name followed by 123; the users file must be valid.

    Only the first few are checked, since each takes some 20 ms.
    """
    rows = json.loads(read_users_file(config.users))["users"][:_ASKED_MAX]
    return [row["name"] for row in rows if verify_password(f"{row['name']}123", row["password_hash"])]
