"""Refunds and authorizations through the shell and the asyncio client. The guide tests the ordinary cases."""

import asyncio
from datetime import timedelta

import pytest

import interbank
from interbank.names import payment_id_from_key, transaction_id_from_key
from tests.support.running_cluster import run_lines
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.ci
def test_a_payers_key_finds_nothing_for_the_payee_and_a_repeated_refund_returns_nothing_more(cluster):
    for user in ("alice", "charlie"):
        cluster.shell(user, "pay bob@HDFC 10 from ICICI id shared")
    of_alice, of_charlie = (transaction_id_from_key("shared", user) for user in ("alice", "charlie"))
    refund, shared_uuid = f"refund {of_charlie} id back", payment_id_from_key("shared")
    lines = (
        f"refund {of_alice} id again",
        f"refund {of_alice} id a",
        f"refund {shared_uuid} id b",
        "refund shared of alice id c",
    )
    code, (first, again, other, nothing_left, by_uuid, unknown, conflict, original) = run_lines(
        cluster, "bob", refund, refund, *lines, f"refund {of_charlie} 1 id back", "payment back"
    )
    assert code == 3
    assert (first["payment"]["payee_account"], first["payment"]["amount_minor"]) == ("charlie@ICICI", 1000)
    assert again["payment"] == first["payment"] | {"replayed": True}
    assert (other["payment"]["state"], nothing_left["payment"]["reason"]) == ("committed", "exceeds_refundable")
    assert f"bob has no payment {shared_uuid}" in by_uuid["error"]
    assert "a key finds only the transactions that you ordered" in unknown["error"]
    assert "idempotency key of another payment" in conflict["error"]
    assert original["payments"][0]["original_transaction_id"] == of_charlie


@pytest.mark.ci
def test_the_payer_cannot_void_an_authorization_and_gets_it_back_when_it_expires(cluster):
    lines = (
        "authorize bob@HDFC 7 from SBI id long",
        "authorize bob@HDFC 5 from SBI for 1s id short",
        "void long id v",
    )
    code, (*_, void) = run_lines(cluster, "alice", *lines)
    assert (code, void["error"]) == (1, "only the payee of a transaction may void it")
    wait_until(lambda: "(₹7.00 reserved)" in cluster.shell("alice", "balance SBI"), "one has expired")
    short = transaction_id_from_key("short", "alice")
    shown = cluster.shell("bob", f"payment {short}", f"capture {short}", expect=3)
    assert "authorized ₹5.00, expired\nExpired by " in shown
    assert "Not captured: the reservation has expired (ask the payer" in shown


@pytest.mark.ci
async def test_concurrent_refunds_of_the_asyncio_client_return_only_what_it_captured(cluster):
    options = f"localhost:{cluster.gateway_port}", cluster.folder / "certs", "shell"
    async with interbank.AsyncClient(*options) as alice, interbank.AsyncClient(*options) as bob:
        await alice.login("alice", "alice123")
        await bob.login("bob", "bob123")
        terms = "alice@ICICI", "bob@HDFC", "10", "INR"
        kept, dropped = [await alice.authorize(*terms, duration=timedelta(hours=1)) for _ in range(2)]
        assert (await bob.void(dropped.transaction_id)).outcome == "committed"
        assert (await bob.capture(kept.transaction_id, "7", "INR")).released_minor == 300
        refunds = await asyncio.gather(*(bob.refund(kept.transaction_id, amount_minor=200) for _ in range(6)))
        assert sum(each.moved_minor for each in refunds) == 600
        assert (await alice.payment(kept.payment_id)).refunded_minor == 600


def test_a_refund_is_not_queued_while_the_gateway_is_down(cluster):
    cluster.shell("alice", "pay bob@HDFC 3 from ICICI id late")
    cluster.run("down")
    refund = f"refund {transaction_id_from_key('late', 'alice')}"
    done = cluster.run("shell", "-u", "bob", "--wait=1ms", "-e", refund, password="bob123", expect=1)
    assert "This attempt was not started. It is not queued: repeat the line with `id " in done.stderr
    cluster.run("up")
    assert "Refunded ₹3.00" in cluster.shell("bob", f"{refund} {done.stderr.split('`')[-2]}")
