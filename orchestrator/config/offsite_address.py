"""The rules for the address of the off-site repository. An address may contain a password, so none is quoted."""

import re
from pathlib import Path

NONE = "none"
"""The value of ``backups.offsite`` with which an operator declines the repository."""
FORMS = (
    "sftp:USER@HOST:PATH, s3:HOST/BUCKET, rest:https://HOST/PATH, b2:BUCKET:PATH, azure:CONTAINER:/PATH,"
    " gs:BUCKET:/PATH, swift:CONTAINER:/PATH, rclone:REMOTE:PATH, an absolute path on a disk at another site, or"
    " env:NAME for a variable that contains one of these"
)

_UNDERSTOOD = re.compile(
    r"(local:)?/.*|sftp:(//[^/]+/|[^/:].*:).+|s3:(https?://|//)?[^/]+/[^/].*|rest:https?(\+unix)?://.+|b2:.+"
    r"|(azure|gs|swift|rclone):.+:.*"
)
_HOST = r"([\w.-]+|\[[\da-fA-F:]+\])"
_WITHOUT_PASSWORD = re.compile(
    rf"(local:)?/.*|sftp:([\w.@+-]+@)?{_HOST}:[^@]*|sftp://([\w.@+-]+@)?{_HOST}(:\d{{1,5}})?/[^@]*"
    rf"|(rest|s3):(https?://|//)?{_HOST}(:\d{{1,5}})?(/[^@?]*)?|(b2|azure|gs|swift|rclone):[\w. -]+(:[^@]*)?"
)
_ENCODED = r"([A-Za-z0-9._~-]|%[\da-fA-F]{2})+"
_CREDENTIALS = re.compile(rf"^(rest:https?://){_ENCODED}:{_ENCODED}@")


def is_understood(address: str) -> bool:
    """Return whether an address has one of the `FORMS`, other than ``env:NAME``.

    restic would take almost anything else for a relative path, and create a repository there.
    """
    return bool(_UNDERSTOOD.fullmatch(address))


def find_directory(address: str) -> Path | None:
    """Return the directory of a repository that is reached through this machine's file system, or else None."""
    path = Path(address.removeprefix("local:"))
    return path if path.is_absolute() else None


def may_contain_password(address: str) -> bool:
    """Return False only if an address has a form that leaves no room for a password."""
    return not _WITHOUT_PASSWORD.fullmatch(address)


def may_leak_password(address: str) -> bool:
    """Return whether restic may misread an address, and then print a part of its password as a host or a path."""
    return may_contain_password(_CREDENTIALS.sub(r"\1", address))
