"""The node trusts none of a connector's answers, and outlives a connector that raises, exits or hangs."""

import asyncio
import itertools
import sys
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from interbank.connector import SUSPENSE, Account, Answer, Posting, Transfer
from interbank.deadlines import deadlines
from nodes.bank import connector
from nodes.bank.connector import LedgerClient
from nodes.core.own_ledger.outbox import PAGE, Follow
from nodes.core.own_ledger.participant import Lookup

FIRST, SECOND = (Transfer(digit * 32, "alice", SUSPENSE, 5, "INR", "a reference") for digit in "12")
ALICE = Account("alice", "INR", "active", 10, 10)
CALLS = {"transfer": [FIRST, SECOND], "accounts": Lookup(["alice", "bob"], []), "transfers": Follow(7, "g", 0, 0)}


def client_of(function):
    return LedgerClient(SimpleNamespace(**dict.fromkeys(CALLS, lambda *_: function())))


@pytest.mark.parametrize(
    ("name", "answer"),
    [
        ("transfer", (Answer(FIRST.id), Answer(SECOND.id, "declined"))),
        ("accounts", [replace(ALICE, name="bob", balance_minor=-3), ALICE]),
        ("accounts", []),
        ("transfers", [Posting(position, FIRST) for position in range(8, 8 + 2 * PAGE, 2)]),
    ],
)
async def test_an_answer_within_the_contract_is_passed_on(name, answer):
    completion = await client_of(lambda: answer).complete(CALLS[name])
    assert (completion.error, completion.result) == ("", list(answer))


NONSENSE = {
    "transfer": {
        "nothing": None,
        "text field": "applied",
        "booleans": [True, True],
        "an endless iterator": itertools.repeat(Answer(FIRST.id)),
        "too few": [Answer(FIRST.id)],
        "too many": [Answer(FIRST.id), Answer(SECOND.id)] * PAGE,
        "another order": [Answer(SECOND.id), Answer(FIRST.id)],
        "one twice": [Answer(FIRST.id)] * 2,
        "an unknown refusal": [Answer(FIRST.id), Answer(SECOND.id, "try_later")],
        "an empty refusal": [Answer(FIRST.id), Answer(SECOND.id, "")],
    },
    "accounts": {
        "a mapping": {"alice": ALICE},
        "one twice": [ALICE, ALICE],
        "an account that was not requested": [replace(ALICE, name="treasury")],
        "an unknown status": [replace(ALICE, status="dormant")],
        "an unknown currency": [replace(ALICE, currency="inr")],
        "a float": [replace(ALICE, balance_minor=10.0)],
        "a boolean": [replace(ALICE, balance_minor=True)],
        "a huge balance": [replace(ALICE, available_minor=-(2**63))],
    },
    "transfers": {
        "no positions": [FIRST],
        "the position after which it was asked": [Posting(7, FIRST)],
        "descending positions": [Posting(9, FIRST), Posting(8, SECOND)],
        "a position twice": [Posting(8, FIRST), Posting(8, SECOND)],
        "a huge position": [Posting(2**63, FIRST)],
        "too many": [Posting(8 + index, FIRST) for index in range(PAGE + 1)],
        "no amount": [Posting(8, replace(FIRST, amount_minor=0))],
        "a huge amount": [Posting(8, replace(FIRST, amount_minor=2**63))],
        "an unknown currency": [Posting(8, replace(FIRST, currency="\x1b[2J"))],
        "an escape sequence": [Posting(8, replace(FIRST, debit="\x1b[2J"))],
        "a long reference": [Posting(8, replace(FIRST, reference="x" * 256))],
    },
}


@pytest.mark.parametrize(("name", "what"), [(name, what) for name in NONSENSE for what in NONSENSE[name]])
async def test_nonsense_is_a_failed_call(name, what):
    completion = await client_of(lambda: NONSENSE[name][what]).complete(CALLS[name])
    assert completion.error.startswith(f"{name}: ")
    assert not completion.result


async def test_a_connector_that_exits_fails_its_call_with_one_short_printable_line():
    completion = await client_of(lambda: sys.exit("\x1b[2J\n" + "x" * 10_000)).complete(CALLS["transfer"])
    assert completion.error.startswith("transfer: SystemExit: ")
    assert completion.error.isprintable()
    assert len(completion.error) < 300


async def test_calls_that_hang_time_out_and_take_a_bounded_number_of_threads_until_they_return(monkeypatch):
    monkeypatch.setattr(deadlines, "ledger_call_s", 0.01)
    monkeypatch.setattr(connector, "_THREADS_MAX", 2)
    may_return = threading.Event()
    client = client_of(lambda: may_return.wait() and [])
    errors = [(await client.complete(CALLS["accounts"])).error for _ in range(3)]
    may_return.set()
    assert errors == [
        *["accounts: no answer within 0 s"] * 2,
        "accounts: no thread is free, because 2 earlier calls have not returned",
    ]
    async with asyncio.timeout(30):
        while (await client.complete(CALLS["accounts"])).error:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
