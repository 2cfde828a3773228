import json

import pytest

from nodes.bank.provisioning import OpeningAccounts, load_accounts, require_unchanged
from nodes.common.errors import ConfigError


def load(tmp_path, content):
    path = tmp_path / "HDFC.accounts.json"
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return load_accounts(path)


def test_opening_balances_are_read(tmp_path):
    loaded = load(tmp_path, {"currency": "INR", "accounts": {"alice": 500000, "bob": 0}})
    assert loaded == ("INR", {"alice": 500000, "bob": 0})


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("{", "not JSON"),
        ("[" * 100_000, "not JSON"),
        ({"currency": ["INR"], "accounts": {}}, "not a known ISO 4217 code"),
        ([], "exactly the keys"),
        ({"currency": "INR"}, "exactly the keys"),
        ({"currency": "XXX", "accounts": {}}, "currency: 'XXX'"),
        ({"currency": "INR", "accounts": []}, "accounts: must be an object"),
        ({"currency": "INR", "accounts": {"Alice": 1}}, "'Alice' cannot name a user"),
        ({"currency": "INR", "accounts": {"alice": 1.5}}, "accounts.alice: must be a whole number"),
        ({"currency": "INR", "accounts": {"alice": True}}, "accounts.alice: must be a whole number"),
        ({"currency": "INR", "accounts": {"alice": -1}}, "accounts.alice: must be a whole number"),
        ({"currency": "INR", "accounts": {"alice": 2**63 - 1, "bob": 1}}, "add up to more"),
    ],
)
def test_a_mistake_in_the_file_is_named(tmp_path, content, said):
    with pytest.raises(ConfigError, match=said) as caught:
        load(tmp_path, content)
    assert "HDFC.accounts.json" in str(caught.value)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"there is no accounts file .*nowhere.json"):
        load_accounts(tmp_path / "nowhere.json")


def test_accounts_opened_as_the_file_says_are_accepted():
    require_unchanged(OpeningAccounts("INR", {"alice": 500, "bob": 0}), {"alice": 500, "carol": 7})


@pytest.mark.parametrize(("says", "opened"), [(50_000, {"bob": 10_000}), (50_000, {}), (0, {"bob": 10_000})])
def test_an_opening_balance_that_differs_from_the_original_is_a_mistake(says, opened):
    with pytest.raises(ConfigError, match=r"account of bob was opened with .* but users.json says"):
        require_unchanged(OpeningAccounts("INR", {"bob": says}), opened)
