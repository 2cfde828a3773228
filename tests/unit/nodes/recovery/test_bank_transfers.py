"""After a recovery, each recorded transfer has its deposit, was dismissed, or is in the unmatched list."""

import shutil
import time
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.closed_loop.bank_transfers import Answer, Disposition, State, StatementEntry, state_of
from nodes.core.closed_loop.real_account import Correction
from nodes.core.closed_loop.statement_parts import Part, Statement
from nodes.core.closed_loop.statements import Recorded, plan_import
from nodes.core.models import Kind
from nodes.gateway.services.payments.attempts import Series, load_outcomes
from nodes.storage.gateway_tables import save_bank_transfers
from orchestrator.backup.report import describe_plan
from tests.support.every_kind import order
from tests.support.recovery import log_location, open_store
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

HOUR_US = 3600 * 1_000_000


IBAN = "DE89370400440532013000"


def plan(*entries, recorded=Recorded(), opening_minor=0):  # noqa: B008 - it is immutable
    closing_minor = opening_minor + sum(entry.amount_minor for entry in entries if entry.currency == "INR")
    statement = Statement(IBAN, "SBI", "INR", [Part("file", entries, opening_minor, closing_minor)])
    return plan_import(statement, recorded, "2027-01-09")


def transfer_of(amount_minor, recorded=(), *, bank_reference="", currency="INR"):
    entry = StatementEntry("2027-01-05", amount_minor, currency, bank_reference=bank_reference)
    [transfer] = plan(entry, recorded=Recorded(transfers=recorded)).transfers
    return replace(transfer, is_counted=False)


def record(nodes, amount_minor, *, is_credited=True, owner="bob", currency="INR", **fields):
    transfer = transfer_of(amount_minor, currency=currency)
    if is_credited:
        payment_id = Series.of_row_id(transfer.row_id).first_id
        nodes.submit(replace(order(Kind.DEPOSIT, owner, amount_minor), payment_id=payment_id))
    run_without_loop(nodes.gateway.store.commit(save_bank_transfers([replace(transfer.close(), **fields)])))


def read_rows(site):
    with open_store(site.paths["gateway"]) as store:
        return run_without_loop(store.tables.bank_transfers.read_rows(0, 9))


def read_open(site):
    return {row.amount_minor: row.is_open for row in read_rows(site)}


def state_on_upload(site, amount_minor, **export):
    """Return what an upload makes of a transfer that has bob's reference."""
    transfer = replace(transfer_of(amount_minor, read_rows(site), **export), account="bob@SBI")
    with open_store(site.paths["gateway"]) as store:
        return state_of(transfer, run_without_loop(load_outcomes(store, [transfer.row_id])).get(transfer.row_id))


def go_back(site):
    return site.recover(to_us=site.moment_us)


@contextmanager
def thief(site):
    """Run the nodes after the moment to which `go_back` returns."""
    site.moment_us = time.time_ns() // 1000
    with site.running() as nodes:
        nodes.now_us = site.moment_us + HOUR_US
        yield nodes


def test_what_a_thief_has_forged_or_dismissed_does_not_survive_a_step_back(site):
    with thief(site) as nodes:
        record(nodes, 400)
        for amount_minor, currency in (300, "INR"), (50, "INR"), (7, "ZZZ"):
            record(nodes, amount_minor, is_credited=False, currency=currency, is_dismissed=True)
    result = go_back(site)
    assert read_rows(site) == []
    assert (state_on_upload(site, 300), state_on_upload(site, 50)) == (State.MATCHED, State.MATCHED)
    assert sorted(result.step_back.undismissed) == ["₹0.50 of 2027-01-05", "₹3.00 of 2027-01-05"]
    assert any("upload" in line and "2027-01-05" in line for line in describe_plan(result))


@pytest.mark.parametrize("marks", [{"payout_state": State.PAYOUT_RETURNED}, {"is_reversal": True}])
def test_a_listed_entry_that_no_upload_could_credit_does_not_survive_a_step_back(site, marks):
    with thief(site) as nodes:
        record(nodes, 80, is_credited=False, is_open=True, is_listed=True, reference="RF18", **marks), nodes.pay()
    go_back(site)
    assert read_rows(site) == []


def test_the_backups_transfers_go_back_to_their_earlier_state(site):
    with site.running() as nodes:
        record(nodes, 1, is_credited=False, is_dismissed=True)
        record(nodes, 2, is_credited=False, is_open=True), record(nodes, 3, is_credited=False, is_open=True)
    site.back_up("second")
    with thief(site) as nodes:
        record(nodes, 2, is_credited=False, is_dismissed=True), record(nodes, 3, owner="alice")
    go_back(site)
    assert read_open(site) == {1: False, 2: True, 3: True}
    assert [state_on_upload(site, amount) for amount in (1, 2, 3)] == [State.DISMISSED, *[State.MATCHED] * 2]


def test_a_transfer_that_was_credited_after_the_backup_is_recognized_in_any_export(site):
    with site.running() as nodes:
        record(nodes, 1, owner="alice")
    with thief(site) as nodes:
        marks = {"is_reversal": True, "is_reversed": True, "reversal_date": "2099-01-01", "credit_id": "1"}
        record(nodes, 1, is_credited=False, **marks), nodes.pay()
    go_back(site)
    [row] = read_rows(site)
    assert (row.is_open, row.is_reversed, row.reversal_date, row.credit_id) == (False, False, "", "")
    assert state_on_upload(site, 1, bank_reference="another export") is State.CREDITED


def test_a_declined_transfer_that_staff_may_have_sent_back_waits_for_them(site):
    with site.running() as nodes:
        payment_id = Series.of_row_id(transfer_of(1).row_id).first_id
        deposit = replace(order(Kind.DEPOSIT, "bob", 1), payment_id=payment_id)
        nodes.submit(deposit, unavailable=deposit.payee_bank)
        record(nodes, 1, is_credited=False, is_dismissed=True)
    with thief(site) as nodes:
        nodes.pay()
    go_back(site)
    assert (read_open(site), state_on_upload(site, 1)) == ({1: True}, State.POSSIBLE_DUPLICATE)


def store_rows(nodes, *rows):
    run_without_loop(nodes.gateway.store.commit(save_bank_transfers(rows)))


def now_us():
    return time.time_ns() // 1000


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_a_debit_keeps_the_mark_that_it_had_at_the_chosen_moment(site, is_in_backup):
    debit = replace(transfer_of(80), is_credit=False).close()
    if is_in_backup:
        with site.running() as nodes:
            store_rows(nodes, debit)
        site.back_up("second")
    marked = debit.with_marks([Answer(now_us(), Disposition.SETTLEMENT)])
    with thief(site) as nodes:
        unmarked = marked.with_marks([*marked.marks, Answer(nodes.now_us, Disposition.OTHER_DEBIT)])
        store_rows(nodes, unmarked), nodes.pay()
    go_back(site)
    assert read_rows(site) == [marked]


@pytest.mark.parametrize("backup", ["none", "open", "dismissed"])
def test_a_dismissal_survives_with_the_answer_that_it_had_at_the_chosen_moment(site, backup):
    dismissed = transfer_of(80).dismiss(now_us(), Disposition.OWN_MONEY).close()
    if backup != "none":
        with site.running() as nodes:
            store_rows(nodes, transfer_of(80) if backup == "open" else dismissed)
        site.back_up("second")
    corrected = dismissed.dismiss(now_us(), Disposition.DEPOSITED_BY_HAND)
    with thief(site) as nodes:
        forged = corrected.dismiss(nodes.now_us, Disposition.CASH_PAID_IN)
        store_rows(nodes, forged.dismiss(nodes.now_us + 1, Disposition.SENT_BACK)), nodes.pay()
    result = go_back(site)
    assert (read_rows(site), result.step_back.undismissed) == ([corrected], [])
    assert state_on_upload(site, 80, bank_reference="another export") is State.DISMISSED


@pytest.mark.parametrize(("is_in_backup", "state"), [(True, State.LISTED), (False, State.POSSIBLE_DUPLICATE)])
def test_no_upload_credits_a_transfer_that_was_sent_back_after_the_chosen_moment(site, is_in_backup, state):
    entry = StatementEntry("2027-01-05", 80, "INR", reference="RF18")
    [waiting] = plan(entry).transfers
    waiting = replace(waiting, account="bob@SBI", is_counted=False)
    if is_in_backup:
        with site.running() as nodes:
            store_rows(nodes, waiting)
        site.back_up("second")
    with thief(site) as nodes:
        store_rows(nodes, waiting.dismiss(nodes.now_us, Disposition.SENT_BACK).close()), nodes.pay()
    assert go_back(site).step_back.undismissed == ["₹0.80 of 2027-01-05"]
    [found] = plan(entry, recorded=Recorded(transfers=read_rows(site))).transfers
    assert (state_of(found, None), found.is_open) == (state, True)


@pytest.mark.parametrize("is_in_backup", [False, True])
@pytest.mark.parametrize("change", ["sent back", "recalled", "listed", "doubted"])
def test_a_transfer_that_was_left_to_staff_stays_so_through_every_step_back(site, change, is_in_backup):
    entry = StatementEntry("2027-01-05", 80, "INR", reference="RF18")
    [waiting] = plan(entry).transfers
    waiting = replace(waiting, account="bob@SBI", is_counted=False)
    if is_in_backup:
        with site.running() as nodes:
            store_rows(nodes, waiting)
        site.back_up("second")
    with thief(site) as nodes:
        changed = {
            "sent back": waiting.dismiss(nodes.now_us, Disposition.SENT_BACK).close(),
            "recalled": replace(waiting, is_reversed=True, reversal_date="2027-01-05"),
            "listed": replace(waiting, is_listed=True),
            "doubted": replace(waiting, is_possible_duplicate=True),
        }
        store_rows(nodes, changed[change])
    for _ in range(2):
        with site.running() as nodes:
            nodes.now_us = site.moment_us + HOUR_US
            nodes.pay()
        go_back(site)
        [found] = plan(entry, recorded=Recorded(transfers=read_rows(site))).transfers
        assert state_of(replace(found, account="bob@SBI"), None) in (State.LISTED, State.POSSIBLE_DUPLICATE)


@pytest.mark.parametrize("dismissed", ["credit", "reversal"])
def test_a_dismissal_keeps_the_other_entry_of_its_pair(site, dismissed):
    credit = replace(transfer_of(80), is_reversed=True, reversal_date="2027-01-05")
    reversal = replace(
        credit, id="f" * 32, is_credit=False, is_reversal=True, reversal_date="", credit_id=credit.id
    )
    if dismissed == "credit":
        rows = credit.dismiss(now_us()).close(), reversal.close()
    else:
        rows = credit, reversal.dismiss(now_us()).close()
    with thief(site) as nodes:
        store_rows(nodes, *rows), nodes.pay()
    go_back(site)
    assert {*read_rows(site)} == {*rows}


@pytest.mark.parametrize("is_dismissed_later", [False, True])
@pytest.mark.parametrize("credit_is", ["kept", "discarded", "unknown"])
def test_a_recall_still_stops_the_payouts_or_the_deposit(site, credit_is, is_dismissed_later):
    credit = replace(transfer_of(80), is_reversed=True, reversal_date="2027-01-05", reference="RF18")
    reversal = replace(transfer_of(80), id="f" * 32, is_credit=False, is_reversal=True)
    if credit_is != "unknown":
        reversal = replace(reversal, is_reversed=True, credit_id=credit.id)
    if credit_is == "kept":
        with site.running() as nodes:
            record(nodes, 80, owner="alice")
    with thief(site) as nodes:
        if credit_is == "discarded":
            record(nodes, 80, owner="alice")
        if credit_is != "unknown":
            store_rows(nodes, replace(credit.close(), credited_sequence=99))
        store_rows(nodes, reversal.dismiss(nodes.now_us).close() if is_dismissed_later else reversal), nodes.pay()
    go_back(site)
    with open_store(site.paths["gateway"]) as store:
        stopping = run_without_loop(store.tables.bank_transfers.read_against_payouts("SBI", 9))
    assert stopping == ([] if credit_is == "discarded" else [reversal])
    if credit_is == "discarded":  # The recall may be forged, so staff decide.
        [row] = read_rows(site)
        assert (state_of(replace(row, account="bob@SBI"), None), row.is_open) == (State.POSSIBLE_DUPLICATE, True)
        assert row.credited_sequence == 0, "the books would count a deposit that is gone"


@pytest.mark.parametrize("has_earlier_backup", [True, False])
def test_a_later_backup_does_not_bring_in_a_dismissal_that_left_no_chained_record(site, has_earlier_backup):
    with site.running() as nodes:
        record(nodes, 1), record(nodes, 2, is_credited=False, is_dismissed=True)
    site.back_up("second") if has_earlier_backup else site.lose("backups")
    with thief(site) as nodes:
        record(nodes, 300, is_credited=False, is_dismissed=True)
    site.back_up("third")
    with site.running() as nodes:
        nodes.now_us = site.moment_us + HOUR_US
        nodes.pay()
    go_back(site)
    assert read_open(site) == ({1: False, 2: False} if has_earlier_backup else {1: False})


def test_a_deposit_that_only_a_ledger_remembers_is_not_repeated_by_an_upload(site):
    with site.running() as nodes:
        record(nodes, 1, owner="alice")
    site.suffer(gateway="lost"), site.lose("commit-log")
    result = site.recover(accept_loss=True)
    assert (read_rows(site), state_on_upload(site, 1)) == ([], State.CREDITED)
    assert any("upload" in line for line in describe_plan(result))


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_recovery_keeps_the_transfers_and_lists_one_whose_deposit_is_not_in_its_history(site, has_backup):
    with site.running() as nodes:
        record(nodes, 1), record(nodes, 2, is_credited=False)
    if has_backup:
        site.back_up("second")
        shutil.rmtree(log_location(site.root).folder)
    site.suffer(gateway="lost")
    site.recover(accept_loss=has_backup)
    assert read_open(site) == {1: False, 2: True}


DAYS = [StatementEntry(f"2027-01-0{day}", day, "INR") for day in (1, 2, 3, 4)]


async def load(store):
    accounts = store.tables.real_accounts
    rows = await store.tables.bank_transfers.read_rows(0, 9)
    return Recorded(await accounts.load(IBAN), rows, await accounts.corrections(IBAN))


def upload(nodes, days, credited=()):
    """Import a statement of the first few `DAYS`, and deposit the ``credited`` amounts."""
    store = nodes.gateway.store
    found = plan(*DAYS[:days], recorded=run_without_loop(load(store)))
    assert not found.refusal
    for transfer in found.transfers:
        if transfer.amount_minor in credited:
            payment_id = Series.of_row_id(transfer.row_id).first_id
            nodes.submit(replace(order(Kind.DEPOSIT, "alice", transfer.amount_minor), payment_id=payment_id))
    run_without_loop(store.commit(save_bank_transfers(found.transfers, [found.account])))


@pytest.mark.parametrize("has_account", [False, True])
def test_after_a_step_back_the_statements_continue_the_account_and_find_their_deposits(site, has_account):
    with site.running() as nodes:
        upload(nodes, 1, credited=[1])
    if has_account:
        site.back_up("second")
    with site.running() as nodes:
        upload(nodes, 3, credited=[3])
    with thief(site) as nodes:
        upload(nodes, 4, credited=[2, 4])
        forged = Correction("forged", IBAN, "2027-01-04", 500, "why", "thief")
        run_without_loop(nodes.gateway.store.commit(save_bank_transfers((), (), [forged])))
    go_back(site)
    with open_store(site.paths["gateway"]) as store:
        recorded = run_without_loop(load(store))
        assert recorded.account.balance_minor == (1 if has_account else 0)
        assert plan(DAYS[3], recorded=recorded, opening_minor=6).refusal, "the earlier days would be lost"
        assert [row.amount_minor for row in recorded.transfers if row.is_counted] == [1] * has_account
        assert not recorded.corrections
        found = plan(*DAYS, recorded=recorded)
        deposits = run_without_loop(load_outcomes(store, [transfer.row_id for transfer in found.transfers]))
    assert (found.refusal, found.account.balance_minor) == (None, 10)
    assert {row.amount_minor: row.credited_sequence for row in found.transfers if row.credited_sequence} == {
        deposit.transaction.amount_minor: deposit.sequence for deposit in deposits.values()
    }
    assert sorted(deposit.transaction.amount_minor for deposit in deposits.values()) == [1, 3]
    assert not any(transfer.is_possible_duplicate for transfer in found.transfers)


def test_a_backup_keeps_the_account_and_its_corrections_and_a_recovery_mends_a_torn_balance(site):
    correction = Correction("1", IBAN, "2027-01-02", 500, "why", "dave")
    with site.running() as nodes:
        upload(nodes, 2)
        run_without_loop(nodes.gateway.store.commit(save_bank_transfers((), (), [correction])))
    site.back_up("second")
    shutil.rmtree(log_location(site.root).folder)
    site.suffer(gateway="lost")
    site.recover(accept_loss=True)
    with open_store(site.paths["gateway"]) as store:
        recorded = run_without_loop(load(store))
    assert (recorded.account.balance_minor, recorded.corrections) == (503, [correction])
