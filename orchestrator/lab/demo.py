"""`cluster demo`: a bank crashes between its vote and the decision, and the payment still completes.

The demo does not need failpoints. It pauses the payee's bank, so that the gateway cannot decide yet. The payer's
bank votes yes and is killed with SIGKILL. Then the payee's bank resumes and votes. Every step is verified.
The demo then goes on with a payment to three banks (`orchestrator.lab.demo_group`).

If the gateway has replicas, the demo kills the gateway's leader instead of the bank, and a follower takes over.

If a bank has ``ledger: example``, the demo uses it as the payer's bank and kills its ledger instead. The ledger is
paused after it has applied the debit, which guarantees that the transfer that completes the payment is still
unanswered when the ledger is killed.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from interbank import (
    Balance,
    Client,
    ClientError,
    PaymentOrder,
    PaymentResult,
    Unauthenticated,
    Unavailable,
    new_payment_id,
)
from interbank.connector import CLEARING, SUSPENSE
from interbank.money import format_money
from interbank.names import transaction_id_from_key
from interbank.v1.operator_pb2 import GetStatusRequest, GetStatusResponse, OwnLedgerStatus
from nodes.common.errors import CommandError
from nodes.core.process_names import GATEWAY
from nodes.core.roles import Role
from nodes.core.settlement import check_positions, sum_paid_in
from orchestrator.admin.client import connect_bank
from orchestrator.admin.money.reconcile import compare_ledger
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_example_balances, read_users
from orchestrator.lab.demo_group import GroupDemo
from orchestrator.lab.demo_steps import DemoSteps, is_prepared
from orchestrator.lab.harness.checker import snapshot_positions
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import COMMITTED

_AMOUNT_MINOR = 10_000


class DemoConfig(NamedTuple):
    """The payer and the payee of the demo payment, and their banks."""

    payer: str
    payer_bank: str
    payee: str
    payee_bank: str


def choose_accounts(config: ClusterConfig) -> DemoConfig:
    """Choose two local banks, a payer with enough money, and a payee. Raises `CommandError`.

    Banks with an example ledger are preferred. Banks with any other kind of own ledger are chosen last.
    """
    banks = [name for name in config.banks if name not in config.remote_banks]
    banks.sort(key=lambda name: (name not in config.example_ledgers, config.banks[name].ledger is not None))
    if len(banks) < 2:
        raise CommandError(f"the demo needs two banks on this host, and cluster.yaml has only {', '.join(banks)}")
    payer_bank, payee_bank, *_ = banks
    customers = [user for user in read_users(config) if user.role is Role.CUSTOMER and not user.is_disabled]
    balances_minor = {user.name: user.accounts.get(payer_bank, 0) for user in customers}
    if payer_bank in config.example_ledgers:
        balances_minor |= read_example_balances(config, payer_bank)
    payers = [user.name for user in customers if balances_minor[user.name] >= _AMOUNT_MINOR]
    if not payers:
        amount = format_money(_AMOUNT_MINOR, config.currency)
        raise CommandError(f"no customer in {config.users.name} has {amount} at {payer_bank}")
    payees = [user.name for user in customers if payee_bank in user.accounts]
    if not payees:
        raise CommandError(f"no customer in {config.users.name} has an account at {payee_bank}")
    payer = payers[0]
    return DemoConfig(payer, payer_bank, next((name for name in payees if name != payer), payer), payee_bank)


class Demo(DemoSteps):
    """One run of the demo."""

    def __init__(self, cluster: ClusterHandle, accounts: DemoConfig, log: Callable[[str], None]) -> None:
        super().__init__(cluster, log, time.monotonic())
        self._accounts = accounts
        payer, payee = f"{accounts.payer}@{accounts.payer_bank}", f"{accounts.payee}@{accounts.payee_bank}"
        self._request = PaymentOrder(new_payment_id(), payer, payee, _AMOUNT_MINOR, self._currency, "demo")

    def run(self) -> None:
        """Run all steps. Raises `CommandError` or `interbank.ClientError` if one fails."""
        payer, payer_bank, *_ = self._accounts
        is_replicated = len(self._cluster.config.gateway.replicas) > 1
        with self._cluster.connect(retry=is_replicated) as client:
            self._cluster.retry(lambda: self._log_in(client))
            before = self._cluster.retry(lambda: self._read_balance(client))
            available, amount = self._format(before.available_minor), self._format(_AMOUNT_MINOR)
            self._step(f"{payer} has {available} at {payer_bank}")
            if before.available_minor < _AMOUNT_MINOR:
                raise CommandError(f"{payer} has only {available} at {payer_bank}, and needs {amount}")
            if payer_bank in self._cluster.config.example_ledgers:
                self._pay_through_ledger_crash(client, before.posted_minor)
                return
            outcome = self._pay_through_failover(client) if is_replicated else self._pay_through_crash(client)
            posted_minor = before.posted_minor - (_AMOUNT_MINOR if outcome == COMMITTED else 0)
            self._await(
                lambda: self._has_posted(client, posted_minor),
                f"{payer_bank} has debited {amount} exactly once, and no money is on hold"
                if is_replicated
                else f"{payer_bank} has restarted and applied the decision",
            )
            if not is_replicated:
                self._log(draw_diagram(self._accounts, outcome))
                GroupDemo(self._cluster, self._log, self._started_s, client, self._request.payer_account).run()
        total = self._format(self._check_positions()[self._currency])
        self._step(f"all ledgers add up: customers own {total}, exactly the amount that was paid in")

    def _check_positions(self) -> Mapping[str, int]:
        """Return what was paid in, by currency."""
        positions = snapshot_positions(self._cluster)
        if findings := check_positions(positions):
            raise CommandError("; ".join(findings))
        self._step("all banks agree on what they owe each other")
        return sum_paid_in(positions)

    def _log_in(self, client: Client) -> None:
        """Try the demo password, then the one of the cluster handle."""
        payer = self._accounts.payer
        try:
            client.login(payer, f"{payer}123")
        except Unauthenticated as error:
            if not self._cluster.password:
                raise CommandError(
                    f"{error} (set CLUSTER_PASSWORD to the password, or to an API key if the payer has a passkey)"
                ) from error
            self._cluster.log_in(client, payer)

    def _pay_through_crash(self, client: Client) -> str:
        _, payer_bank, _, payee_bank = self._accounts
        with self._undecided_payment(client.send) as response:
            self._cluster.control("kill", payer_bank)
            self._step(
                f"{payer_bank} is killed with -9: the money is on hold, but the bank does not know the decision"
            )
            self._step(f"{payee_bank} resumes and votes")
        result = response.result()
        self._step(f"the gateway has decided: {result.outcome} {result.reason}".rstrip())
        return result.outcome

    def _pay_through_ledger_crash(self, client: Client, before_minor: int) -> None:
        payer, payer_bank, _, payee_bank = self._accounts
        ledger, amount = self._cluster.folder.example_ledger(payer_bank).name, self._format(_AMOUNT_MINOR)
        self._await(
            self._is_outbox_empty, f"that money is stored in an ordinary table on the PostgreSQL server {ledger}"
        )
        with ExitStack() as until_killed:
            with self._undecided_payment(client.send) as response:
                until_killed.enter_context(self._paused(ledger))
                self._step(f"{ledger} has moved {amount} from {payer} to {SUSPENSE}, and is now paused")
                self._step(f"{payee_bank} resumes and votes")
            result = response.result()
            self._step(f"the gateway has decided: {result.outcome} {result.reason}".rstrip())
            is_paid = result.outcome == COMMITTED
            self._await(
                lambda: self._ledger_status().outbox > 0,
                f"{payer_bank} has queued the transfer from {SUSPENSE} to {CLEARING if is_paid else payer} in its"
                " outbox, but the ledger has not answered",
            )
            self._cluster.control("kill", ledger)
            self._step(f"{ledger} is killed with -9: it has booked only half of the payment")
        self._await(
            self._is_outbox_empty,
            f"{ledger} has restarted, and {payer_bank} has retried the transfer with the same ID",
        )
        posted_minor = before_minor - _AMOUNT_MINOR * is_paid
        self._await(
            lambda: self._has_posted(client, posted_minor),
            f"{payer} has {self._format(posted_minor)} in the table",
        )
        self._reconcile()
        self._check_positions()

    def _status(self, node: str) -> GetStatusResponse:
        return self._cluster.retry(lambda: self._cluster.leader_status(node))

    def _ledger_status(self) -> OwnLedgerStatus:
        return self._status(self._accounts.payer_bank).bank.own_ledger

    def _is_outbox_empty(self) -> bool:
        if (status := self._ledger_status()).stopped:
            raise CommandError(f"{self._accounts.payer_bank} has stopped voting, because {status.stopped}")
        return not status.outbox

    def _reconcile(self) -> None:
        name = self._accounts.payer_bank
        with connect_bank(self._cluster.config, name) as bank:
            # The connector notices a lost connection by using it.
            report = self._cluster.retry(lambda: compare_ledger(bank))
        if report.difference_count or report.findings or report.stopped:
            raise CommandError(
                f"the ledger of {name} does not reconcile: run `cluster reconcile {name}` for details"
            )
        own = (f"{each} has {self._format(report.own_balances_minor[each])}" for each in (SUSPENSE, CLEARING))
        self._step(f"the ledger's {report.transfers:,} transfers match the journal of {name}: {', '.join(own)}")

    def _pay_through_failover(self, client: Client) -> str:
        def pay(request: PaymentOrder) -> PaymentResult:
            [answer] = client.pay_many([request])
            if isinstance(answer, ClientError):
                raise answer
            return answer

        leader, epoch = self._cluster.leader(GATEWAY), self._status(GATEWAY).gateway.epoch
        self._step(f"{leader} is the leader, in epoch {epoch}")
        with self._undecided_payment(pay) as response:
            self._cluster.control("kill", leader)
            if response.done():
                raise CommandError(f"the payment was decided before {leader} could be killed: run the demo again")
            self._step(f"{leader} is killed with -9: the money is on hold, and no decision has been made")
            self._step(f"{self._accounts.payee_bank} resumes")
        self._await(lambda: self._status(GATEWAY).gateway.epoch > epoch, f"the lease of {leader} has expired")
        status = self._status(GATEWAY)
        self._step(f"{self._cluster.leader(GATEWAY)} has taken over, in epoch {status.gateway.epoch}")
        if (result := response.result()).outcome != COMMITTED:
            raise CommandError(f"the payment was {result.outcome}: {result.reason}")
        self._step("the client has retried the payment with the same ID: committed")
        if not self._cluster.retry(lambda: pay(self._request)).replayed:
            raise CommandError("another retry of the payment was not recognized as a duplicate")
        self._step("another retry returns the recorded outcome")
        return result.outcome

    @contextmanager
    def _undecided_payment(self, pay: Callable[[PaymentOrder], PaymentResult]) -> Iterator[Future[PaymentResult]]:
        """Start the payment. During the block, the payer's bank holds the money and the payee's is paused."""
        payer, payer_bank, _, payee_bank = self._accounts
        key, paused_process = self._request.payment_id, self._cluster.leader(payee_bank)
        transaction_id = transaction_id_from_key(key, payer)

        def has_voted() -> bool:
            is_decided = response.done()
            if self._cluster.retry(lambda: is_prepared(bank, key)):
                return True
            if is_decided:
                raise CommandError(
                    f"the payment was declined ({response.result().reason}) before the demo saw the vote of"
                    f" {payer_bank}; if this machine is overloaded, raise gateway.payment_timeout in cluster.yaml"
                )
            return False

        with connect_bank(self._cluster.config, payer_bank) as bank, ExitStack() as pause:
            # Connect now, so that the handshake uses none of the payment's time.
            self._cluster.retry(lambda: bank.call(GetStatusRequest()))
            pause.enter_context(self._paused(paused_process))
            self._step(f"{paused_process} is paused, so it cannot vote yet")
            pool = ThreadPoolExecutor(1)
            response = pool.submit(self._cluster.retry, lambda: pay(self._request))
            pool.shutdown(wait=False)
            amount = self._format(_AMOUNT_MINOR)
            self._step(f"{payer} pays {self._request.payee_account} {amount} from {payer_bank}: {transaction_id}")
            self._await(has_voted, f"{payer_bank} voted yes")
            yield response

    def _read_balance(self, client: Client) -> Balance:
        if balances := client.balances(self._accounts.payer_bank).balances:
            return balances[0]
        raise Unavailable(f"{self._accounts.payer_bank} does not report the balance of {self._accounts.payer}")

    def _has_posted(self, client: Client, posted_minor: int) -> bool:
        with suppress(ClientError):
            balance = self._read_balance(client)
            return (balance.posted_minor, balance.held_minor) == (posted_minor, 0)
        return False


def draw_diagram(accounts: DemoConfig, outcome: str) -> str:
    """Return a diagram of what happened."""
    payer, payer_bank, _, payee_bank = accounts
    width = max(len(payer_bank), len(payee_bank))
    indent, span = " " * (len(payer) + 15), width + 32
    return f"""
  {payer} ──pay──> gateway ──prepare──> {payer_bank:<{width}}  yes ✗ killed ······ back: asks, posts
{indent}│{" " * span}│
{indent}├──────prepare──> {payee_bank:<{width}}  (paused) ·· yes
{indent}│{" " * span}│
{indent}└{"─" * span}┴─ decision: {outcome.upper()} ──> {payer}
"""
