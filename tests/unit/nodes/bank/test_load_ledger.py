"""A bank loads its connector, or says why not, and shows none of its secrets."""

import asyncio
import json
import sys
import threading

import pytest

from interbank.deadlines import deadlines
from nodes.bank.connector import LedgerClient, LedgerError, load_ledger
from nodes.common.errors import ConfigError
from tests.support.memory_ledger import MemoryLedger
from tests.support.timing import until

DSN = "postgresql://me:hunter2@db/core"
MODULE = """
class Talkative:
    def __init__(self, dsn, fails_at):
        self.dsn = dsn
        if fails_at == "start":
            self.accounts([])

    def accounts(self, names):
        raise OSError(f"cannot use {self.dsn}, or the password hunter2")

    transfer = transfers = accounts
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "talkative_ledger.py").write_text(MODULE)

    def load(factory="talkative_ledger:Talkative", content=None, **options):
        (tmp_path / "options.json").write_text(content or json.dumps({"dsn": DSN}))
        return load_ledger(factory, tmp_path, options, tmp_path / "options.json")

    return load


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"factory": "absent:Ledger"}, "No module named 'absent'; install that module, or put it in /"),
        ({"factory": "builtins:dict"}, "has no method transfer"),
        ({}, "missing 1 required positional argument: 'fails_at'; correct the connector or its options"),
        ({"fails_at": "start"}, "OSError: cannot use ***, or the password ***"),
        ({"content": DSN}, "options.json must contain the connector's options as a JSON object"),
        ({"dsn": "other"}, "option dsn is set twice, because it is also in"),
    ],
)
def test_a_connector_that_cannot_be_loaded_is_one_error(load, arguments, expected):
    with pytest.raises(ConfigError) as caught:
        load(**arguments)
    assert expected in str(caught.value)
    assert "hunter2" not in str(caught.value)


async def test_the_error_of_a_call_has_no_secret(load):
    with pytest.raises(LedgerError, match=r"cannot use \*\*\*, or the password \*\*\*$"):
        await load(fails_at="call").accounts(["alice"])


async def test_a_ledger_is_stalled_from_some_time_after_a_call_until_it_answers(monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 0.01)
    ledger, may_answer = MemoryLedger(), threading.Event()
    monkeypatch.setattr(ledger, "accounts", lambda _: may_answer.wait() and [])
    client = LedgerClient(ledger)
    call = asyncio.create_task(client.accounts(["alice"]))
    await until(lambda: client.is_stalled)
    may_answer.set()
    await call
    assert not client.is_stalled
