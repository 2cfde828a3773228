"""How a bank's lost books are rebuilt from the gateway's decisions: the table, row by row."""

import pytest

from nodes.core.ledger import Account, Ledger
from nodes.core.models import Decision, DecisionMessage, Outcome, Payment, Prepare, Reason
from nodes.core.participant import Participant
from nodes.recovery.rebuilding import Unrecoverable
from nodes.recovery.replaying import replay

ID = bytes(range(16))
PAYMENT = Payment(ID, "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
ASKED = Prepare(ID, "alice", 3, "HDFC", "bob", "ICICI", 100, "INR")
COMMITTED, DECLINED = Outcome.COMMITTED, Outcome.DECLINED
AT_US = 50


def decided(outcome):
    return Decision(1, 3, PAYMENT, outcome, Reason.NONE, 40, AT_US)


class Bank:
    """HDFC, where alice has 1,000 paise, after the given messages."""

    def __init__(self, *messages, balance_minor=1000):
        disk = {"alice": Account("alice", "INR", balance_minor)}
        self.ledger = Ledger(disk.get)
        self.participant = Participant("HDFC", self.ledger)
        self.participant.start_batch({}, 7)
        for each in messages:
            self.participant.prepare(each, is_authorized=True) if isinstance(
                each, Prepare
            ) else self.participant.decide(each)
        self.recorded = next(reversed(self.ledger.take_changes().entries), None)

    def replay(self, decision):
        """Return whether the payment was lost, its new entries, and alice's posted and held amounts."""
        was_lost = replay(self.participant, decision, self.recorded)
        entries = [(each.epoch, each.outcome, each.at_us) for each in self.ledger.take_changes().entries]
        account = self.ledger.account("alice")
        return was_lost, entries, account.posted, account.held


def commit(epoch=3):
    return DecisionMessage(ID, "alice", epoch, commit=True)


def abort(epoch=3):
    return DecisionMessage(ID, "alice", epoch, commit=False)


OLDER = ASKED._replace(epoch=2)
ROWS = [
    ("committed, posted", [ASKED, commit()], COMMITTED, (False, [], 900, 0)),
    ("committed, held for this try", [ASKED], COMMITTED, (False, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, nothing", [], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, held for an older try", [OLDER], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, an older try aborted", [OLDER, abort(2)], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("declined, nothing", [], DECLINED, (False, [(3, DECLINED, AT_US)], 1000, 0)),
    ("declined, held", [ASKED], DECLINED, (False, [(3, DECLINED, AT_US)], 1000, 0)),
    ("declined, aborted", [ASKED, abort()], DECLINED, (False, [], 1000, 0)),
]


@pytest.mark.parametrize(("before", "outcome", "comes"), [row[1:] for row in ROWS], ids=[row[0] for row in ROWS])
def test_each_row_of_the_replay_table(before, outcome, comes):
    assert Bank(*before).replay(decided(outcome)) == comes


LATER = ASKED._replace(epoch=4)
OTHER = ASKED._replace(amount_minor=99)
REFUSED = [
    ("committed, aborted", [ASKED, abort()], COMMITTED, "HDFC has on record: aborted in epoch 3"),
    ("committed, a later try", [LATER], COMMITTED, "HDFC has on record: held by epoch 4"),
    (
        "committed, posted by a later try",
        [LATER, commit(4)],
        COMMITTED,
        "HDFC has on record: committed in epoch 4",
    ),
    ("committed, held with another amount", [OTHER], COMMITTED, "HDFC has on record: held"),
    ("declined, posted", [ASKED, commit()], DECLINED, "HDFC has on record: committed in epoch 3"),
]


@pytest.mark.parametrize(
    ("before", "outcome", "said"), [row[1:] for row in REFUSED], ids=[row[0] for row in REFUSED]
)
def test_a_contradiction_is_refused_and_its_payment_named(before, outcome, said):
    with pytest.raises(
        Unrecoverable, match=f"^payment 00010203-.*, 1.00 INR from alice@HDFC to bob@ICICI, .*{said}"
    ):
        Bank(*before).replay(decided(outcome))


def test_insufficient_funds_on_replay_point_to_the_opening_balances():
    with pytest.raises(
        Unrecoverable, match=r"refuses it now \(insufficient funds\): its accounts must start with"
    ):
        Bank(balance_minor=99).replay(decided(COMMITTED))
