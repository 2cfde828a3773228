"""The Audit log screen.

Each replica of the gateway keeps its own log, so the screen merges one page from each replica.
"""

import asyncio
import heapq
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request, Response
from pydantic import BaseModel, BeforeValidator

from interbank import InvalidArgument, OutcomeUnknown, Unavailable
from interbank.deadlines import deadlines
from interbank.v1 import operator_pb2 as pb
from nodes.web.base.pages import page
from nodes.web.base.sessions import CurrentSession
from nodes.web.staff.state import CurrentStaffConsole

_PAGE_SIZE = 50

router = APIRouter(prefix="/audit-log")


class _Search(BaseModel):
    """The query of the screen. ``before`` contains ``replica:token`` for each replica that has older records."""

    user: str = ""
    action: Annotated[str, BeforeValidator(str.lower)] = ""
    before: list[str] = []


class _Item(NamedTuple):
    """An audit record or, if ``fields`` is None, a marker for the end of a replica's page."""

    at: str
    replica: str
    page_token: str
    fields: dict[str, Any] | None = None


@router.get("")
async def show_log(
    request: Request, console: CurrentStaffConsole, session: CurrentSession, search: Annotated[_Search, Query()]
) -> Response:
    """Show a page of records, newest first."""
    tokens = dict(each.partition(":")[::2] for each in search.before) or dict.fromkeys(console.replicas, "")
    if not tokens.keys() <= console.replicas.keys():
        raise InvalidArgument(
            "this link refers to a replica that the gateway does not have; start from the first page"
        )

    async def fetch(name: str) -> pb.SearchAuditLogResponse | None:
        query = pb.SearchAuditLogRequest(
            user=search.user, action=search.action, page_size=_PAGE_SIZE, page_token=tokens[name]
        )
        at_replica = replace(console, gateway=console.replicas[name])
        try:
            return await session.call(at_replica, query, deadlines.slow_call_s)
        except Unavailable, OutcomeUnknown:
            return None

    results = dict(zip(tokens, await asyncio.gather(*map(fetch, tokens)), strict=True))
    pages = {name: each for name, each in results.items() if each is not None}
    if not pages:
        raise Unavailable("the gateway is unavailable, so its audit log cannot be read")
    missing = {name: token for name, token in tokens.items() if name not in pages}
    records, older = merge_pages(pages, _PAGE_SIZE)
    filters = {"user": search.user, "action": search.action}
    before = [f"{name}:{token}" for name, token in (older | missing).items()]
    return page(
        request,
        "audit_log.html.j2",
        search=search,
        records=records,
        missing=missing,
        has_replicas=len(console.replicas) > 1,
        first_query=urlencode(filters),
        next_query=older and urlencode(filters | {"before": before}, doseq=True),
    )


def merge_pages(pages: Mapping[str, pb.SearchAuditLogResponse], size: int) -> tuple[list[_Item], dict[str, str]]:
    """Merge the replicas' pages, and return up to ``size`` of the newest records and the next page tokens.

    There is a token for each replica that has more records. The result stops as soon as any replica's page is
    exhausted, because that replica's next record may be newer than the remaining records of the others.
    """
    streams = []
    for name, response in pages.items():
        parsed = [(json.loads(each.json), each.page_token) for each in response.records]
        streams.append([_Item(fields["at"], name, token, fields) for fields, token in parsed])
        if response.next_page_token:
            streams[-1].append(_Item(response.searched_back_to, name, response.next_page_token))
    records: list[_Item] = []
    older: dict[str, str] = {}
    for item in heapq.merge(*streams, key=lambda item: item.at, reverse=True):
        if older or item.fields is None or len(records) == size:
            older.setdefault(item.replica, item.page_token)
        else:
            records.append(item)
    return records, older
