"""A bank's files credit each top-up once, whatever their order, their gaps and their form are."""

from itertools import permutations

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from nodes.bank_statements.upload import read_upload
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.closed_loop.payouts import Payout, PayoutRun, PayoutState, end_to_end_id, state_of
from nodes.core.closed_loop.statement_refusals import RefusalCode
from nodes.core.funding.payout_ids import new_payout_id
from nodes.core.funding.top_up import reference_of
from nodes.gateway.services.proposals.action import WarningDetail
from nodes.storage.gateway_tables import save_payouts
from tests.support import camt
from tests.support.every_kind import new_id
from tests.support.gateway.office import office as office

pytestmark = pytest.mark.slow

ALICE, BOB = reference_of("alice@HDFC"), reference_of("bob@HDFC")
MON, TUE, WED, TEN_DAYS_LATER = "2026-12-07", "2026-12-08", "2026-12-09", "2026-12-17"
RUN = PayoutRun("run", "HDFC", 0, "INR", 1, "eve", sealed_at_us=3, downloads="4 eve\n", message_id="M" * 20)


def read(*files):
    statement = read_upload((f"{number}.xml", it.replace(b"EUR", b"INR")) for number, it in enumerate(files))
    return {"iban": statement.iban, "entries": [*statement.entries], "parts": [*statement.parts]}


async def preview(office, *files):
    return await office.call("PreviewStatement", statement=read(*files))


async def upload(office, *files, **fields):
    response = await office.call("ImportStatement", await office.request_for(read(*files), **fields))
    return [State(found.state) for found in response.transfers]


def numbered(number, *entries, **balances):
    return camt.file_of(*entries, **balances).replace(
        b"<Acct>", f"{camt.tag('ElctrncSeqNb', number)}<Acct>".encode()
    )


@pytest.mark.parametrize("first", [None, MON], ids=["its new day", "both days"])
async def test_a_corrected_import_credits_nobody_and_neither_does_a_later_upload(office, first):
    await upload(office, camt.file_of(camt.booking(MON, "50", ALICE)))
    entries = camt.booking(TEN_DAYS_LATER, "50", ALICE), camt.booking(TEN_DAYS_LATER, "7", BOB)
    moved = camt.file_of(*entries, first=first)
    correction = {"difference_minor": (await preview(office, moved)).refusal.difference_minor, "reason": "why"}
    listed = [State.POSSIBLE_DUPLICATE, State.LISTED]
    assert await upload(office, moved, correction=correction) == listed
    assert await upload(office, moved) == listed
    later = camt.file_of(*entries, camt.booking("2026-12-18", "3", BOB), first="2026-12-01")
    assert (await upload(office, later), office.bank.gains()) == ([*listed, State.CREDITED], [5000, 300])
    await office.resolve_several(
        [it for it in await office.unmatched() if it.state == State.LISTED], is_credit=True
    )
    assert office.bank.gains() == [5000, 1000]


async def test_a_skipped_day_whose_entries_cancel_is_named_and_then_credited(office):
    await upload(office, numbered("70", camt.booking(MON, "50", ALICE)))
    tuesday = numbered("71", camt.booking(TUE, "12", BOB), camt.booking(TUE, "-12", "fee"), opening="50")
    wednesday = numbered("72", camt.booking(WED, "50", ALICE), opening="50")
    refusal = (await preview(office, wednesday)).refusal
    assert (refusal.code, TUE in refusal.message) == (RefusalCode.SKIPS_DAYS, True)
    await upload(office, wednesday, tuesday)
    assert (office.bank.gains(), await office.unmatched()) == ([10000, 1200], [])


@pytest.mark.parametrize(("day", "state"), [(MON, State.POSSIBLE_DUPLICATE), ("2026-06-01", State.CREDITED)])
async def test_a_day_that_may_be_skipped_is_named_and_hides_no_moved_entry(office, day, state):
    await upload(office, camt.file_of(camt.booking(day, "12", ALICE), last=MON))
    wednesday = camt.file_of(camt.booking(WED, "12", ALICE), camt.booking(WED, "5", BOB), opening="12")
    found = await preview(office, wednesday)
    assert [*found.skipped_days] == [pb.StatementGap(first_date=TUE, last_date=TUE)]
    _, details = await office.describe(await office.request_for(read(wednesday)))
    assert any(TUE in detail[1] for detail in details if isinstance(detail, WarningDetail))
    assert await upload(office, wednesday) == [state, State.CREDITED]


@pytest.mark.parametrize(("reference", "state"), [("A1", State.POSSIBLE_DUPLICATE), ("A2", State.CREDITED)])
async def test_a_day_that_may_be_skipped_hides_no_entry_that_has_moved_to_a_later_file(office, reference, state):
    def top_up(day, bank_reference):
        return camt.booking(day, "12", ALICE, camt.tag("Refs/AcctSvcrRef", bank_reference))

    await upload(office, camt.file_of(top_up(MON, "A1")))
    # On Tuesday, bob has sent 12, which takes the place of the moved entry in the balance.
    await upload(office, camt.file_of(camt.booking(WED, "5", BOB), opening="12"))
    assert await upload(office, camt.file_of(top_up("2026-12-10", reference), opening="17")) == [state]


@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
async def test_daily_files_in_any_order_give_each_member_her_money_once(office, order):
    days = (MON, "100", "0"), (TUE, "50", "100"), (WED, "20", "150")
    files = [camt.file_of(camt.booking(day, amount, ALICE), opening=opening) for day, amount, opening in days]
    for number in order * 2:
        if not (await preview(office, files[number])).HasField("refusal"):
            await upload(office, files[number])
    early = await office.unmatched()
    assert [(it.state, it.can_credit_with_others) for it in early] == [(State.POSSIBLE_DUPLICATE, False)] * order[
        0
    ]
    for found in early:
        await office.resolve(found, found.entry.account)
    assert (await upload(office, *files), office.bank.gains()) == ([State.CREDITED] * 3, [17000, 0])


async def test_a_top_up_that_was_recalled_before_the_start_is_shown_as_taken_back(office):
    await upload(office, camt.file_of(last=WED))
    await upload(
        office, camt.file_of(camt.booking(TUE, "-50", ALICE, camt.tag("RtrInf/Rsn/Cd", "FOCR")), opening="50")
    )
    await upload(office, camt.file_of(camt.booking(MON, "50", ALICE)))
    # Staff may have deposited that top-up by hand, so its reversal stays listed too.
    assert [found.state for found in await office.unmatched()] == [State.REVERSED, State.REVERSAL]


def batch(amount, direction, *parts):
    details = "".join(camt.tag("TxDtls", content + camt.money(part)) for part, content in parts)
    return camt.entry(camt.tag("NtryDtls", details), amount=amount, direction=direction, day=camt.tag("Dt", MON))


@pytest.mark.parametrize("step", [1, -1], ids=["the sum first", "the parts first"])
async def test_a_payout_run_is_sent_once_although_one_file_has_its_sum_and_another_its_parts(office, step):
    payouts = [
        Payout(new_payout_id(new_id()), "run", user, "HDFC", amount_minor, 1, withdrawal_id="some")
        for user, amount_minor in (("alice", 4000), ("bob", 10000))
    ]
    await office.store(save_payouts(payouts, [RUN], []))
    parts = [(f"{it.amount_minor // 100}", camt.tag("Refs/EndToEndId", end_to_end_id(it.id))) for it in payouts]
    report = camt.file_of(camt.batch_debit(MON, "140", RUN.message_id), opening="500", name=camt.REPORT)
    first, second = [report, camt.file_of(batch("140", "DBIT", *parts), opening="500")][::step]
    assert {*await upload(office, first)} == {State.PAYOUT_SENT}
    found = await preview(office, second)
    assert (found.has_news, [*found.missing]) == (False, [])
    assert {*await upload(office, second)} == {State.ALREADY_RECORDED}
    stored = await office.gateway.engine.read(lambda state: state.store.tables.payouts.of_run("run"))
    assert [state_of(payout) for payout in stored] == [PayoutState.SENT] * 2
    assert (await office.unmatched(), await office.account()) == ([], (MON, 36000))


@pytest.mark.parametrize("uploads", [[[0], [1]], [[0, 1]], [[1], [0]]], ids=str)
@pytest.mark.parametrize("message_id", [RUN.message_id, ""])
async def test_a_part_to_the_wrong_iban_is_listed_although_its_sum_was_recorded(office, uploads, message_id):
    own, other = "DE02120300000000202051", "DE02500105170137075030"
    payouts = [
        Payout(new_payout_id(new_id()), "run", user, "HDFC", amount_minor, 1, own, withdrawal_id="some")
        for user, amount_minor in (("alice", 4000), ("bob", 10000))
    ]
    await office.store(save_payouts(payouts, [RUN], []))
    parts = [
        (
            f"{it.amount_minor // 100}",
            camt.tag("Refs/EndToEndId", end_to_end_id(it.id)) + camt.tag("RltdPties/CdtrAcct/Id/IBAN", iban),
        )
        for it, iban in zip(payouts, (own, other), strict=True)
    ]
    files = (
        camt.file_of(camt.batch_debit(MON, "140", message_id), opening="500", name=camt.REPORT),
        camt.file_of(batch("140", "DBIT", *parts), opening="500"),
    )
    for chosen in uploads * 2:
        await upload(office, *(files[index] for index in chosen))
    assert [(it.state, it.entry.amount_minor) for it in await office.unmatched()] == [
        (State.PAYOUT_DIVERTED, 10000)
    ]
    stored = await office.gateway.engine.read(lambda state: state.store.tables.payouts.of_run("run"))
    assert {it.user: state_of(it) for it in stored} == {"alice": PayoutState.SENT, "bob": PayoutState.OPEN}
    assert sorted((row.amount_minor, row.is_counted) for row in await office.rows()) == [
        (4000, True),
        (10000, True),
    ]
    assert (await office.account(), (await preview(office, *files)).has_news) == ((MON, 36000), False)


@pytest.mark.parametrize("is_one_upload", [False, True])
@pytest.mark.parametrize(
    ("detail", "expected"), [("run", []), ("lost run", [State.PAYOUT_MISMATCH]), ("recall", [State.REVERSAL])]
)
async def test_a_recorded_sum_learns_what_only_its_parts_say(office, detail, expected, is_one_upload):
    payouts = [Payout(new_payout_id(new_id()), "run", "bob", "HDFC", 7000, 1, withdrawal_id="some") for _ in "12"]
    if detail == "run":
        await office.store(save_payouts(payouts, [RUN], []))
    parts = [("70", camt.tag("Refs/EndToEndId", end_to_end_id(it.id))) for it in payouts]
    if detail == "recall":
        parts = [("70", camt.tag("RtrInf/Rsn/Cd", "FOCR"))] * 2
    files = (
        camt.file_of(camt.batch_debit(MON, "140"), name=camt.REPORT),
        camt.file_of(batch("140", "DBIT", *parts)),
    )
    for chosen in [files] if is_one_upload else [files[:1], files[1:]]:
        await upload(office, *chosen)
    assert [found.state for found in await office.unmatched()] == expected
    stored = await office.gateway.engine.read(lambda state: state.store.tables.payouts.of_run("run"))
    assert [state_of(payout) for payout in stored] == [PayoutState.SENT] * 2 * (detail == "run")
    assert not (await preview(office, *files)).has_news


@pytest.mark.parametrize(("step", "gains", "waiting"), [(1, [0, 0], [14000]), (-1, [4000, 10000], [])])
async def test_a_collective_credit_is_either_listed_as_a_sum_or_credited_in_parts(office, step, gains, waiting):
    parts = ("40", camt.tag("RmtInf/Ustrd", ALICE)), ("100", camt.tag("RmtInf/Ustrd", BOB))
    report = camt.file_of(camt.booking(MON, "140", "2 transfers"), name=camt.REPORT)
    for file in [report, camt.file_of(batch("140", "CRDT", *parts))][::step] * 2:
        await upload(office, file)
    assert (office.bank.gains(), [it.entry.amount_minor for it in await office.unmatched()]) == (gains, waiting)
    assert await office.account() == (MON, 14000)


def debit_of(*details, text=""):
    content = "".join(details) + (text and camt.tag("AddtlNtryInf", text))
    return camt.entry(content, amount="30", direction="DBIT", day=camt.tag("Dt", TUE))


def account_of(role):
    return camt.tag(f"RltdPties/{role}Acct/Id/IBAN", "NL91 ABNA 0417 1643 00")


@pytest.mark.parametrize(
    ("debit", "state"),
    [
        (debit_of(camt.detail("fee"), camt.detail(ALICE)), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("fee"), camt.detail("back", account_of("Cdtr"))), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("back", account_of("Cdtr"))), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("back", account_of("Dbtr"))), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("back", camt.tag("AddtlTxInf", ALICE))), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("back"), text=ALICE), State.POSSIBLE_RECALL),
        (debit_of(camt.detail("fee"), camt.detail("rent")), State.DEBIT),
    ],
    ids=range(7),
)
async def test_any_detail_of_a_debit_can_connect_it_with_a_top_up(office, debit, state):
    await upload(office, camt.file_of(camt.booking(MON, "30", ALICE, account_of("Dbtr"))))
    assert await upload(office, camt.file_of(debit, opening="30")) == [state]


async def test_the_parts_of_a_recorded_sum_can_reveal_a_possible_recall(office):
    await upload(office, camt.file_of(camt.booking(MON, "30", ALICE), debit_of()))
    parts = camt.detail("fee", camt.money("10")), camt.detail(ALICE, camt.money("20"))
    detailed = camt.file_of(camt.booking(MON, "30", ALICE), debit_of(*parts))
    await upload(office, detailed)
    [listed] = await office.unmatched()
    assert listed.state == State.POSSIBLE_RECALL
    await office.resolve(listed, keep_payouts=True)
    await upload(office, detailed)
    assert await office.unmatched() == []
