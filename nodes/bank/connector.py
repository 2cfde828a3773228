"""Calls the connector (`interbank.connector`) of a bank with its own ledger, and validates every result.

Calls run in threads, so a slow ledger delays only the transactions that are waiting for it. The threads are
reused, so a connector can keep a database connection open in each thread.
"""

import asyncio
import json
import pkgutil
import re
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from msgspec import convert, to_builtins

from interbank.connector import Account, Answer, Connector, Posting, Transfer
from interbank.deadlines import deadlines
from interbank.money import EXPONENTS
from interbank.sanitize import escape_unprintable
from nodes.common.errors import ConfigError
from nodes.core.ledger import BALANCE_MAX
from nodes.core.own_ledger.outbox import PAGE, Follow
from nodes.core.own_ledger.participant import Call, Completion, Lookup

_THREADS_MAX = 64
"""The maximum number of connector threads. A call that never returns occupies its thread permanently."""
_QUERIES_MAX = 16
"""The maximum number of concurrent balance queries. The limit leaves threads free for payments."""
_POLL_S = 0.005
_ERROR_MAX = 200
_SECRET_MIN = 6
"""Shorter option values are not masked, because a value such as a currency would match all over a message."""
_PASSWORD = re.compile(r"://[^/@:]*:(.+)@|password\s*=\s*'?([^\s&']+)")


class LedgerError(Exception):
    """A connector call failed, timed out or returned an invalid result. It may still have taken effect."""


class LedgerClient:
    """Makes the three calls of ``connector`` and validates their results.

    A call that fails raises `LedgerError`. Any of the ``secrets`` that appears in an error message is masked.

    With ``retry``, a read that raises an exception is repeated once in the same thread. After a restart of the
    ledger, each thread finds out only in its next call that it has lost its connection.
    """

    def __init__(self, connector: Connector, secrets: Sequence[str] = ()) -> None:
        self._connector = connector
        self._secrets = secrets
        self._silent_since_s: float | None = None
        """The start time of the first call that was made since a call last returned."""
        self._idle: list[SimpleQueue[Callable[[], None]]] = []
        """The inbox of each thread that has no call."""
        self._threads = 0
        self._running = defaultdict[str, set[Future[Any]]](set)
        """The calls that have not returned yet, by method name. This includes calls that have timed out."""

    @property
    def is_transferring(self) -> bool:
        """Whether the connector is still in a call of ``transfer``, even if that has timed out."""
        return bool(self._running["transfer"])

    @property
    def is_stalled(self) -> bool:
        """Whether the ledger has left its calls unanswered for so long that a query should fail at once."""
        since_s = self._silent_since_s
        return since_s is not None and time.monotonic() - since_s > deadlines.peer_call_s

    async def complete(self, call: Call) -> Completion:
        """Make a call that the bank's state machine has requested, and return its result.

        This method does not raise `LedgerError`. A failure is reported in the ``error`` of the result. It is
        never retried here, because it tells the state machine that the ledger may have been restored.
        """
        try:
            if isinstance(call, Follow):
                return Completion(call, await self.transfers(call.after, retry=False))
            if isinstance(call, Lookup):
                return Completion(call, await self.accounts(call.names, retry=False))
            return Completion(call, await self.transfer(call))
        except LedgerError as error:
            return Completion(call, error=str(error))

    async def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        """Send the transfers to the ledger, and return one answer for each transfer, in the same order."""
        answers = await self._call("transfer", list[Answer], lambda: self._connector.transfer(list(transfers)))
        if [each.id for each in answers] != [each.id for each in transfers]:
            raise LedgerError("transfer: the answers must have the same IDs as the transfers, in the same order")
        return answers

    async def balances(self, names: Sequence[str]) -> list[Account]:
        """Like `accounts`, but for a balance query.

        The call waits while too many other balance queries are running, so the caller should apply a timeout.
        """
        while len(self._running["balances"]) >= _QUERIES_MAX:  # noqa: ASYNC110 - other threads end them
            await asyncio.sleep(_POLL_S)
        return await self.accounts(names, "balances")

    async def accounts(self, names: Sequence[str], call: str = "accounts", *, retry: bool = True) -> list[Account]:
        """Return the named accounts. Accounts that do not exist in the ledger are omitted."""
        accounts = await self._call(call, list[Account], lambda: self._connector.accounts(list(names)), retry)
        found = {each.name for each in accounts}
        if len(found) < len(accounts) or not found.issubset(names):
            raise LedgerError(
                "accounts: the result contains an account twice, or an account that was not requested"
            )
        for each in accounts:
            if (
                each.currency not in EXPONENTS
                or max(abs(each.balance_minor), abs(each.available_minor)) > BALANCE_MAX
            ):
                raise LedgerError(
                    f"accounts: the currency of {each.name} is not an ISO 4217 code, or its balance does not fit"
                    " in 64 bits"
                )
        return accounts

    async def transfers(self, after: int, *, retry: bool = True) -> list[Posting]:
        """Return a page of the transfers that the ledger has applied after the position ``after``."""
        page = await self._call("transfers", list[Posting], lambda: self._connector.transfers(after, PAGE), retry)
        positions = [after, *(each.position for each in page), BALANCE_MAX + 1]
        if len(page) > PAGE or not all(earlier < later for earlier, later in pairwise(positions)):
            raise LedgerError(
                f"transfers: expected at most {PAGE} transfers, with ascending positions above {after}"
            )
        for transfer in (each.transfer for each in page):
            texts = transfer.id, transfer.debit, transfer.credit, transfer.reference
            is_text = all(text.isascii() and text.isprintable() and 0 < len(text) <= 255 for text in texts)
            if not (is_text and transfer.currency in EXPONENTS and 0 < transfer.amount_minor <= BALANCE_MAX):
                raise LedgerError(
                    "transfers: a listed transfer has an invalid amount, currency or text field, so it cannot"
                    " have come from a bank node"
                )
        return page

    async def _call[Item](
        self, name: str, kind: type[list[Item]], function: Callable[[], object], retry: bool = False
    ) -> list[Item]:
        inbox = self._idle.pop() if self._idle else self._start_thread(name)
        result: Future[Any] = Future()
        result.set_running_or_notify_cancel()
        (running := self._running[name]).add(result)

        def invoke() -> object:
            if retry:
                with suppress(Exception):
                    return function()
            return function()

        def run() -> None:
            try:
                # Through plain values, because a dataclass does not check the types of its fields.
                outcome: object = convert(to_builtins(invoke()), kind)
            except BaseException as error:  # even sys.exit() in a connector is only a failed call
                outcome = LedgerError(f"{name}: {_describe(error, self._secrets)}")
            running.remove(result)
            self._silent_since_s = None
            self._idle.append(inbox)
            result.set_result(outcome)

        self._silent_since_s = self._silent_since_s or time.monotonic()
        inbox.put(run)
        try:
            async with asyncio.timeout(deadlines.ledger_call_s):
                outcome: list[Item] | LedgerError = await asyncio.wrap_future(result)
        except TimeoutError:
            raise LedgerError(f"{name}: no answer within {deadlines.ledger_call_s:.0f} s") from None
        if isinstance(outcome, LedgerError):
            raise outcome
        return outcome

    def _start_thread(self, name: str) -> SimpleQueue[Callable[[], None]]:
        if self._threads == _THREADS_MAX:
            raise LedgerError(f"{name}: no thread is free, because {_THREADS_MAX} earlier calls have not returned")
        inbox: SimpleQueue[Callable[[], None]] = SimpleQueue()

        def work() -> None:
            while True:
                inbox.get()()

        # A daemon, because the threads of an executor would keep the process from exiting while a call hangs.
        threading.Thread(target=work, name="connector", daemon=True).start()
        self._threads += 1
        return inbox


def load_ledger(factory: str, folder: Path | None, options: dict[str, str], file: Path | None) -> LedgerClient:
    """Create a connector by calling ``factory``, and return a client for it.

    ``factory`` has the form ``module:name``. The module is either installed or in the directory ``folder``. The
    factory receives the ``options`` and the JSON object in ``file`` as keyword arguments, and should not connect
    to the ledger yet. Raises `ConfigError` if the connector cannot be loaded.
    """
    private = _read_options(file) if file else {}
    if twice := sorted(options.keys() & private.keys()):
        raise ConfigError(
            f"the connector option {twice[0]} is set twice, because it is also in {file}: remove one of the two"
        )
    secrets = _find_secrets(private)
    if folder:
        sys.path.append(str(folder.absolute()))  # last, so that no file there can replace an installed module
    try:
        connector: Connector = pkgutil.resolve_name(factory)(**options, **private)
    except (Exception, SystemExit) as error:
        remedy = "correct the connector or its options"
        if isinstance(error, ModuleNotFoundError):
            remedy = "install that module" + (f", or put it in {folder.absolute()}" if folder else "")
        raise ConfigError(f"cannot load the connector {factory}: {_describe(error, secrets)}; {remedy}") from None
    for call in ("transfer", "accounts", "transfers"):
        if not callable(getattr(connector, call, None)):
            raise ConfigError(f"the connector {factory} has no method {call}: see docs/how-to/own-ledger.md")
    return LedgerClient(connector, secrets)


def _read_options(file: Path) -> dict[str, Any]:
    try:
        options = json.loads(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot read the connector's options in {file.absolute()}: {error.strerror}") from None
    except ValueError:
        options = None
    if not isinstance(options, dict):
        raise ConfigError(
            f'{file} must contain the connector\'s options as a JSON object, such as {{"dsn": "..."}}'
        )
    return options


def _find_secrets(value: object) -> list[str]:
    """Return the texts in a JSON value, each followed by any password in it, which a driver may quote alone."""
    if isinstance(value, dict | list):
        parts = value.values() if isinstance(value, dict) else value
        return [secret for part in parts for secret in _find_secrets(part)]
    if not isinstance(value, str) or len(value) < _SECRET_MIN:
        return []
    return [value, *("".join(groups) for groups in _PASSWORD.findall(value))]


def _describe(error: BaseException, secrets: Sequence[str]) -> str:
    text = str(error)
    for secret in secrets:
        text = text.replace(secret, "***")
    return escape_unprintable(f"{type(error).__name__}: {text}"[:_ERROR_MAX])
