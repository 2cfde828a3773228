"""Which loads are chosen, and the routes of their payments."""

import pickle
from collections import Counter
from itertools import islice, permutations
from pathlib import Path

import pytest

from interbank.tls import TlsFiles
from orchestrator.chaos.bench.loads import NAMES, Sizes, choose_loads
from orchestrator.chaos.bench.orders import Order
from orchestrator.chaos.bench.routes import circle, draw_routes


@pytest.mark.parametrize(
    ("names", "titles"),
    [
        (["one"], ["one"]),
        (["unary"], ["unary, 64 at once"]),
        (["callers"], ["callers, 128 at once"]),
        (["batch"], [f"batch, {size} a message" for size in ("64", "256", "1,024")]),
        (["many-banks", "one"], ["one", "many-banks, 1,024 a message"]),
    ],
)
def test_loads_run_in_a_fixed_order_however_they_are_named(names, titles):
    assert [load.title for load in choose_loads(names, Sizes())] == titles


def test_the_chosen_sizes_reach_the_loads():
    sizes = Sizes(callers=7, batches=(30, 20), banks=5, accounts=2000, histories=(9, 8))
    by_name = {load.name: load for load in choose_loads(NAMES, sizes)}
    assert by_name["unary"].callers == 7
    assert by_name["batch"].batch == 30  # the last of two, in ascending order
    assert by_name["hot-accounts"].batch == 30
    assert (by_name["history"].history, by_name["history"].title) == (9, "history, 30 a message, 9 before")
    assert by_name["many-accounts"].title == "many-accounts, 30 a message, 2,000 accounts"
    assert (by_name["many-banks"].banks, by_name["many-banks"].batch) == (5, 30)


def test_every_route_leads_from_the_payer_to_a_payee_at_another_bank():
    routes = list(islice(draw_routes("payer", 3, ["AA", "BB", "CC"]), 6000))
    assert {source.partition("@")[0] for source, _ in routes} == {"payer"}
    assert {target.partition("@")[0] for _, target in routes} == {"payee-0", "payee-1", "payee-2"}
    directions = Counter((source.partition("@")[2], target.partition("@")[2]) for source, target in routes)
    assert set(directions) == set(permutations(["AA", "BB", "CC"], 2))
    assert max(directions.values()) < 1.3 * min(directions.values())


def test_a_circular_route_returns_to_each_account_what_it_paid():
    own = list(islice(circle("alice", ["HDFC", "ICICI", "SBI"]), 9))
    paid, received = zip(*own, strict=True)
    assert Counter(paid) == Counter(received) == dict.fromkeys(["alice@HDFC", "alice@ICICI", "alice@SBI"], 3)
    assert own[0] == ("alice@HDFC", "alice@ICICI")


def test_an_order_can_be_pickled_and_hides_the_password():
    files = TlsFiles(Path("ca"), Path("crt"), Path("key"))
    [load] = choose_loads(["one"], Sizes())
    order = Order("localhost:1", files, ["p"], 5, ["AA", "BB"], "secret", "INR", load, warm_up_s=0.5, for_s=1.0)
    assert pickle.loads(pickle.dumps(order)) == order
    assert "secret" not in repr(order)
