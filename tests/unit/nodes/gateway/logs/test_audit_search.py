"""The audit log is read backwards in pages, through its archives, and the console merges those of replicas."""

import json
from unittest.mock import Mock

import pytest

from interbank.v1.operator_pb2 import SearchAuditLogRequest
from nodes.gateway.logs import audit_search
from nodes.gateway.logs.audit_search import AuditSearch
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.rpc.interceptors.base import current_call
from nodes.telemetry.archives import zstd
from nodes.web.staff.oversight.audit_log import merge_pages


def lines(numbers):
    def record(number):
        who = [{"user": "alice"}, {"user": "bob", "payee": "alice@HDFC"}, {"actor": "alice"}][number % 3]
        action = {"action": "pay"} if number % 2 else {"action": "read", "request": {"action": "pay"}}
        return {"at": f"2026-01-01T00:00:00.{number:06}Z", **who, **action, "number": number}

    return "".join(json.dumps(record(each), separators=(",", ":")) + "\n" for each in numbers).encode()


@pytest.fixture
def log(tmp_path, monkeypatch):
    """Write records 0 to 89 to a compressed archive, a plain one and the current file, with two damaged lines."""
    monkeypatch.setattr(audit_search, "_BLOCK_BYTES", 300)
    (tmp_path / f"audit.log.{10**18}.zst").write_bytes(zstd.compress(lines(range(30))))
    (tmp_path / f"audit.log.{10**18 + 1}").write_bytes(lines(range(30, 60)))
    (tmp_path / "audit.log").write_bytes(lines([0])[:-5] + b"\n" + lines(range(60, 90)) + lines([0])[:-1])
    return tmp_path / "audit.log"


async def search(log, **fields):
    return await AuditSearch(log).search(SearchAuditLogRequest(**fields))


def numbers(page):
    return [json.loads(each.json)["number"] for each in page.records]


@pytest.mark.parametrize(("page_size", "searched_bytes"), [(7, 10**6), (30, 10**6), (200, 10**6), (200, 700)])
@pytest.mark.parametrize(
    ("filters", "matches"),
    [
        ({}, lambda _: True),
        ({"user": "Alice"}, lambda number: number % 3 != 1),
        ({"action": "pay"}, lambda number: number % 2),
        ({"user": "bob", "action": "pay"}, lambda number: number % 6 == 1),
        ({"user": "ali"}, lambda _: False),
    ],
)
async def test_the_pages_have_each_match_once(log, monkeypatch, page_size, searched_bytes, filters, matches):
    monkeypatch.setattr(audit_search, "_SEARCHED_BYTES_MAX", searched_bytes)
    pages = [await search(log, page_size=page_size, **filters)]
    while token := pages[-1].next_page_token:
        pages.append(await search(log, page_size=page_size, page_token=token, **filters))
    assert [number for page in pages for number in numbers(page)] == [*filter(matches, range(89, -1, -1))]
    assert all(len(page.records) <= page_size for page in pages)
    assert all(page.records for page in pages[:-1])


@pytest.mark.parametrize(
    ("fields", "is_found"),
    [
        ({"action": "change_user", "about_user": "anna", "actor": "olga"}, True),
        ({"action": "deposit", "payer": "@UNI", "payee": "anna@UNI", "actor": "olga"}, True),
        ({"action": "withdrawal", "payer": "anna@UNI", "payee": "@UNI", "actor": "olga"}, True),
        ({"action": "assign_transfer", "account": "anna@UNI", "actor": "olga"}, True),
        ({"action": "request", "user": "olga", "request": {"name": "anna"}}, True),
        ({"action": "read", "user": "olga", "request": {"user": "anna"}}, False),
        ({"action": "deposit", "payee": "annabel@UNI", "actor": "olga", "reason": "anna"}, False),
        ({"action": "pay", "user": "bob", "payee": "anna@UNI"}, False),
    ],
)
async def test_a_members_name_finds_what_staff_have_done_to_her(tmp_path, fields, is_found):
    (log := tmp_path / "audit.log").write_text(json.dumps(fields, separators=(",", ":")) + "\n")
    assert bool((await search(log, user="anna")).records) == is_found


async def test_a_search_without_a_result_returns_its_position_before_the_call_times_out(log, monkeypatch):
    monkeypatch.setattr(audit_search, "_SEARCHED_BYTES_MAX", 700)
    current_call.set(Mock(**{"context.time_remaining.return_value": 1e-9}))
    page = await search(log, user="nobody")
    assert (numbers(page), bool(page.next_page_token)) == ([], True)


async def test_a_token_stays_valid_when_the_file_is_archived(log):
    first = await search(log, page_size=2)
    log.rename(f"{log}.{10**18 + 2}")
    log.write_bytes(lines(range(90, 150)))
    assert numbers(await search(log, page_size=2, page_token=first.next_page_token)) == [87, 86]
    assert numbers(await search(log, page_size=2, page_token=first.records[1].page_token)) == [88, 87]


async def test_an_invented_token_and_a_damaged_archive_are_errors(log):
    with pytest.raises(InvalidArgument, match="page_token"):
        await search(log, page_token="../users")
    next(log.parent.glob("*.zst")).write_bytes(b"damaged")
    with pytest.raises(FailedPrecondition, match="is damaged"):
        await search(log, page_size=200)


@pytest.mark.parametrize("searched_bytes", [10**6, 500])
async def test_the_logs_of_replicas_are_merged_in_order(tmp_path, monkeypatch, searched_bytes):
    monkeypatch.setattr(audit_search, "_SEARCHED_BYTES_MAX", searched_bytes)
    (tmp_path / "a").write_bytes(lines([*range(20), *range(45, 60)]))
    (tmp_path / "b").write_bytes(lines(range(20, 45)))
    found, tokens = [], {"a": "", "b": ""}
    while tokens:
        pages = {
            name: await search(tmp_path / name, action="pay", page_size=4, page_token=token)
            for name, token in tokens.items()
        }
        records, tokens = merge_pages(pages, 4)
        found += [each.fields["number"] for each in records]
    assert found == [*range(59, 0, -2)]
