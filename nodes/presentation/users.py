"""Says whether a user can log in."""

from datetime import UTC, datetime

from interbank.v1 import admin_pb2

INVITED = "invited"
LINK_EXPIRED = "link expired"


def describe_status(listed: admin_pb2.User) -> str:
    """Return the status that the console and `cluster user ls` show."""
    if listed.is_disabled:
        return "disabled"
    if not listed.needs_password:
        return "enabled"
    if not listed.HasField("link_expires_at"):
        return "no password"
    return INVITED if listed.link_expires_at.ToDatetime(UTC) > datetime.now(UTC) else LINK_EXPIRED
