"""Accounts are opened and compared with the file in parts, so that a bank with a million keeps paying."""

import json

import pytest

from nodes.bank import provisioning as accounts_file
from nodes.bank import provisioning as opening
from nodes.bank.provisioning import AccountsDiffer, Opener, parse_part, split_accounts
from nodes.common.errors import ConfigError
from nodes.storage.sqlite.bank import BankStore

MANY = {f"user-{number}": number % 3 for number in range(1_000)}


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(accounts_file, "_PART_LENGTH", 1_000)
    return tmp_path / "HDFC.accounts.json"


@pytest.fixture
def store(tmp_path):
    store = BankStore.open(tmp_path / "HDFC.db", "HDFC")
    yield store
    store.close()


@pytest.fixture
def opener(path, store):
    return Opener(path, store)


def write(path, accounts, currency="INR"):
    path.write_text(json.dumps({"currency": currency, "accounts": accounts}, indent=2) + "\n")
    return split_accounts(path)


@pytest.mark.parametrize("indent", [2, None])
@pytest.mark.parametrize("accounts", [MANY, {"alice": 5}, {}])
def test_the_parts_together_contain_the_whole_file(path, accounts, indent):
    path.write_text(json.dumps({"currency": "INR", "accounts": accounts}, indent=indent))
    parts = [parse_part(path, part) for part in split_accounts(path)]
    assert {part.currency for part in parts} == {"INR"}
    assert {user: minor for part in parts for user, minor in part.opening_minor.items()} == accounts
    assert max(len(part.opening_minor) for part in parts) < 100


def test_a_file_in_another_layout_is_one_part(path):
    path.write_text(json.dumps({"accounts": MANY, "currency": "INR"}))
    assert [parse_part(path, part) for part in split_accounts(path)] == [("INR", MANY)]


def test_new_accounts_are_opened_in_many_steps_and_only_once(path, store, opener):
    opened = list(opener.open_new(write(path, MANY)))
    assert sum(opened) == store.count_customers() == len(MANY)
    assert max(opened) < 100
    assert sum(opener.open_new(write(path, {**MANY, "carol": 7}))) == 1
    assert store.load_account("carol").posted == 7
    assert store.check_ledger() == []


def test_an_unchanged_part_is_not_read_again(path, opener, monkeypatch):
    parts = write(path, MANY)
    list(opener.open_new(parts))
    list(opener.compare(parts))
    looked_at = []
    monkeypatch.setattr(opening, "parse_part", lambda path, part: looked_at.append(part) or parse_part(path, part))
    parts = write(path, {**MANY, "carol": 7})
    list(opener.open_new(parts))
    list(opener.compare(parts))
    assert set(looked_at) == {parts[-1]}


@pytest.mark.parametrize(
    ("last", "said"),
    [({"Zoe": 1}, "'Zoe' cannot name a user"), ({"zoe": 2**63 - 1}, "add up to more than a ledger can hold")],
)
def test_a_mistake_in_the_last_part_keeps_all_accounts_from_being_opened(path, store, opener, last, said):
    with pytest.raises(ConfigError, match=said):
        list(opener.open_new(write(path, {**MANY, **last})))
    assert store.count_customers() == 0


def test_invalid_json_is_reported_with_its_line_in_the_file(path, opener):
    write(path, MANY)
    path.write_text(path.read_text().replace('"user-900": 0', '"user-900" 0'))
    with pytest.raises(ConfigError, match="line 904"):
        list(opener.open_new(split_accounts(path)))


def test_a_changed_opening_balance_is_reported_until_it_is_restored(path, opener):
    list(opener.open_new(write(path, MANY)))
    for _ in range(2):
        with pytest.raises(AccountsDiffer, match=r"user-900 was opened with 0.00 INR, but .* says 0.05"):
            list(opener.compare(write(path, {**MANY, "user-900": 5})))
    list(opener.compare(write(path, MANY)))


def test_a_removed_account_that_was_opened_with_money_is_reported_until_it_is_restored(path, opener):
    list(opener.open_new(write(path, MANY)))
    rest = {user: minor for user, minor in MANY.items() if user not in ("user-900", "user-901")}
    for _ in range(2):
        parts = write(path, rest)
        list(opener.open_new(parts))
        with pytest.raises(AccountsDiffer, match=r"user-901 was opened with 0.01 INR, but is not in users.json"):
            list(opener.compare(parts))
    parts = write(path, {**rest, "user-901": 1})
    list(opener.open_new(parts))
    list(opener.compare(parts))


def test_no_account_is_opened_in_another_currency_than_the_existing_ones(path, store, opener):
    list(opener.open_new(write(path, {"alice": 5})))
    with pytest.raises(AccountsDiffer, match=r"are in INR, but cluster\.yaml says EUR"):
        list(opener.open_new(write(path, {"alice": 5, "bob": 5}, "EUR")))
    assert store.count_customers() == 1
