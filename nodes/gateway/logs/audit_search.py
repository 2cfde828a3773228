"""Searches the audit log and its archives, newest record first. The search runs in a thread, in bounded steps.

A page token has the form ``<time>.<offset>``. The time identifies an archive, and the token refers to the file
that follows that archive. The page contains the records in that file that end at or before the offset. A file is
identified by its predecessor because the current file has no archive time yet. This keeps a token valid when the
current file is archived.
"""

import asyncio
import io
import json
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from interbank.names import fold_user
from interbank.v1 import operator_pb2 as pb
from nodes.rpc.errors import FailedPrecondition, invalid_fields
from nodes.rpc.scans import start_scan
from nodes.telemetry import archives

_PAGE_SIZE = 50
_PAGE_SIZE_MAX = 200
_SEARCHED_BYTES_MAX = 64 * 1024 * 1024
_BLOCK_BYTES = 1024 * 1024
_TOKEN = re.compile(r"([0-9]{1,19})\.([0-9]{1,18})")
_TIME = re.compile(rb'\{"at":"([0-9T:.Z-]+)"')

_Match = tuple[int, bytes]
"""The offset of a line, and the line with its line break."""


class AuditSearch:
    """Searches the log at ``path``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._one_at_a_time = asyncio.Lock()

    async def search(self, request: pb.SearchAuditLogRequest) -> pb.SearchAuditLogResponse:
        """Return one page of matching records. Raises `RpcError`.

        The page is empty only if it is the last page, or if the search ran out of time.
        """
        has_time = start_scan()
        while not (page := await self._step(request)).records and page.next_page_token and has_time():
            request.page_token = page.next_page_token
        return page

    async def _step(self, request: pb.SearchAuditLogRequest) -> pb.SearchAuditLogResponse:
        token = _TOKEN.fullmatch(request.page_token)
        if request.page_token and not token:
            raise invalid_fields(("page_token", "must be a page token that this replica returned"))
        position = (int(token[1]), int(token[2])) if token else None
        request.user, request.page_size = (
            fold_user(request.user),
            min(request.page_size or _PAGE_SIZE, _PAGE_SIZE_MAX),
        )
        try:
            async with self._one_at_a_time:
                return await asyncio.to_thread(self._search_stable, request, position)
        except OSError as error:
            raise FailedPrecondition(f"the audit log cannot be read: {error}") from error

    def _search_stable(
        self, request: pb.SearchAuditLogRequest, position: tuple[int, int] | None
    ) -> pb.SearchAuditLogResponse:
        """Search again if the current file was archived meanwhile, because its successor has the same path."""
        while True:
            archived = archives.list_archives(self._path)
            response = _search([*archived, self._path], request, position)
            if archives.list_archives(self._path) == archived:
                return response


def _search(
    files: list[Path], request: pb.SearchAuditLogRequest, position: tuple[int, int] | None
) -> pb.SearchAuditLogResponse:
    follows = [0, *map(archives.archived_at_ns, files[:-1])]
    first, end = (
        (sum(each <= position[0] for each in follows) - 1, position[1]) if position else (len(files) - 1, None)
    )
    response, budget = pb.SearchAuditLogResponse(), _SEARCHED_BYTES_MAX
    for index in range(first, -1, -1):
        with archives.open_file(files[index]) as stream:
            end = stream.seek(0, io.SEEK_END) if end is None else end
            start = stream.seek(max(0, end - budget))
            start += len(stream.readline()) if start else 0
            oldest = stream.readline()
            stream.seek(start)
            matches = _last_matches(stream, end, request, request.page_size - len(response.records))
        for offset, line in reversed(matches):
            response.records.add(json=line.decode().rstrip(), page_token=f"{follows[index]}.{offset + len(line)}")
        is_full = len(response.records) == request.page_size
        budget, end = budget - (end - start), None
        if is_full:
            start, oldest = matches[0]
        if start or (index and (is_full or budget <= 0)):
            response.next_page_token = f"{follows[index]}.{start}"
            response.searched_back_to = time[1].decode() if (time := _TIME.match(oldest)) else ""
            break
    return response


def _last_matches(
    stream: io.BufferedIOBase, end: int, request: pb.SearchAuditLogRequest, count: int
) -> deque[_Match]:
    """Read forwards up to ``end``, as a compressed file requires, and keep the last ``count`` matches."""
    found = deque[_Match](maxlen=count)
    while (offset := stream.tell()) < end and (block := stream.read(_BLOCK_BYTES) + stream.readline()):
        newest = [*islice(_find_backwards(block[: end - offset], request), count)]
        found.extend((offset + start, line) for start, line in reversed(newest))
    return found


def _find_backwards(block: bytes, request: pb.SearchAuditLogRequest) -> Iterator[_Match]:
    """Yield the complete lines that match. Only those that contain both values as text are parsed."""
    # Without its closing quote, the name also finds the user's accounts.
    user = f":{json.dumps(request.user)[:-1]}".encode() if request.user else b""
    action = f'"action":{json.dumps(request.action)}'.encode() if request.action else b'"action":'
    end = block.rfind(b"\n") + 1
    while (at := block.rfind(user or action, 0, end)) >= 0:
        end = block.rfind(b"\n", 0, at) + 1
        line = block[end : block.index(b"\n", at) + 1]
        if action in line and _is_match(line, request):
            yield end, line


def _is_match(line: bytes, request: pb.SearchAuditLogRequest) -> bool:
    with suppress(ValueError):  # A full disk has cut the line short.
        record = json.loads(line.decode())
        return request.action in ("", record["action"]) and (not request.user or request.user in _people(record))
    return False


def _people(record: dict[str, Any]) -> set[str]:
    """Return who has acted in a record, and to whom staff have done something."""
    names = [record.get(key) for key in ("user", "actor", "about_user")]
    if record.get("actor"):
        names += [record.get(key) for key in ("account", "payer", "payee")]
    if record["action"] == "request":  # An operator's order in the console, which may have become a proposal.
        names += [record.get("request", {}).get(key) for key in ("name", "user", "account")]
    return {name.partition("@")[0] for name in names if isinstance(name, str)}
