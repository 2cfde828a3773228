"""The notices about a statement's transfers count the right entries."""

from interbank.v1.bank_statement_pb2 import BankTransfer
from nodes.bank_statements.transfers import describe_early, group_transfers
from nodes.core.closed_loop.bank_transfers import State


def transfer(state, amount_minor, *, is_credit=True):
    return BankTransfer(state=state.value, entry={"amount_minor": amount_minor, "is_credit": is_credit})


def test_the_notice_about_early_entries_counts_only_the_ignored_credits_from_before_the_start():
    groups = group_transfers(
        [
            transfer(State.BEFORE_START, 300),
            transfer(State.BEFORE_START, 1250),
            transfer(State.BEFORE_START, 700, is_credit=False),
            transfer(State.PENDING, 2000),
            transfer(State.CREDITED, 4000),
        ]
    )
    assert "€15.50 in 2 transfers" in describe_early(groups.early_minor, "EUR")
