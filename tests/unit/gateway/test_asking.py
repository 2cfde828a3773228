"""Asking all banks, while some are away and the caller may leave."""

import asyncio

import pytest

from nodes.gateway.asking import ask_all


class Bank:
    """A bank that answers, fails, or takes its time."""

    def __init__(self, name, error=None):
        self.name = name
        self.error = error
        self.may_answer = asyncio.Event()
        self.ended = "not"

    async def ask(self):
        try:
            await self.may_answer.wait()
            if self.error is not None:
                raise self.error
            self.ended = "answered"
        except asyncio.CancelledError:
            self.ended = "taken back"
            raise
        return self.name.lower()


async def test_banks_that_are_away_are_named_and_the_others_answer():
    banks = [Bank("HDFC"), Bank("ICICI", ConnectionError("it is away")), Bank("SBI")]
    for bank in banks:
        bank.may_answer.set()
    assert await ask_all(banks, Bank.ask) == ({"HDFC": "hdfc", "SBI": "sbi"}, {"ICICI": "it is away"})


async def test_a_bug_in_the_gateway_is_not_mistaken_for_a_bank_that_is_away():
    bank = Bank("HDFC", ZeroDivisionError())
    bank.may_answer.set()
    with pytest.raises(ZeroDivisionError):
        await ask_all([bank], Bank.ask)


async def test_a_client_that_leaves_does_not_cancel_the_calls_to_banks():
    bank = Bank("HDFC")
    asking = asyncio.create_task(ask_all([bank], Bank.ask))
    await asyncio.sleep(0)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    bank.may_answer.set()
    await asyncio.sleep(0.01)
    assert bank.ended == "answered"
