"""What release 2.0 wrote into a bank's outbox and its own ledger, which no recorded cluster has."""

from uuid import UUID

from nodes.core.ledger import Hold
from nodes.core.own_ledger.outbox import Link, Outbox
from nodes.core.own_ledger.transfers import debit_of, on_abort, on_commit

HOLD = Hold(UUID(int=1).bytes, "alice", 2, "alice", "bob", 500, "INR", 7)
DEBIT_ID, END_ID = "eb6c7f240919a1bbf0d61c33f63f1c17", "3539ff250f107a4ec9bac226bc3122f6"
STORED = {
    "": '{"generation":"g","position":4,"last_id":"a1","stopped":"restored","redirected":3}',
    DEBIT_ID: (
        '{"number":1,"transfer":{"id":"eb6c7f240919a1bbf0d61c33f63f1c17","debit":"alice","credit":"@suspense",'
        '"amount_minor":500,"currency":"INR","reference":"00000000-0000-0000-0000-000000000001 alice 2 hold g"},'
        '"at_us":7,"hold":{"payment_id":"AAAAAAAAAAAAAAAAAAAAAQ==","payer":"alice","epoch":2,'
        '"debit_account":"alice","credit_account":"bob","amount_minor":500,"currency":"INR","at_us":7}}'
    ),
}


def test_a_transfer_keeps_the_id_by_which_the_ledger_recognizes_a_repetition():
    transfers = debit_of(HOLD, "g"), *on_commit(HOLD, "g"), *on_abort(HOLD, "g")
    assert [each.id for each in transfers] == [DEBIT_ID, END_ID, END_ID]


def test_a_stored_outbox_keeps_its_unanswered_debit_and_its_place_in_the_ledger():
    outbox = Outbox(STORED, "unused", has_journal=True)
    assert [(row.transfer, row.hold) for row in outbox.unanswered.values()] == [(debit_of(HOLD, "g"), HOLD)]
    assert outbox.link == Link("g", 4, "a1", "restored", 3)
