"""Comparisons of a restored cluster with what its release recorded."""

from collections import Counter

import pytest

from interbank import IdempotencyConflict
from interbank.v1 import feed_pb2, feed_pb2_grpc
from tests.compatibility import books, treasury
from tests.compatibility.recording import GROUPED_FILE, deposit_statement, log_in, undo_sale


def has_closed_loop(recording):
    """Whether the release stored contacts, cashiers, tills' sales, bank transfers and proposals."""
    return recording.name not in ("2.0", "3.0", "3.0.1")


def only_fields_of(recorded, value):
    """Return ``value`` without the fields that were added since ``recorded``."""
    if isinstance(recorded, dict) and isinstance(value, dict):
        return {name: only_fields_of(recorded[name], value[name]) for name in recorded if name in value}
    if isinstance(recorded, list) and isinstance(value, list) and len(recorded) == len(value):
        return list(map(only_fields_of, recorded, value, strict=False))
    return value


def assert_has_display_names(alice, *, is_whole=True):
    assert alice.look_up_payee("bob@HDFC").name == "Bob M."
    if is_whole:
        assert alice.look_up_payee("frank@HDFC").name == "Frank Ö."


def assert_groups_continue(alice, recording, items):
    """``items`` are the outbox's groups. Releases before 5.0 had none."""
    if int(recording.name.partition(".")[0]) >= 5:
        [again] = (alice.send_group(item.request) for item in items)
        assert (again.replayed, again.failed_leg) == (True, 1)
        assert alice.pay_file(GROUPED_FILE, "shares", all_or_nothing=True).replayed == 2
        with pytest.raises(IdempotencyConflict):
            alice.pay_file(GROUPED_FILE, "shares")


def assert_closed_loop_continues(cluster, till):
    users = {user["name"]: user for user in cluster.report("user", "ls")["users"]}
    assert users["bob"]["contact"] == "bob@campus.example"
    assert users["desk"]["merchant"]["cashier"]
    report = deposit_statement(cluster)
    assert [len(report[name]) for name in ("credited", "credited_earlier", "unmatched")] == [0, 1, 1]
    assert undo_sale(cluster, till).replayed
    with log_in(cluster, "shop") as (channel, session):
        always = feed_pb2.GetDailySalesRequest(start_time={"seconds": 1})
        report = feed_pb2_grpc.FeedServiceStub(channel).GetDailySales(always, metadata=session)
    [takings] = [row for row in report.takings if row.till_id]
    assert (takings.till_name, takings.sales.amount_minor, takings.refunds.amount_minor) == ("Till", "30", "30")


def assert_has_treasury(cluster, recorded, *, is_whole=True):
    """Compare with ``recorded``, which is None for a release before 3.2."""
    if recorded:
        found = treasury.observe(cluster, is_whole=is_whole)
        for name in recorded if is_whole else found:
            if name.startswith("books"):
                _assert_same_books(recorded[name], found[name], is_closed=name != "books 0")
            else:
                assert only_fields_of(recorded[name], found[name]) == recorded[name], name


def assert_has_books(cluster, recorded, *, is_whole=True):
    """Compare with ``recorded``, which is None for a release before 4.0."""
    if recorded:
        found = books.observe(cluster, is_whole=is_whole)
        assert any(name.startswith("rcl_") for name in found)
        for name in recorded if is_whole else found.keys() & recorded.keys():
            assert only_fields_of(recorded[name], found[name]) == recorded[name], name


def assert_closed_window_can_be_signed(cluster):
    unsigned = cluster.report("books", "4", "--bank=HDFC")
    signed = cluster.report("books", "4", "--bank=HDFC", "--sign", "--allow-unresolved", "--yes", "--by=dave")
    assert (unsigned["signature"], signed["signature"]["signed_by"]) == (None, "dave")
    assert signed["lines_minor"] == unsigned["lines_minor"]


def _assert_same_books(recorded, found, *, is_closed):
    """Allow only the changes of figures that the upgrade guide explains for 3.2."""
    then, now = _read_figures(recorded), _read_figures(found)
    if is_closed:
        then["CASH_IN_OFFICE"] += then.pop("CASH_IN_DRAWERS")
    if "BANK_DEBTS" not in then:
        debts_minor = then["BANK_DEBTS"] = now["BANK_DEBTS"]
        then["owed_minor"] += debts_minor
        then.subtract(dict.fromkeys(("OTHER_BANKS", "surplus_minor", "explained_minor"), debts_minor))
    assert now == then


def _read_figures(page):
    figures = Counter({name: int(total) for name, total in page.items() if name != "lines"})
    for line in page["lines"]:
        figures[line["code"].removeprefix("RECONCILIATION_LINE_")] = int(line["amount_minor"])
    return figures


def assert_passes_audit(cluster):
    """Allow only the finding about carol, whose account the recordings opened without adding a user."""
    report = cluster.report("audit", expect=None)
    assert not report["absent_banks"]
    for finding in report["findings"]:
        assert (finding["check"], "carol@HDFC" in finding["message"]) == ("registry", True), finding
