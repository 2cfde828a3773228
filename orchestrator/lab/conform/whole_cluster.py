"""The last case: a temporary cluster pays through the connector while its nodes and ledger are killed."""

import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from interbank import Client, ClientError, PaymentResult, TransactionResult, new_payment_id
from interbank.connector import CLEARING, OWN_ACCOUNTS, Account, Posting
from interbank.http_connector import HttpConnector
from interbank.v1.operator_pb2 import BankStatus
from nodes.common.waiting import TIMEOUT_S, Deadline, poll
from nodes.core.process_names import GATEWAY
from orchestrator.admin.client import AdminClient, connect_bank
from orchestrator.admin.money.reconcile import compare_ledger
from orchestrator.lab.conform.concurrent import repeating
from orchestrator.lab.conform.probe import Failure, Probe, case
from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster

_OWN, _OTHER = "OWN", "OTHER"
_FUNDS_MINOR = 10**8
_COMMITS = 20
"""Before each kill, and after the last."""
_SENT = [
    "payments, refunds, authorizations, captures and voids, with kills of the node, the gateway and the ledger"
]


class LaterTransfers(HttpConnector):
    """A view of the ledger that looks unused, as a new node requires.

    The view hides the transfers up to position ``after``, and offsets the balances of the internal accounts so
    that they start at 0. The alternative, a reconciliation with ``correct``, would reverse every earlier transfer
    in the ledger.
    """

    def __init__(self, endpoint: Sequence[str], after: int, balances_minor: Mapping[str, int]) -> None:
        url, ca, certificate, key = endpoint
        super().__init__(url, ca, certificate, key)
        self._after, self._offsets_minor = after, Counter(balances_minor)

    def accounts(self, names: Sequence[str]) -> list[Account]:
        """Return the accounts, subtracting the initial balances from the internal accounts."""
        return [
            replace(each, balance_minor=each.balance_minor - self._offsets_minor[each.name])
            for each in super().accounts(names)
        ]

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """Return a page of the later transfers."""
        return super().transfers(max(after, self._after), limit)


@case(
    "all rules",
    "A real cluster makes payments through the connector while processes are killed, and every balance is"
    " correct afterwards.",
    "Fix the failures of the other cases first. If there are none, the node's message above describes the"
    " problem.",
)
def cluster(probe: Probe) -> None:
    probe.require("restart")
    probe.begin(_FUNDS_MINOR)
    own_minor = {name: probe.balances[name] for name in OWN_ACCOUNTS}
    options = {"endpoint": probe.target.endpoint, "after": probe.end_of_list(), "balances_minor": own_minor}
    ledger = {"connector": f"{__name__}:{LaterTransfers.__name__}", "options_file": "ledger.json"}
    users = dict.fromkeys((probe.first, probe.second), "1000000")
    spec = ClusterSpec([_OWN, _OTHER], users, f"currency: {probe.target.currency}", ledgers={_OWN: ledger})
    with TempCluster(spec) as running:
        (running.folder.root / "ledger.json").write_text(json.dumps(options))
        try:
            _pay_and_reconcile(probe, running)
            return
        except Failure as error:
            failure = error  # raised below, so that the cluster's folder is removed
    raise failure


def _pay_and_reconcile(probe: Probe, running: TempCluster) -> None:
    running.up()
    with ExitStack() as stack:
        first, second = (
            stack.enter_context(running.connect(user, retry=True)) for user in (probe.first, probe.second)
        )
        load = _Load(probe, first, second)

        def await_commits() -> None:
            wanted = load.commits + _COMMITS
            _await(running, lambda _: load.commits >= wanted, "payments do not commit")

        with repeating([load.pay, load.pay, load.authorize]):
            try:
                for kill in (
                    partial(running.control, "kill", _OWN),
                    partial(running.control, "kill", GATEWAY),
                    partial(probe.run_command, "restart"),
                ):
                    await_commits()
                    kill()
                await_commits()
            except BaseException:
                load.is_abandoned = True
                raise
    _await(running, lambda bank: not (bank.in_doubt or bank.own_ledger.outbox), "transfers remain unanswered")
    probe.may_be_down = True
    probe.check_balances(_SENT)
    with connect_bank(running.config, _OWN) as bank:
        found = poll(partial(_reconcile, bank), lambda found: found is not None)
    if found != []:
        raise Failure("the reconciliation failed", _SENT, found or ["the node cannot read the ledger"])
    probe.errors.clear()


def _reconcile(bank: AdminClient) -> list[str] | None:
    with suppress(ClientError):
        result = compare_ledger(bank)
        differences = [f"{each.account} lacks {each.missing_minor}" for each in result.differences]
        return [*filter(None, [result.stopped]), *differences, *result.findings]
    return None


def _await(running: TempCluster, condition: Callable[[BankStatus], bool], problem: str) -> None:
    deadline, last_error = running.deadline(), ""
    while not deadline.has_expired():
        with suppress(ClientError):
            bank = running.leader_status(_OWN).bank
            if bank.own_ledger.stopped:
                raise Failure("the node has stopped", _SENT, [bank.own_ledger.stopped])
            if condition(bank):
                return
            last_error = bank.own_ledger.error
        time.sleep(deadline.pause_s)
    raise Failure(
        problem,
        _SENT,
        [last_error or "no error was reported: the ledger is refusing the transfers, or is too slow"],
    )


class _Load:
    """The two users' transactions. What commits is booked in the probe's balances."""

    def __init__(self, probe: Probe, first: Client, second: Client) -> None:
        self.commits, self.is_abandoned = 0, False
        self._probe, self._first, self._second, self._lock = probe, first, second, threading.Lock()
        self._payer, self._currency = f"{probe.first}@{_OWN}", probe.target.currency

    def pay(self) -> None:
        """Pay to the other bank and within this one, and refund a part of each."""
        for bank, payee in ((_OTHER, CLEARING), (_OWN, self._probe.second)):
            pay = partial(self._first.pay, self._payer, f"{self._probe.second}@{bank}", currency=self._currency)
            if transaction_id := self._decide(pay, amount_minor=70):
                self._book(payee, 70)
                if self._decide(partial(self._second.refund, transaction_id), amount_minor=20):
                    self._book(payee, -20)

    def authorize(self) -> None:
        """Capture a part of one authorization, and void another."""
        payee = f"{self._probe.second}@{_OTHER}"
        authorize = partial(self._first.authorize, self._payer, payee, currency=self._currency)
        for end, minor in ((partial(self._second.capture, amount_minor=30), 30), (self._second.void, 0)):
            if transaction_id := self._decide(authorize, amount_minor=50):
                deadline = Deadline()
                while not (self._decide(partial(end, transaction_id)) or self.is_abandoned):
                    if deadline.has_expired():
                        raise Failure("an authorization cannot be captured or voided", _SENT)
                self._book(CLEARING, minor)

    def _book(self, payee: str, minor: int) -> None:
        with self._lock:
            self._probe.balances[self._probe.first] -= minor
            self._probe.balances[payee] += minor
            self.commits += 1

    def _decide(self, call: Callable[..., PaymentResult | TransactionResult], **arguments: int) -> str:
        """Repeat a call until it has an outcome. Return its transaction ID if it has committed."""
        # The deadline is longer than the one in `_await`, whose failure includes the ledger's error.
        key, deadline = new_payment_id(), Deadline(2 * TIMEOUT_S)
        while not self.is_abandoned:
            try:
                if (result := call(**arguments, idempotency_key=key, timeout=3)).outcome == "committed":
                    return result.transaction_id
                time.sleep(0.05)
                break
            except ClientError as error:
                if deadline.has_expired():
                    raise Failure("a transaction did not reach an outcome", _SENT, [str(error)]) from error
                time.sleep(deadline.pause_s)
        return ""
