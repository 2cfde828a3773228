"""How the gateway resolves the accounts of a payment file, and makes sure that the file is paid only once."""

import asyncio
from datetime import datetime, timedelta
from functools import partial
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

from interbank.file_registration import file_payment_id
from interbank.v1.file_pb2 import ResolveAccountsRequest
from nodes.core.users.banks import Bank
from nodes.gateway.services.payments.files import FileService
from nodes.rpc.errors import RpcError
from tests.support.gateway.administered import BANKS, entry
from tests.support.gateway.calling import assert_fields, payment


async def register(services, user, name, content=b"c", payments=b"p", **options):
    """Return "new", "replayed", or the field for which the file is refused."""
    hashes = {"sha256": content * 32, "payments_sha256": payments * 32}
    try:
        response = await services.call(user, "RegisterFile", name=name, count=1, **hashes, **options)
    except RpcError as error:
        return error.violations[0][0]
    return "replayed" if response.replayed else "new"


async def test_a_name_keeps_its_content_and_the_same_payments_need_force_under_another_name(services):
    for user, name, options, expected in [
        ("alice", "", {}, "name"),
        ("alice", "a", {"content": b""}, "sha256"),
        ("alice", "a", {"content": b"x", "dry_run": True}, "new"),
        ("alice", "a", {}, "new"),
        ("alice", "a", {}, "replayed"),
        ("alice", "a", {"content": b"x", "force": True}, "sha256"),
        ("alice", "a", {"content": b"x", "dry_run": True}, "sha256"),
        ("alice", "b", {"content": b"x"}, "force"),
        ("alice", "b", {"payments": b"x"}, "force"),
        ("alice", "b", {"force": True}, "new"),
        ("alice", "b", {}, "replayed"),
        ("bob", "a", {"dates_sha256": b"1" * 32}, "new"),
        ("bob", "b", {"content": b"x", "dates_sha256": b"2" * 32}, "new"),
    ]:
        assert await register(services, user, name, **options) == expected, (user, name, options)


@pytest.mark.parametrize(("limit_minor", "answer"), [(1, "new"), (5, "force")])
async def test_without_its_rows_a_file_can_be_repeated_only_if_it_was_declined(services, limit_minor, answer):
    await services.gateway.change("alice", limits={"per_payment_minor": limit_minor})
    await register(services, "alice", "a")
    await services.call("alice", "Pay", **payment(payment_id=file_payment_id("alice", "a", 0)))
    assert await register(services, "alice", "b") == answer


async def test_of_concurrent_registrations_of_the_same_payments_one_succeeds_and_outlasts_a_restart(services):
    alice = await services.log_in("alice")
    submit = partial(register, services, alice)
    assert await asyncio.gather(*map(submit, "aba"), submit("a", b"x")) == ["new", "force", "replayed", "sha256"]
    await services.fail_over()
    assert await submit("a") == "replayed"


async def test_an_outcome_is_found_only_for_the_same_order_of_the_same_user(services):
    await services.call("alice", "Pay", **(order := payment()))
    orders = [order, order | {"amount_minor": 6}, order | {"payee_account": "bob@ICICI"}, payment()]
    for user, expected in ("alice", [True, False, False, False]), ("bob", [False] * 4):
        found = await services.call(user, "FindOutcomes", payments=orders)
        assert [bool(result.outcome) for result in found.results] == expected


async def test_an_account_resolves_by_name_iban_or_bic_only_if_it_exists(services):
    iban = "DE89370400440532013000"
    carol = entry("carol", accounts={"HDFC": 0}, ibans={"HDFC": iban})
    await services.gateway.apply([carol], BANKS | {"HDFC": Bank("HDFC", bic="HDFCINBBXXX")})
    known = ["Carol@hdfc", f"iban:{iban.lower()}", "carol@bic:HDFCINBB"]
    unknown = ["carol@ICICI", "zed@HDFC", "carol@bic:HDFCINBB123", f"iban:{iban[:-1]}1"]
    found = await services.call("bob", "ResolveAccounts", accounts=known + unknown)
    assert [result.account for result in found.results] == ["carol@HDFC"] * 3 + [""] * 4


@pytest.mark.slow
async def test_a_declined_payment_of_a_file_is_found_with_its_reason(services):
    order = payment(payee="nobody", payment_id=file_payment_id("alice", "wages", 1), end_to_end_id="INV-1")
    submit = partial(services.call, "alice", "RegisterFile", name="wages", sha256=bytes(32), count=2)
    assert not (await submit()).has_outcomes
    declined = await services.call("alice", "Pay", **order)
    assert (await submit()).has_outcomes
    [found] = (await services.call("alice", "FindOutcomes", payments=[order])).results
    assert_fields(found, outcome=declined.outcome, reason=declined.reason, transaction_id=declined.transaction_id)


@pytest.mark.slow
async def test_a_file_is_checked_against_the_clusters_currency_local_time_and_bics(gateway):
    registry = SimpleNamespace(banks={"HDFC": Bank("HDFC", bic="HDFCINBBXXX")})
    service = FileService(gateway.engine, gateway.audit, registry, "JPY", ZoneInfo("Asia/Tokyo"))
    found = await service.ResolveAccounts(ResolveAccountsRequest(), None)
    assert_fields(found, currency="JPY", bics={"HDFC": "HDFCINBBXXX"})
    assert datetime.fromisoformat(found.local_time).utcoffset() == timedelta(hours=9)
