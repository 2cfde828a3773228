"""The demo takes the first suitable banks and customers of the files, or says what is missing."""

import json

import pytest

from nodes.common.errors import CommandError
from nodes.security.passwords import hash_password
from orchestrator.config.cluster_yaml import load_config
from orchestrator.lab.demo import DemoConfig, choose_accounts, draw_diagram

HASH = hash_password("secret")
ALICE = ("alice", "customer", {"AXIS": "500.00", "KOTAK": "1.00"})
BOB = ("bob", "customer", {"KOTAK": "0.00"})


def choose(folder, banks, *users):
    lines = [f"  {bank}: {{address: localhost:{at}}}" for at, bank in enumerate(banks, 1001)]
    (folder / "cluster.yaml").write_text("\n".join(["banks:", *lines, ""]))
    known = [
        {"name": name, "role": role, "password_hash": HASH, "accounts": accounts} for name, role, accounts in users
    ]
    (folder / "users.json").write_text(json.dumps({"users": known}))
    return choose_accounts(load_config(folder / "cluster.yaml"))


@pytest.mark.parametrize(
    ("users", "expected"),
    [
        ((ALICE, BOB), DemoConfig("alice", "AXIS", "bob", "KOTAK")),
        ((BOB, ALICE), DemoConfig("alice", "AXIS", "bob", "KOTAK")),
        ((ALICE,), DemoConfig("alice", "AXIS", "alice", "KOTAK")),
        ((("poor", "customer", {"AXIS": "99.99"}), ALICE, BOB), DemoConfig("alice", "AXIS", "bob", "KOTAK")),
        ((("dave", "operator", {"AXIS": "500.00"}), ALICE, BOB), DemoConfig("alice", "AXIS", "bob", "KOTAK")),
    ],
    ids=["in order", "in another order", "alone", "one is too poor", "an operator pays nobody"],
)
def test_the_first_suitable_customers_pay_from_the_first_bank_to_the_second(tmp_path, users, expected):
    assert choose(tmp_path, ("AXIS", "KOTAK", "SBI"), *users) == expected


@pytest.mark.parametrize(
    ("banks", "users", "message"),
    [
        (("AXIS",), (), "the demo needs two banks on this host, and cluster.yaml has only AXIS"),
        (("AXIS", "KOTAK"), (BOB,), "no customer in users.json has ₹100.00 at AXIS"),
        (
            ("AXIS", "SBI"),
            (("alice", "customer", {"AXIS": "500.00"}),),
            "no customer in users.json has an account at SBI",
        ),
    ],
)
def test_a_missing_bank_balance_or_account_is_named(tmp_path, banks, users, message):
    with pytest.raises(CommandError) as raised:
        choose(tmp_path, banks, *users)
    assert str(raised.value) == message


def test_a_cluster_of_one_bank_is_rejected_before_anything_starts(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks:\n  AXIS: {address: localhost:1001}\n")
    assert run("demo").stderr.startswith("error: the demo needs two banks")
    assert [path.name for path in tmp_path.iterdir()] == ["cluster.yaml"]


def test_the_diagram_is_aligned_for_names_of_any_length():
    for names in (("alice", "HDFC", "bob", "ICICI"), ("al", "B1", "bo", "ABANKOFLONGNAME")):
        lines = draw_diagram(DemoConfig(*names), "committed").splitlines()
        bars = [[at for at, letter in enumerate(line) if letter in "│├└┴"] for line in lines[2:]]
        assert bars[0] == bars[2] == bars[3]
        assert bars[1] == bars[0][:1]
