"""Reads only the time zone from cluster.yaml, which is quick, and works even if another key is invalid."""

from contextlib import suppress
from pathlib import Path
from zoneinfo import ZoneInfo

from interbank.names import parse_time_zone
from interbank.text_files import decode_file
from orchestrator.config.strict_yaml import YamlDocument

DEFAULT_TIME_ZONE = "UTC"


def read_time_zone(path: Path) -> ZoneInfo | None:
    """Return the time zone of the cluster.yaml at ``path``, or None if the file leaves it in doubt."""
    with suppress(OSError, ValueError):
        document = YamlDocument(decode_file(path.read_bytes()))
        if (settings := document.section()) and not document.issues:
            return parse_time_zone(str(settings.get("time_zone", DEFAULT_TIME_ZONE)))
    return None
