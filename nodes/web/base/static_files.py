"""Serves the static files from memory, at URLs that contain a hash of their content.

Most requests of a new visitor are for static files, and Starlette's `StaticFiles` visits a thread four times for
each of them. Because of the hash, a returning visitor requests no file until an upgrade has changed it.

Only these files are compressed. The size of a compressed page could reveal its secrets (the BREACH attack).
"""

import gzip
import hashlib
import re
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from nodes.presentation.html import STATIC_FOLDER

_MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".png": "image/png", ".svg": "image/svg+xml"}
_ACCEPTS_GZIP = re.compile(r"(^|,)\s*gzip\s*(,|$|;\s*q=(1|0\.0*[1-9]))", re.IGNORECASE)


class StaticFile(NamedTuple):
    """A file in memory. ``query`` is the query string that identifies this version of the file."""

    body: bytes
    media_type: str
    query: str


def read_static_files(packages: Sequence[str]) -> dict[str, StaticFile]:
    """Return the shared files and those in each package's ``static`` directory, by the path of their URL."""
    folders = [("/static", Path(str(files(package) / "static"))) for package in packages]
    return {
        f"{prefix}/{path.relative_to(folder)}": _read(path)
        for prefix, folder in (*folders, ("/static/shared", STATIC_FOLDER))
        for path in folder.rglob("*")
        if path.is_file()
    }


def with_static_files(app: ASGIApp, by_path: Mapping[str, StaticFile]) -> ASGIApp:
    """Wrap an application so that it also serves the result of `read_static_files`."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] in ("GET", "HEAD") and (file := by_path.get(scope["path"])):
            # During an upgrade, a page can ask for another version, and must not keep this one under that URL.
            scope.setdefault("state", {})["is_immutable"] = scope["query_string"] == file.query.encode()
            body, headers = file.body, {"Vary": "Accept-Encoding"}
            if _ACCEPTS_GZIP.search(Headers(scope=scope).get("accept-encoding", "")):
                body, headers["Content-Encoding"] = _compress(body), "gzip"
            await Response(body, headers=headers, media_type=file.media_type)(scope, receive, send)
        else:
            await app(scope, receive, send)

    return serve


@cache
def _compress(body: bytes) -> bytes:
    return gzip.compress(body, mtime=0)


def _read(path: Path) -> StaticFile:
    body, media_type = path.read_bytes(), _MEDIA_TYPES.get(path.suffix, "text/plain")
    return StaticFile(body, media_type, f"v={hashlib.sha256(body).hexdigest()[:16]}")
