"""Accounts are validated, opened and verified in chunks, so that a bank with a million keeps serving."""

import json

import pytest

from nodes.bank import provisioning
from nodes.bank.provisioning import AccountsMismatch, Provisioner, load_accounts, parse_chunk, read_chunks
from nodes.common.errors import ConfigError
from tests.support.databases import make_bank_store

MANY = {f"user-{number}": number % 3 for number in range(1_000)}


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(provisioning, "_CHUNK_CHARS", 1_000)
    return tmp_path / "HDFC.accounts.json"


@pytest.fixture
def store():
    return make_bank_store()


@pytest.fixture
def provisioner(path, store):
    return Provisioner(path, store)


def write(path, accounts, currency="INR", indent=2):
    path.write_text(json.dumps({"currency": currency, "accounts": accounts}, indent=indent) + "\n")
    return read_chunks(path)


def reload(provisioner, chunks):
    """Open and verify accounts; return how many were opened."""
    opened = sum(provisioner.open_accounts(chunks))
    list(provisioner.verify(chunks))
    return opened


def test_opening_balances_are_loaded(path):
    write(path, {"alice": 500000, "bob": 0})
    assert load_accounts(path) == ("INR", {"alice": 500000, "bob": 0})


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "does not exist"),
        ("{", "Invalid JSON"),
        pytest.param("[" * 100_000, "Invalid JSON", id="deep"),
        ([], "should be an object"),
        ({"currency": "INR"}, "accounts: Field required"),
        ({"currency": "INR", "accounts": {}, "extra": 1}, "extra: "),
        ({"currency": ["INR"], "accounts": {}}, "currency: "),
        ({"currency": "ZZZ", "accounts": {}}, "currency: 'ZZZ' is not an ISO 4217 code"),
        ({"currency": "INR", "accounts": []}, "accounts: "),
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


@pytest.mark.parametrize("indent", [2, None])
@pytest.mark.parametrize("accounts", [MANY, {"alice": 5}, {}])
def test_the_chunks_together_contain_the_whole_file(path, accounts, indent):
    chunks = [parse_chunk(path, chunk) for chunk in write(path, accounts, indent=indent)]
    assert {chunk.currency for chunk in chunks} == {"INR"}
    assert {user: minor for chunk in chunks for user, minor in chunk.opening_minor.items()} == accounts
    assert max(len(chunk.opening_minor) for chunk in chunks) < 100


def test_a_file_in_another_layout_is_one_chunk(path):
    path.write_text(json.dumps({"accounts": MANY, "currency": "INR"}))
    assert [parse_chunk(path, chunk) for chunk in read_chunks(path)] == [("INR", MANY)]


def test_new_accounts_are_opened_in_small_steps_and_only_once(path, store, provisioner):
    opened = list(provisioner.open_accounts(write(path, MANY)))
    assert sum(opened) == store.count_customers() == len(MANY)
    assert max(opened) < 100
    assert reload(provisioner, write(path, {**MANY, "carol": 7})) == 1
    assert store.load_account("carol").posted == 7
    assert store.check_ledger() == []


def test_an_unchanged_chunk_is_not_parsed_again(path, provisioner, monkeypatch):
    reload(provisioner, write(path, MANY))
    parsed = set()
    monkeypatch.setattr(
        provisioning, "parse_chunk", lambda _, chunk: parsed.add(chunk) or parse_chunk(path, chunk)
    )
    chunks = write(path, {**MANY, "carol": 7})
    reload(provisioner, chunks)
    assert parsed == {chunks[-1]}


@pytest.mark.parametrize(("last", "message"), [({"Zoe": 1}, "'Zoe'"), ({"zoe": 2**63 - 1}, "add up to more")])
def test_an_error_in_the_last_chunk_opens_no_account(path, store, provisioner, last, message):
    with pytest.raises(ConfigError, match=message):
        reload(provisioner, write(path, MANY | last))
    assert store.count_customers() == 0


def test_invalid_json_is_reported_with_its_line_in_the_whole_file(path, provisioner):
    write(path, MANY)
    path.write_text(path.read_text().replace('"user-900": 0', '"user-900" 0'))
    with pytest.raises(ConfigError, match="line 904"):
        reload(provisioner, read_chunks(path))


@pytest.mark.parametrize(
    ("accounts", "message"),
    [
        (MANY | {"user-900": 5}, r"user-900 was opened with 0.00 INR, but users.json has 0.05"),
        (MANY | {"user-901": 0}, r"user-901 was opened with 0.01 INR, but users.json has 0.00"),
        ({user: minor for user, minor in MANY.items() if user != "user-901"}, r"user-901 .* is not in users.json"),
    ],
    ids=["raised", "lowered", "removed"],
)
def test_an_edited_opening_balance_is_reported_until_it_is_restored(path, provisioner, accounts, message):
    reload(provisioner, write(path, MANY))
    for _ in range(2):
        with pytest.raises(AccountsMismatch, match=message):
            reload(provisioner, write(path, accounts))
    reload(provisioner, write(path, MANY))


def test_no_account_is_opened_in_a_second_currency(path, store, provisioner):
    reload(provisioner, write(path, {"alice": 5}))
    with pytest.raises(AccountsMismatch, match=r"are in INR, but cluster\.yaml has EUR"):
        reload(provisioner, write(path, {"alice": 5, "bob": 5}, "EUR"))
    assert store.count_customers() == 1
