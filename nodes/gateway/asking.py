"""Sends a request to several banks at once, some of which may be down."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from nodes.gateway.banks.connection import BankConnection

Answer = TypeVar("Answer")


async def ask_all(
    links: Sequence[BankConnection], ask: Callable[[BankConnection], Awaitable[Answer]]
) -> tuple[dict[str, Answer], dict[str, str]]:
    """Return the banks' answers, and the reasons of those that gave none, by name and in the order of ``links``.

    If the caller is cancelled, the requests are not: a bank cuts off clients that cancel too many calls,
    and here that client would be the gateway.
    """
    asked = await asyncio.shield(asyncio.gather(*map(ask, links), return_exceptions=True))
    answers, away = {}, {}
    for link, answer in zip(links, asked, strict=True):
        if not isinstance(answer, BaseException):
            answers[link.name] = answer
        elif isinstance(answer, ConnectionError):
            away[link.name] = str(answer)
        else:
            raise answer
    return answers, away
