"""Accounts are validated, opened once, and verified against the ledger."""

import json

import pytest

from nodes.bank import provisioning
from nodes.bank.provisioning import AccountsMismatch, load_accounts, open_accounts, verify_openings
from nodes.bank.service import BankService
from nodes.common.errors import ConfigError
from tests.support.banks import open_bank

MANY = {f"user-{number}": number % 3 for number in range(1_000)}


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(provisioning, "_ACCOUNTS_PER_STEP", 50)
    return tmp_path / "HDFC.accounts.json"


@pytest.fixture
async def state(tmp_path):
    return await open_bank(tmp_path)


def write(path, accounts, currency="INR"):
    path.write_text(json.dumps({"currency": currency, "accounts": accounts}) + "\n")
    return load_accounts(path)


async def reload(engine, accounts):
    """Open and verify accounts; return how many were opened."""
    opened = sum([count async for count in open_accounts(engine, accounts)])
    async for _ in verify_openings(engine, accounts):
        pass
    return opened


def test_opening_balances_are_loaded(path):
    write(path, {"alice": 500000, "bob": 0})
    assert load_accounts(path) == ("INR", {"alice": 500000, "bob": 0})


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "cannot read"),
        ("{", "truncated"),
        pytest.param('{"accounts": {"alice": ' + "[" * 100_000, "recursion", id="deep"),
        ([], "Expected `object`"),
        ({"currency": "INR"}, "missing required field `accounts`"),
        ({"currency": "INR", "accounts": {}, "extra": 1}, "unknown field `extra`"),
        ({"currency": ["INR"], "accounts": {}}, r"at `\$.currency`"),
        ({"currency": "ZZZ", "accounts": {}}, "currency: 'ZZZ' is not an ISO 4217 code"),
        ({"currency": "INR", "accounts": []}, r"at `\$.accounts`"),
        ({"currency": "INR", "accounts": {"Alice": 1}}, "'Alice' is not a valid user name"),
        ({"currency": "INR", "accounts": {"alice": 1.5}}, "accounts.alice: "),
        ({"currency": "INR", "accounts": {"alice": True}}, "accounts.alice: "),
        ({"currency": "INR", "accounts": {"alice": -1}}, "accounts.alice: "),
        ({"currency": "INR", "accounts": {"alice": 2**63 - 1, "bob": 1}}, "add up to more"),
    ],
)
def test_an_error_names_the_file_and_the_field(path, content, message):
    if content is not None:
        path.write_text(content if isinstance(content, str) else json.dumps(content))
    with pytest.raises(ConfigError, match=message) as caught:
        load_accounts(path)
    assert path.name in str(caught.value)


async def test_new_accounts_are_opened_in_small_steps_and_only_once(path, engine, state):
    opened = [count async for count in open_accounts(engine, write(path, MANY))]
    assert sum(opened) == await state.store.count_customers() == len(MANY)
    assert max(opened) < 100
    assert await reload(engine, write(path, {**MANY, "carol": 7})) == 1
    assert [account.posted for account in await state.store.load_accounts(["carol"])] == [7]
    totals = await BankService("HDFC", engine, None).GetTotals(None, None)
    assert (totals.totals[0].paid_in_minor, totals.discrepancies) == (sum(MANY.values()) + 7, [])


@pytest.mark.parametrize(
    ("accounts", "message"),
    [
        (MANY | {"user-900": 5}, r"user-900 was opened with 0.00 INR, but users.json has 0.05"),
        (MANY | {"user-901": 0}, r"user-901 was opened with 0.01 INR, but users.json has 0.00"),
        ({user: minor for user, minor in MANY.items() if user != "user-901"}, r"user-901 .* no such account"),
    ],
    ids=["raised", "lowered", "removed"],
)
async def test_an_edited_opening_balance_is_reported_until_it_is_restored(path, engine, accounts, message):
    await reload(engine, write(path, MANY))
    for _ in range(2):
        with pytest.raises(AccountsMismatch, match=message):
            await reload(engine, write(path, accounts))
    await reload(engine, write(path, MANY))


async def test_no_account_is_opened_in_a_second_currency(path, engine, state):
    await reload(engine, write(path, {"alice": 5}))
    with pytest.raises(AccountsMismatch, match=r"are in INR, but cluster\.yaml has EUR"):
        await reload(engine, write(path, {"alice": 5, "bob": 5}, "EUR"))
    assert await state.store.count_customers() == 1
