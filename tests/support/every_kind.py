"""A history with every kind of transaction, and a check that copies of it behave like the original.

`tests.support.checkout` has the same for payment requests and mandates.
"""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.follow_ons import capture_of, expiry_of, refund_of, void_of
from nodes.core.kinds import WITHOUT_POSTING
from nodes.core.ledger import AccountStatus
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Reason, Transaction
from nodes.gateway.batch import close_window, store_window
from tests.support.in_process_cluster import BANKS, InProcessCluster

CHECKOUT_KINDS = WITHOUT_POSTING | {Kind.CHARGE}
DEADLINE_US = 5_000_000_000
"""That of the authorization which stays open. It is on the same day as the whole history."""


def new_id() -> bytes:
    return uuid4().bytes


def payment(amount_minor: int, kind: Kind = Kind.PAYMENT, currency: str = "INR", **terms) -> Transaction:
    return Transaction(new_id(), "alice", "ICICI", "bob", "HDFC", amount_minor, currency, "memo", kind, **terms)


def authorization(amount_minor: int, expires_at_us: int = DEADLINE_US, currency: str = "INR") -> Transaction:
    return payment(amount_minor, Kind.AUTHORIZATION, currency, expires_at_us=expires_at_us, duration_s=60)


def order(kind: Kind, user: str, amount_minor: int = 0, currency: str = "INR") -> Transaction:
    """Return an operator's request about an account at SBI."""
    payer, payee = (THE_BANK, user) if kind is Kind.DEPOSIT else (user, THE_BANK)
    accounts = payer, "SBI", payee, "SBI"
    return Transaction(
        new_id(), *accounts, amount_minor, currency, "why", kind, other_initiator=BY_OPERATOR, actor="eve"
    )


def opening(user: str, amount_minor: int, bank: str = "SBI") -> Transaction:
    return replace(order(Kind.DEPOSIT, user, amount_minor), kind=Kind.OPEN, payer_bank=bank, payee_bank=bank)


def close(cluster: InProcessCluster):
    return run_without_loop(close_window(cluster.gateway, "eve", cluster.now_us))


def settle(cluster: InProcessCluster, window) -> list[Transaction]:
    settlements = [debt.settlement(new_id(), "eve", "RTGS") for debt in window.debts()]
    assert {cluster.submit(each).decision.reason for each in settlements} <= {Reason.NONE, Reason.ALREADY_SETTLED}
    settled = replace(window, settled_at_us=cluster.now_us, settled_by="eve", reference="RTGS")
    run_without_loop(store_window(cluster.gateway, settled, cluster.now_us))
    return settlements


def write_history(folder: Path, currency: str = "INR") -> SimpleNamespace:
    """Leave a stopped cluster in ``folder``. Windows 1 and 2 are settled, 3 is closed, and ICICI owes HDFC 27."""
    cluster = InProcessCluster(folder, currency)
    authorize, request = partial(authorization, currency=currency), partial(order, currency=currency)
    paid, captured, voided, left_open = (
        payment(300, currency=currency),
        authorize(200),
        authorize(50),
        authorize(70),
    )
    expired, capture = authorize(40, expires_at_us=1), capture_of(captured, new_id(), 150)
    committed = [
        *(paid, refund_of(paid, new_id(), 100)),
        *(captured, capture, refund_of(capture, new_id(), None)),
        *(voided, void_of(voided, new_id(), BY_OPERATOR), expired, expiry_of(expired, 2), left_open),
        *(request(Kind.DEPOSIT, "alice", 500), request(Kind.WITHDRAWAL, "bob", 1000), request(Kind.CLOSE, "bob")),
        *(request(kind, "alice") for kind in (Kind.FREEZE, Kind.UNFREEZE, Kind.FREEZE)),
        replace(opening("carol", 0, "HDFC"), currency=currency),
    ]
    assert all(cluster.submit(each).decision.is_committed for each in committed)
    refused = request(Kind.DEPOSIT, "bob", 5)
    declined = [refused, refund_of(capture, new_id(), None), void_of(captured, new_id(), "bob")]
    assert not any(cluster.submit(each).decision.is_committed for each in declined)
    committed += settle(cluster, close(cluster))
    cluster.pay(30, payer="bob", payer_bank="HDFC", payee_bank="ICICI")
    committed += settle(cluster, close(cluster))
    cluster.pay(20)
    close(cluster)
    cluster.pay(7)
    assert {each.kind for each in committed} == set(Kind) - CHECKOUT_KINDS
    history = SimpleNamespace(cluster=cluster, committed=committed, refused=refused, paid=paid, open=left_open)
    history.accounts, history.totals = _accounts(cluster), cluster.gateway.coordinator.totals
    history.windows = run_without_loop(cluster.gateway.store.windows())
    cluster.stop()
    return history


def _accounts(cluster: InProcessCluster) -> dict:
    return {name: run_without_loop(bank.store.read_accounts("", 100)) for name, bank in cluster.banks.items()}


def assert_behaves_like(history: SimpleNamespace, folder: Path) -> None:
    """Start the cluster in ``folder``, and use everything that ``history`` has left open."""
    cluster = InProcessCluster(folder)
    cluster.now_us, gateway = history.cluster.now_us, cluster.gateway
    assert _accounts(cluster) == history.accounts
    renumbered = {"sequence": 0, "newest": {}}
    assert replace(gateway.coordinator.totals, **renumbered) == replace(history.totals, **renumbered)
    assert all(cluster.submit(each).replayed for each in [*history.committed, history.refused])
    assert cluster.submit(refund_of(history.paid, new_id(), 201)).decision.reason is Reason.EXCEEDS_REFUNDABLE
    assert cluster.submit(order(Kind.WITHDRAWAL, "alice", 1)).decision.reason is Reason.ACCOUNT_FROZEN
    assert [each.status for each in _accounts(cluster)["SBI"][1:]] == [AccountStatus.FROZEN, AccountStatus.CLOSED]

    assert run_without_loop(gateway.store.due_decisions(DEADLINE_US - 1, BANKS, 9)) == []
    [due] = run_without_loop(gateway.store.due_decisions(DEADLINE_US, BANKS, 9))
    cluster.now_us = DEADLINE_US
    assert cluster.submit(expiry_of(due.transaction, DEADLINE_US)).decision.is_committed

    assert close(cluster).number > 2
    for window in [gateway.windows.closed[number] for number in gateway.windows.unpaid]:
        settle(cluster, window)
    clearing = [each for name in ("HDFC", "ICICI") for each in _accounts(cluster)[name] if each.name[1].isupper()]
    assert [each.posted for each in clearing] == [0, 0]
    assert cluster.submit(refund_of(history.paid, new_id(), None)).decision.transaction.amount_minor == 200
    cluster.stop()
    assert cluster.audit().findings == []
