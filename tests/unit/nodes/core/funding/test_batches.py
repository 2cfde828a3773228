"""What a run of a batch would do with each row of one account, given the gateway's records."""

import pytest

from nodes.core.funding.batches import Batch, Progress, Row
from nodes.core.models import Decision, Kind, Outcome, Reason, Transaction

ALL = 0
"""The amount of a row that withdraws the whole balance."""


def paid(amount_minor, user="bob", kind=Kind.WITHDRAWAL, outcome=Outcome.COMMITTED):
    payer, payee = (user, "") if kind is Kind.WITHDRAWAL else ("", user)
    transaction = Transaction(bytes(16), payer, "HDFC", payee, "HDFC", amount_minor, "INR", "why", kind)
    return Decision(1, 1, transaction, outcome, Reason.NONE, 0, 0)


def declined(amount_minor):
    return paid(amount_minor, outcome=Outcome.DECLINED)


def match(rows, attempts, outcomes):
    batch = Batch(Kind.WITHDRAWAL, "key", "INR")
    for row in rows:
        batch.add(Progress(row))
    batch.match("bob@HDFC", attempts, outcomes)
    return batch


# A row is an amount, or a row ID and an amount. Its result is its case and its amount, with "again" after a decline.
# fmt: off
CASES = [
    # claim                                    rows                  the batch's attempts            outcomes of row IDs                 results
    ("a new row is ordered",                   [5],                  [],                             {},                                 ["LEFT 5"]),
    ("a completed row is skipped",             [5],                  [paid(5)],                      {},                                 ["MATCHED 5"]),
    ("the order of the rows is irrelevant",    [7, 9, 5],            [paid(5), paid(7)],             {},                                 ["MATCHED 7", "LEFT 9", "MATCHED 5"]),
    ("a transaction completes only one row",   [5, 5],               [paid(5)],                      {},                                 ["MATCHED 5", "LEFT 5"]),
    ("a declined row is ordered again",        [5, 7],               [declined(5)],                  {},                                 ["LEFT 5 again", "LEFT 7"]),
    ("a decline does not hide a commit",       [5],                  [paid(5), declined(5)],         {},                                 ["MATCHED 5"]),
    ("an edited row is refused",               [6, 7],               [paid(5)],                      {},                                 ["CHANGED 6", "LEFT 7"]),
    ("a removed row blocks no completed row",  [5],                  [paid(5), paid(7)],             {},                                 ["MATCHED 5"]),
    ("another account does not count",         [5],                  [paid(5, "eve")],               {},                                 ["LEFT 5"]),
    ("another kind does not count",            [5],                  [paid(5, kind=Kind.DEPOSIT)],   {},                                 ["LEFT 5"]),
    ("a new whole balance is ordered",         [ALL],                [declined(5)],                  {},                                 ["LEFT 0"]),
    ("a whole balance is paid once",           [ALL],                [paid(5), paid(7)],             {},                                 ["MATCHED 12"]),
    ("a whole balance must be the only row",   [5, ALL],             [paid(5)],                      {},                                 ["AMBIGUOUS 5", "LEFT 0"]),
    ("a committed ID is skipped",              [("a", 5)],           [],                             {"a": paid(5)},                     ["DONE 5"]),
    ("an ID reveals a whole balance",          [("a", ALL), ("b", 7)], [],                           {"a": paid(5)},                     ["DONE 5", "LEFT 7"]),
    ("an ID is bound to its amount",           [("a", 6)],           [paid(6)],                      {"a": paid(5)},                     ["ID_TAKEN 6"]),
    ("an ID is bound to its account",          [("a", 5)],           [],                             {"a": paid(5, "eve")},              ["ID_TAKEN 5"]),
    ("an ID is bound to its kind",             [("a", 5)],           [],                             {"a": paid(5, kind=Kind.DEPOSIT)},  ["ID_TAKEN 5"]),
    ("a declined ID is ordered again",         [("a", 5)],           [],                             {"a": declined(5)},                 ["LEFT 5 again"]),
    ("a declined ID is free for a correction", [("a", 6)],           [],                             {"a": declined(5)},                 ["LEFT 6"]),
    ("a batch may have begun without IDs",     [("a", 5), ("b", 5)], [paid(5)],                      {"a": paid(5)},                     ["DONE 5", "MATCHED 5"]),
]
# fmt: on


@pytest.mark.parametrize(
    ("rows", "attempts", "outcomes", "expected"), [pytest.param(*case[1:], id=case[0]) for case in CASES]
)
def test_the_records_decide_each_row(rows, attempts, outcomes, expected):
    rows = [row if isinstance(row, tuple) else ("", row) for row in rows]
    batch = match([Row("bob@HDFC", amount, "why", row_id) for row_id, amount in rows], attempts, outcomes)
    assert expected == [
        f"{it.case.name} {it.row.amount_minor}" + " again" * bool(it.is_left and it.decision) for it in batch.rows
    ]
    assert [it.is_left for it in batch.rows] == [result.startswith("LEFT") for result in expected]
    assert [it.is_done for it in batch.rows] == [result.startswith(("DONE", "MATCHED")) for result in expected]


@pytest.mark.parametrize(("amount_minor", "warnings"), [(5, 1), (ALL, 0)])
def test_a_transaction_that_completes_no_row_causes_a_warning(amount_minor, warnings):
    batch = match([Row("bob@HDFC", amount_minor, "why")], [paid(5), paid(7)], {})
    assert len(batch.list_warnings()) == warnings
