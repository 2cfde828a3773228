"""The second part of `cluster demo`: one payment group to three banks commits as a whole, and another one fails.

The last payee's bank is paused, so that the gateway cannot decide yet, and another bank is killed after its vote.
In the second group, the payer's bank votes no on the last leg, because the account does not cover it.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from interbank import Client, GroupOrder, PaymentOrder, new_payment_id
from interbank.v1.bank_pb2 import TRANSACTION_STATE_PREPARED
from interbank.v1.operator_pb2 import GetStatusRequest, PaymentTrace, TracePaymentRequest
from nodes.common.errors import CommandError
from nodes.core.roles import Role
from nodes.presentation.diagram import draw_text, make_diagram
from nodes.presentation.explain import Evidence, conclude, list_bank_errors, read_node_events
from orchestrator.admin.client import AdminClient, connect_bank, connect_gateway
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.lab.demo_steps import DemoSteps, is_prepared
from orchestrator.lab.harness.cluster import ClusterHandle

_LEG_MINOR = 1_000
_BANKS = 3


def choose_payees(config: ClusterConfig, payer: str) -> list[str]:
    """Return an account of another customer at each of the first three local banks that have one."""
    name = payer.partition("@")[0]
    others = [
        it for it in read_users(config) if it.role is Role.CUSTOMER and not it.is_disabled and it.name != name
    ]
    banks = (bank for bank in config.banks if bank not in config.remote_banks)
    accounts = (next((f"{it.name}@{bank}" for it in others if bank in it.accounts), "") for bank in banks)
    return list(filter(None, accounts))[:_BANKS]


class GroupDemo(DemoSteps):
    """Sends the two groups from the account ``payer``, whose owner is logged in to ``client``."""

    def __init__(
        self, cluster: ClusterHandle, log: Callable[[str], None], started_s: float, client: Client, payer: str
    ) -> None:
        super().__init__(cluster, log, started_s)
        self._client, self._payer = client, payer
        self._payees = choose_payees(self._cluster.config, payer)

    def run(self) -> None:
        """Run all steps. Raises `CommandError` or `interbank.ClientError` if one fails."""
        [balance] = self._cluster.retry(lambda: self._client.balances(_bank_of(self._payer))).balances
        if len(self._payees) < _BANKS or balance.available_minor < 2 * _BANKS * _LEG_MINOR:
            self._step(
                f"a payment to three banks needs a payee at each, and {self._format(2 * _BANKS * _LEG_MINOR)}"
            )
            return
        with connect_gateway(self._cluster.config) as gateway:
            self._pay_through_crash(gateway)
            self._pay_too_much(gateway, balance.available_minor)

    def _pay_through_crash(self, gateway: AdminClient) -> None:
        _, victim, slow = map(_bank_of, self._payees)
        paused_process, pid = self._cluster.leader(slow), self._cluster.nodes()[victim].pid

        def has_voted() -> bool:
            # A trace would wait for the paused bank.
            return response.done() or self._cluster.retry(lambda: is_prepared(bank, order.legs[1].payment_id))

        with connect_bank(self._cluster.config, victim) as bank, ThreadPoolExecutor(1) as pool:
            # Connect now, so that the handshake uses none of the group's time.
            self._cluster.retry(lambda: bank.call(GetStatusRequest()))
            with self._paused(paused_process):
                self._step(f"{paused_process} is paused, so it cannot vote yet")
                order = self._announce([_LEG_MINOR] * _BANKS)
                response = pool.submit(self._cluster.retry, lambda: self._client.send_group(order))
                self._await(has_voted, f"{victim} voted yes")
                self._cluster.control("kill", victim)
                self._await(lambda: self._cluster.nodes()[victim].pid != pid, f"{victim} is killed with -9")
                self._step(f"{slow} resumes and votes")
            result = response.result()
        self._step(f"the gateway has decided all three legs at once: {result.outcome} {result.reason}".rstrip())
        self._show(gateway, order, f"{victim} has restarted, and every bank has applied the decision")

    def _pay_too_much(self, gateway: AdminClient, excessive_minor: int) -> None:
        order = self._announce([_LEG_MINOR, _LEG_MINOR, excessive_minor])
        result = self._cluster.retry(lambda: self._client.send_group(order))
        if result.failed_leg is None:
            raise CommandError(f"a group that exceeds the balance of {self._payer} was committed")
        self._step(f"leg {result.failed_leg + 1} is declined ({result.reason}), and the other legs with it")
        self._show(gateway, order, "every bank has released its holds, and nobody was paid")

    def _announce(self, amounts_minor: Sequence[int]) -> GroupOrder:
        legs = [
            PaymentOrder(new_payment_id(), self._payer, payee, amount_minor, self._currency, "demo")
            for payee, amount_minor in zip(self._payees, amounts_minor, strict=True)
        ]
        order = GroupOrder.create(legs)
        shares = ", ".join(f"{leg.payee_account} {self._format(leg.amount_minor)}" for leg in legs)
        self._step(f"{self._payer} pays {shares}, all or nothing: {order.group_id}")
        return order

    def _show(self, gateway: AdminClient, order: GroupOrder, description: str) -> None:
        def read() -> PaymentTrace:
            return self._cluster.retry(
                lambda: gateway.call(TracePaymentRequest(payment_id=order.group_id))
            ).traces[0]

        def is_applied() -> bool:
            trace = read()
            states = (it.state for leg in trace.legs for bank in leg.banks for it in bank.transactions)
            return not list_bank_errors(trace) and TRANSACTION_STATE_PREPARED not in states

        self._await(is_applied, description)
        evidence = Evidence(trace=read(), node_events=read_node_events(self._cluster.folder.logs))
        self._log("\n".join(["", *draw_text(make_diagram(evidence)), "", conclude(evidence), ""]))


def _bank_of(account: str) -> str:
    return account.partition("@")[2]
