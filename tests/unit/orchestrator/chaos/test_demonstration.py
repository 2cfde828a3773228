"""The demonstration takes the first suitable banks and customers of the files, or says what is missing."""

import json

import pytest
from click.testing import CliRunner

from nodes.security.passwords import hash_password
from orchestrator.chaos.demonstration import Cast, Demonstration, draw, find_cast
from orchestrator.cli.demo import demo
from orchestrator.config.cluster_yaml import load_config
from orchestrator.output.errors import CommandError
from orchestrator.supervisor import up
from tests.unit.orchestrator.described import node

HASH = hash_password("secret")
ALICE = ("alice", "customer", {"AXIS": "500.00", "KOTAK": "1.00"})
BOB = ("bob", "customer", {"KOTAK": "0.00"})


def cast(folder, banks, *users):
    lines = [f"  {bank}: {{address: localhost:{at}}}" for at, bank in enumerate(banks, 1001)]
    (folder / "cluster.yaml").write_text("\n".join(["banks:", *lines, ""]))
    known = [
        {"name": name, "role": role, "password_hash": HASH, "accounts": accounts} for name, role, accounts in users
    ]
    (folder / "users.json").write_text(json.dumps({"users": known}))
    return find_cast(load_config(folder / "cluster.yaml"))


@pytest.mark.parametrize(
    ("users", "wanted"),
    [
        ((ALICE, BOB), Cast("alice", "AXIS", "bob", "KOTAK")),
        ((BOB, ALICE), Cast("alice", "AXIS", "bob", "KOTAK")),
        ((ALICE,), Cast("alice", "AXIS", "alice", "KOTAK")),
        ((("poor", "customer", {"AXIS": "99.99"}), ALICE, BOB), Cast("alice", "AXIS", "bob", "KOTAK")),
        ((("dave", "operator", {"AXIS": "500.00"}), ALICE, BOB), Cast("alice", "AXIS", "bob", "KOTAK")),
    ],
    ids=["in order", "in another order", "alone", "one is too poor", "an operator pays nobody"],
)
def test_the_first_suitable_customers_pay_from_the_first_bank_to_the_second(tmp_path, users, wanted):
    assert cast(tmp_path, ("AXIS", "KOTAK", "SBI"), *users) == wanted


@pytest.mark.parametrize(
    ("banks", "users", "said"),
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
def test_a_missing_bank_balance_or_account_is_named(tmp_path, banks, users, said):
    with pytest.raises(CommandError) as refused:
        cast(tmp_path, banks, *users)
    assert str(refused.value) == said


def test_a_cluster_of_one_bank_is_refused_before_anything_starts(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks:\n  AXIS: {address: localhost:1001}\n")
    refused = CliRunner().invoke(demo, ["--file", str(tmp_path / "cluster.yaml")])
    assert str(refused.exception).startswith("the demo needs two banks")
    assert [path.name for path in tmp_path.iterdir()] == ["cluster.yaml"]


def test_a_warning_in_a_cluster_whose_nodes_all_serve_does_not_stop_the_demo(tmp_path, monkeypatch):
    cast(tmp_path, ("AXIS", "KOTAK"), ALICE, BOB)
    nodes = [node("gateway"), node("AXIS", warnings=["an account is not in users.json"]), node("KOTAK")]
    monkeypatch.setattr(up, "bring_up", lambda *_: (nodes, False))
    monkeypatch.setattr(Demonstration, "run", lambda _: None)
    done = CliRunner().invoke(demo, ["--file", str(tmp_path / "cluster.yaml")])
    assert (done.exit_code, done.output) == (0, "")


def test_the_drawing_is_aligned_for_names_of_any_length():
    for names in (("alice", "HDFC", "bob", "ICICI"), ("al", "B1", "bo", "ABANKOFLONGNAME")):
        lines = draw(Cast(*names), "committed").splitlines()
        bars = [[at for at, letter in enumerate(line) if letter in "│├└┴"] for line in lines[2:]]
        assert bars[0] == bars[2] == bars[3]
        assert bars[1] == bars[0][:1]
