"""Formatting of API keys for the shell and `cluster user keys`."""

from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from interbank import ApiKey
from interbank.money import format_money
from nodes.common.local_time import format_local
from orchestrator.output.console import render_table


def render_api_keys(keys: Sequence[ApiKey]) -> list[str]:
    """Return the lines of a table that lists the keys. Times are shown in the local time zone."""
    rows = [
        (
            key.id,
            key.status,
            ",".join(key.scopes),
            format_money(key.daily_limit_minor, key.currency) if key.daily_limit_minor else "-",
            format_local(key.expires_at) if key.expires_at else "never",
            format_local(key.last_used_at) if key.last_used_at else "never",
            key.name,
        )
        for key in keys
    ]
    header = "ID", "STATUS", "SCOPES", "PER DAY", "EXPIRES", "LAST USED", "NAME"
    return render_table([header, *rows]) if rows else ["No API keys."]


def api_key_to_json(key: ApiKey) -> dict[str, Any]:
    """Return the fields of a key, with times in UTC."""
    return {
        name: f"{value:%Y-%m-%dT%H:%M:%S.%fZ}" if isinstance(value, datetime) else value
        for name, value in asdict(key).items()
    }
