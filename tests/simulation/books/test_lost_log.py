"""A recovery that has forgotten the latest imports must not let an upload credit their transfers again."""

from datetime import datetime, time
from random import Random

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from nodes.bank_statements.transfers import request_import
from tests.simulation.books import checks
from tests.simulation.books.cluster import running_cluster
from tests.simulation.books.history import FIRST_DAY, WHY
from tests.simulation.books.model import BANK, CURRENCY, DAY, ZONE
from tests.simulation.books.real_bank import MEMBERS, RealBank

pytestmark = [pytest.mark.slow, pytest.mark.ci]

ANNA = MEMBERS[0]
CREDITED, LISTED = pb.BANK_TRANSFER_STATE_CREDITED, pb.BANK_TRANSFER_STATE_LISTED


def upload(cluster, bank, last_day, first_day=FIRST_DAY, bank_reference=""):
    statement = bank.encode([bank.export(bank.start_of(first_day), bank.end_of(last_day))])
    for entry in statement.entries if bank_reference else ():
        entry.bank_reference = bank_reference
    request = request_import(statement, cluster.call("PreviewStatement", statement=statement).transfers)
    request.actor = "eve"
    return {it.entry.amount_minor: it.state for it in cluster.call("ImportStatement", request).transfers}


def change(cluster, number, kind, amount_minor=0):
    order = {"payment_id": f"{number:08}-0000-4000-8000-000000000000", "kind": f"TRANSACTION_KIND_{kind}"}
    order |= {"account": ANNA, "amount_minor": amount_minor, "currency": CURRENCY}
    cluster.call("ChangeAccount", actor="eve", memo="a test", **order)


@pytest.mark.parametrize("days", [1, 30])
def test_a_credited_transfer_that_moves_after_a_step_back_is_left_to_staff(tmp_path, days):
    bank = RealBank(Random(0))
    with running_cluster(tmp_path, datetime.combine(FIRST_DAY, time(9), ZONE)) as cluster:
        cluster.add_user("anna", accounts=[{"bank": BANK}], **WHY)
        cluster.back_up()
        bank.add(FIRST_DAY, "top-up", 30, ANNA)
        assert upload(cluster, bank, FIRST_DAY, bank_reference="B1") == {30: CREDITED}
        moment_us = cluster.now_us
        change(cluster, 1, "DEPOSIT", 999)
        cluster.go_back(moment_us)

        cluster.set_time(datetime.combine(new_day := FIRST_DAY + days * DAY, time(9), ZONE))
        bank.move(30, new_day)
        assert upload(cluster, bank, new_day - DAY) == {}
        assert upload(cluster, bank, new_day, new_day, "B1") == {30: pb.BANK_TRANSFER_STATE_POSSIBLE_DUPLICATE}


@pytest.mark.parametrize("goes_back_later", [False, True])
def test_a_declined_transfer_that_was_deposited_by_hand_is_left_to_staff(tmp_path, goes_back_later):
    bank = RealBank(Random(0))
    with running_cluster(tmp_path, datetime.combine(FIRST_DAY, time(9), ZONE)) as cluster:
        cluster.add_user("anna", accounts=[{"bank": BANK}], **WHY)
        cluster.back_up()
        bank.add(FIRST_DAY, "top-up", 30, ANNA)
        upload(cluster, bank, FIRST_DAY)
        change(cluster, 1, "FREEZE")
        bank.add(FIRST_DAY, "top-up", 100, ANNA)
        upload(cluster, bank, FIRST_DAY)
        change(cluster, 2, "UNFREEZE")
        change(cluster, 3, "DEPOSIT", 100)
        [entry_id] = checks.list_unmatched(cluster)
        cluster.call("ResolveTransfer", id=entry_id, disposition="TRANSFER_DISPOSITION_DEPOSITED_BY_HAND", **WHY)

        cluster.lose_log_tail()
        if goes_back_later:
            cluster.back_up()
            moment_us = cluster.now_us
            change(cluster, 4, "DEPOSIT", 999)
            cluster.go_back(moment_us)
        cluster.set_time(datetime.combine(FIRST_DAY + DAY, time(9), ZONE))
        bank.add(FIRST_DAY + DAY, "top-up", 7, ANNA)
        for _ in range(2):
            assert upload(cluster, bank, FIRST_DAY + DAY) == {30: CREDITED, 100: LISTED, 7: CREDITED}
