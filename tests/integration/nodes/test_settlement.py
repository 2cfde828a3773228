"""Settlement windows on real processes. Each test starts and ends with everything settled."""

import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest

from interbank import ClientError, Unavailable
from interbank.deadlines import deadlines
from interbank.v1 import payment_pb2
from interbank.v1 import settlement_pb2 as pb
from interbank.v1.operator_pb2 import CreateSnapshotRequest, GetStatusRequest
from nodes.core.users.banks import Bank
from orchestrator.admin.money.settlement import list_windows
from tests.support.load import ROUTES, Load
from tests.support.logs import read_lines
from tests.support.running_nodes import BANKS, DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
OWED = {("ICICI", "HDFC"): 700, ("SBI", "HDFC"): 20, ("ICICI", "SBI"): 3}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with RunningNodes(tmp_path_factory.mktemp("settlement")) as nodes:
        nodes.banks = {name: Bank(name, net_debit_cap_minor=100_000_000) for name in BANKS}
        nodes.start()
        yield nodes


@pytest.fixture
def admin(nodes):
    wait_for_banks(nodes, len(BANKS))
    with nodes.admin() as admin:
        yield admin
    wait_for_banks(nodes, len(BANKS))
    with nodes.admin() as admin:
        for number in range(1, close(admin).number + 1):
            assert not settle(admin, number).remaining
        assert clearing(admin) == {}
    assert not nodes.audit().findings


def wait_for_banks(nodes, count):
    wait_until(lambda: sum(each.is_connected for each in nodes.status("gateway").gateway.banks) == count, "banks")


def close(admin):
    return admin.call(
        pb.CloseWindowRequest(number=admin.call(pb.GetWindowRequest()).window.number, actor="priya")
    ).window


def settle(admin, number):
    return admin.call(
        pb.SettleWindowRequest(number=number, reference=f"RTGS {number}", actor="priya"), deadlines.slow_call_s
    )


def debts(messages):
    return {(each.debtor, each.creditor): int(each.amount_minor) for each in messages}


def clearing(admin):
    """Return the debts in the banks' clearing accounts, on which debtor and creditor must agree."""
    banks = admin.call(CreateSnapshotRequest(), deadlines.slow_call_s).banks
    due = {(each.bank, to): minor for each in banks for to, minor in each.totals[0].due_to_minor.items() if minor}
    assert due == {(other, one): -minor for (one, other), minor in due.items()}
    return {pair: minor for pair, minor in due.items() if minor > 0}


def net(gross):
    return dict(Counter(gross) - Counter({(payee, payer): minor for (payer, payee), minor in gross.items()}))


def owe(nodes, owed=OWED):
    with nodes.client() as alice:
        for (debtor, creditor), minor in owed.items():
            paid = alice.pay(f"alice@{creditor}", minor, payer=f"alice@{debtor}", timeout=DEADLINE_S)
            assert paid.outcome == payment_pb2.OUTCOME_COMMITTED


def audited(nodes, number):
    lines = read_lines(nodes.folder / "audit.log")
    return [(line["action"], line["actor"]) for line in lines if line.get("window") == number]


@pytest.mark.ci
def test_closing_balances_match_the_ledgers_and_survive_later_payments_and_settlements(nodes, admin):
    def closing(number):
        return {
            row.bank: int(row.closing_minor)
            for row in admin.call(
                pb.GetWindowRequest(number=number, include_balances=True), deadlines.slow_call_s
            ).balances
        }

    def in_ledgers():
        totals = {
            bank.bank: bank.totals[0] for bank in admin.call(CreateSnapshotRequest(), deadlines.slow_call_s).banks
        }
        return {bank: total.paid_in_minor - sum(total.due_to_minor.values()) for bank, total in totals.items()}

    owe(nodes)
    number, expected = close(admin).number, in_ledgers()
    owe(nodes)
    assert closing(number) == expected
    settle(admin, number)
    assert closing(number) == expected
    assert closing(0) == in_ledgers() != expected


def keep_streaming(nodes, route, load):
    user, payer, payee = route
    with nodes.client(user) as client:

        def batches():
            while not load.is_over:
                paid = load.paid
                payments = [client.request(payee, 1 + each % len(user), payer=payer) for each in range(50)]
                yield payment_pb2.PayManyRequest(payments=payments)
                wait_until(lambda paid=paid: load.paid >= paid + 50 or load.is_over, "results")

        for response in client.stub.PayMany(batches(), metadata=client.metadata):
            for result in response.results:
                assert result.outcome == payment_pb2.OUTCOME_COMMITTED, result
                load.has_paid()


def test_windows_closed_under_load_add_up_to_the_paisa_and_no_payment_times_out(nodes, admin):
    with Load(*(partial(keep_streaming, nodes, route) for route in ROUTES), begins_with=100) as load:
        windows = []
        for _ in range(10):
            windows.append(close(admin))
            if len(windows) <= 5:  # right after closing
                assert settle(admin, windows[-1].number).window.state == pb.WINDOW_STATE_SETTLED
            load.pay_more(200)
    assert not load.failures
    windows.append(close(admin))
    assert sum(window.transfers for window in windows) == load.paid
    log = nodes.folder / "transactions.json"
    wait_until(lambda: len(read_lines(log)) >= windows[-1].until_sequence, "the transaction log")
    decisions = read_lines(log)
    for window in windows:
        gross = Counter()
        for line in decisions[window.after_sequence : window.until_sequence]:
            (user, payer), (_, payee) = line["payer"].split("@"), line["payee"].split("@")
            gross[payer, payee] += line["amount_minor"] if user else 0  # A settlement has no user.
        assert debts(window.debts) == net(gross)
        for bank in window.banks:
            out, in_ = (sum(minor for pair, minor in gross.items() if pair[side] == bank.bank) for side in (0, 1))
            assert [bank.out_minor, bank.in_minor, bank.net_minor] == [str(out), str(in_), str(in_ - out)]
    assert clearing(admin) == net(sum((Counter(debts(window.debts)) for window in windows[5:]), Counter()))


@pytest.mark.ci
def test_settling_takes_exactly_the_windows_amounts_off_the_clearing_accounts_and_the_caps(nodes, admin):
    owe(nodes)
    window = close(admin)
    owe(nodes, {("HDFC", "ICICI"): 50})
    assert debts(window.debts) == OWED
    assert clearing(admin) == OWED | {("ICICI", "HDFC"): 650}
    settle(admin, window.number)
    assert clearing(admin) == {("HDFC", "ICICI"): 50}
    used = {bank.name: bank.used_minor for bank in admin.call(GetStatusRequest()).gateway.net_debit_caps}
    assert used == {"HDFC": 50, "ICICI": -50, "SBI": 0}


@pytest.mark.ci
def test_closing_and_settling_repeatedly_and_concurrently_happen_once(nodes, admin):
    owe(nodes)
    number = admin.call(pb.GetWindowRequest()).window.number
    with ThreadPoolExecutor(8) as pool:
        closed = list(
            pool.map(lambda _: admin.call(pb.CloseWindowRequest(number=number, actor="priya")), range(8))
        )
        settled = list(pool.map(lambda _: settle(admin, number), range(8)))
    settled.append(
        admin.call(
            pb.SettleWindowRequest(number=number, reference="another reference", actor="ravi"),
            deadlines.slow_call_s,
        )
    )
    for responses in (closed, settled):
        assert [each.replayed for each in responses].count(False) == 1
        assert all(each.window == responses[0].window for each in responses)
    assert (clearing(admin), admin.call(pb.GetWindowRequest()).window.number) == ({}, number + 1)
    assert audited(nodes, number) == [("close_window", "priya"), ("settle_window", "priya")]


@pytest.mark.ci
def test_a_gateway_killed_while_it_settles_continues_and_doubles_nothing(nodes, admin):
    owe(nodes)
    window, committed = close(admin), admin.call(GetStatusRequest()).gateway.committed
    nodes.kill("SBI", signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(settle, admin, window.number)
        wait_until(
            lambda: admin.call(GetStatusRequest()).gateway.committed > committed, "the debt that does not need SBI"
        )
        nodes.kill("gateway")
        assert isinstance(interrupted.exception(), ClientError)
    nodes.kill("SBI", signal.SIGCONT)
    nodes.start("gateway")
    wait_for_banks(nodes, len(BANKS))
    with nodes.admin() as again:
        window.settled_debts.add(debtor="ICICI", creditor="HDFC", amount_minor="700", currency="INR")
        found = again.call(pb.GetWindowRequest(number=window.number)).window
        assert found.settlements.pop().reference == f"RTGS {window.number}"
        assert found == window
        assert clearing(again) == {pair: minor for pair, minor in OWED.items() if "SBI" in pair}
        assert settle(again, window.number).window.state == pb.WINDOW_STATE_SETTLED
        assert clearing(again) == {}


@pytest.mark.ci
def test_without_a_bank_the_others_are_checked_and_settle_every_window_even_after_a_restart(nodes, admin):
    owe(nodes)
    nodes.kill("SBI")
    nodes.kill("gateway")
    nodes.start("gateway")
    wait_for_banks(nodes, len(BANKS) - 1)
    with nodes.admin() as again:
        first = again.call(pb.GetWindowRequest()).window.number

        def has_closed():
            with suppress(Unavailable):
                return again.call(pb.CloseWindowRequest(number=first, actor="priya"))

        wait_until(has_closed, "the end of the grace period")
        owe(nodes, {("HDFC", "ICICI"): 50})
        second = close(again).number
        assert debts(settle(again, second).remaining) == {("HDFC", "ICICI"): 50}, "each pair settles in order"
        response = settle(again, first)
        assert settle(again, second).window.state == pb.WINDOW_STATE_SETTLED
        wait_until(lambda: again.call(GetStatusRequest()).gateway.unchecked_banks == ["SBI"], "a partial check")
        status = again.call(GetStatusRequest()).gateway
        assert not status.balance_check_failed
        assert {cap.name: cap.used_minor for cap in status.net_debit_caps} == {"HDFC": 0, "ICICI": 3, "SBI": 17}
        nodes.start("SBI")
        wait_until(
            lambda: again.call(GetStatusRequest()).gateway.balance_check.startswith("OK"), "a complete check"
        )
    assert debts(response.window.settled_debts) == {("ICICI", "HDFC"): 700}
    assert response.window.state == pb.WINDOW_STATE_CLOSED
    assert debts(response.remaining) == {pair: minor for pair, minor in OWED.items() if "SBI" in pair}
    assert all("SBI" in debt.error for debt in response.remaining)


@pytest.mark.ci
def test_a_refund_belongs_to_the_window_in_which_it_commits(nodes, admin):
    with nodes.client() as alice, nodes.client("bob") as bob:
        paid = alice.pay("bob@HDFC", 100, timeout=DEADLINE_S)
        first = close(admin)
        refund = payment_pb2.RefundRequest(
            payment_id=str(uuid4()), original_id=paid.transaction_id, amount_minor=30
        )
        bob.stub.Refund(refund, metadata=bob.metadata)
    assert debts(close(admin).debts) == {("HDFC", "ICICI"): 30}
    assert debts(first.debts) == {("ICICI", "HDFC"): 100}
    assert admin.call(pb.GetWindowRequest(number=first.number)).window == first


@pytest.mark.ci
def test_empty_windows_are_closed_listed_and_settled(admin):
    *_, first, second = [close(admin) for _ in range(2)]
    assert (first.transfers, first.banks, first.debts, first.closed_at) == (0, [], [], second.opened_at)
    for number, message in (
        (second.number + 1, "is open"),
        (second.number + 2, "there is no window"),
    ):
        with pytest.raises(ClientError, match=message):
            settle(admin, number)
    settle(admin, first.number)
    listed = list(list_windows(admin))
    assert [each.number for each in listed] == list(range(second.number + 1, 0, -1))
    states = [pb.WINDOW_STATE_OPEN, pb.WINDOW_STATE_CLOSED, pb.WINDOW_STATE_SETTLED]
    assert [each.state for each in listed[:3]] == states
