"""The demonstration: a bank dies between its vote and the decision, and the payment still completes.

It uses only ordinary means. The payee's bank is frozen, so that the decision has to wait. The payer's bank
votes yes, which shows in its books, and is killed with -9. Then the payee's bank thaws and votes. Every step
is verified, none is assumed.

The banks are the first two in cluster.yaml, in that order. Payer and payee are the first
customers in users.json who qualify.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

from interbank import Client, ClientError, PaymentRequest, PaymentResult, Unauthenticated, new_payment_id
from nodes.core.settlement import Positions, check_positions, sum_paid_in
from nodes.security.users import Role
from nodes.wire.codec import clearing_from_proto
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.ops.admin_client import connect_bank, connect_gateway
from orchestrator.output.errors import CommandError
from orchestrator.output.formats import format_money
from orchestrator.shell.session import connect
from orchestrator.supervisor.control import send_command, stream_command

_AMOUNT_MINOR = 10_000
_DEADLINE_S = 15.0


class DemonstrationFailed(Exception):
    """A step did not have the expected result; the message says which."""


@dataclass(frozen=True, slots=True)
class Cast:
    """Who pays whom, from which bank to which."""

    payer: str
    payer_bank: str
    payee: str
    payee_bank: str

    @property
    def payer_account(self) -> str:
        """The account that the money comes from."""
        return f"{self.payer}@{self.payer_bank}"

    @property
    def payee_account(self) -> str:
        """The account that the money goes to."""
        return f"{self.payee}@{self.payee_bank}"


def find_cast(config: ClusterConfig) -> Cast:
    """Choose payer, payee and banks.

    Raises `CommandError`, and `ConfigError` if users.json cannot be used.
    """
    banks = [name for name in config.banks if name not in config.remote_banks]
    if len(banks) < 2:
        raise CommandError(f"the demo needs two banks on this host, and cluster.yaml has only {', '.join(banks)}")
    payer_bank, payee_bank, *_ = banks
    customers = [user for user in read_users(config) if user.role is Role.CUSTOMER and not user.is_disabled]
    payers = [user.name for user in customers if user.accounts.get(payer_bank, 0) >= _AMOUNT_MINOR]
    if not payers:
        amount = format_money(_AMOUNT_MINOR, config.currency)
        raise CommandError(f"no customer in {config.users.name} has {amount} at {payer_bank}")
    payees = [user.name for user in customers if payee_bank in user.accounts]
    if not payees:
        raise CommandError(f"no customer in {config.users.name} has an account at {payee_bank}")
    payer = payers[0]
    return Cast(payer, payer_bank, next((name for name in payees if name != payer), payer), payee_bank)


class Demonstration:
    """One run of the demonstration; ``say`` receives each line as it happens.

    ``password`` is tried if the payer does not have the demo password.
    """

    def __init__(
        self, config: ClusterConfig, cast: Cast, password: str | None, say: Callable[[str], None]
    ) -> None:
        self._config = config
        self._cast = cast
        self._password = password
        self._say = say
        self._began = time.monotonic()

    def run(self) -> None:
        """Run all steps; raises `DemonstrationFailed`."""
        with connect(self._config) as client:
            try:
                self._log_in(client)
                self._run_as(client)
            except ClientError as error:
                raise DemonstrationFailed(
                    f"{error} (if the password was changed, set CLUSTER_PASSWORD)"
                ) from error

    def _log_in(self, client: Client) -> None:
        payer = self._cast.payer
        try:
            client.log_in(payer, f"{payer}123")
        except Unauthenticated:
            if self._password is None:
                raise
            client.log_in(payer, self._password)

    def _run_as(self, client: Client) -> None:
        cast, currency = self._cast, self._config.currency
        before = client.balances(cast.payer_bank).balances[0]
        amount, has = format_money(_AMOUNT_MINOR, currency), format_money(before.available_minor, currency)
        self._step(f"{cast.payer} has {has} at {cast.payer_bank}")
        if before.available_minor < _AMOUNT_MINOR:
            raise DemonstrationFailed(f"{cast.payer} has only {has} at {cast.payer_bank}, and needs {amount}")
        freeze = {"do": "pause", "node": cast.payee_bank, "for_s": _DEADLINE_S}
        # The bank thaws at the end of this connection, even if this process is killed.
        with closing(stream_command(self._config.folder.control_socket, freeze)) as frozen:
            next(frozen, None)
            self._step(f"{cast.payee_bank} is frozen: its vote has to wait")
            payment_id = new_payment_id()
            request = PaymentRequest(
                payment_id, cast.payer_account, cast.payee_account, _AMOUNT_MINOR, currency, "demo"
            )
            paying = ThreadPoolExecutor(1).submit(client.pay, request)
            self._step(f"{cast.payer} pays {cast.payee_account} {amount} from {cast.payer_bank}: {payment_id}")
            with connect_bank(self._config, cast.payer_bank) as bank:
                self._wait(lambda: bank.is_prepared(payment_id), f"{cast.payer_bank} voted yes")
            send_command(self._config.folder.control_socket, {"do": "kill", "node": cast.payer_bank})
            self._step(
                f"{cast.payer_bank} is killed with -9: it has promised the money, but does not know the decision"
            )
        self._step(f"{cast.payee_bank} resumes, and votes")
        result = paying.result()
        self._step(f"the gateway has decided: {result.outcome} {result.reason}".rstrip())
        self._wait(
            lambda: self._is_posted(client, before.posted_minor, result),
            f"{cast.payer_bank} is back, and has carried out the decision",
        )
        self._check_money()
        self._say(draw(cast, result.outcome))

    def _is_posted(self, client: Client, before_minor: int, result: PaymentResult) -> bool:
        """Return whether the payer's bank is back with exactly the balance that the decision implies."""
        wanted = before_minor - (_AMOUNT_MINOR if result.outcome == "committed" else 0)
        try:
            balance = client.balances(self._cast.payer_bank).balances[0]
        except ClientError:
            return False
        return balance.posted_minor == wanted and balance.held_minor == 0

    def _check_money(self) -> None:
        """Verify that all books add up in one consistent cut; retry, since banks may still be posting."""
        positions: Positions = {}

        def agree() -> bool:
            nonlocal positions
            try:
                cut = gateway.take_snapshot()
            except ClientError:
                return False
            positions = {bank.bank: clearing_from_proto(bank) for bank in cut.banks}
            return not check_positions(positions)

        with connect_gateway(self._config) as gateway:
            self._wait(agree, "all banks answer, and agree on what they owe each other")
        currency = self._config.currency
        owned = format_money(sum_paid_in(positions)[currency], currency)
        self._step(f"all books add up: customers own {owned}, exactly what was paid in")

    def _wait(self, is_so: Callable[[], bool], what: str) -> None:
        gives_up = time.monotonic() + _DEADLINE_S
        while not is_so():
            if time.monotonic() > gives_up:
                raise DemonstrationFailed(f"{what}: not within {_DEADLINE_S:g} s")
            time.sleep(0.01)
        self._step(what)

    def _step(self, what: str) -> None:
        self._say(f"{time.monotonic() - self._began:6.2f} s  {what}")


def draw(cast: Cast, outcome: str) -> str:
    """Return a drawing of what happened."""
    width = max(len(cast.payer_bank), len(cast.payee_bank))
    lead, between = " " * (len(cast.payer) + 15), width + 32
    return f"""
  {cast.payer} ──pay──> gateway ──prepare──> {cast.payer_bank:<{width}}  yes ✗ killed ······ back: asks, posts
{lead}│{" " * between}│
{lead}├──────prepare──> {cast.payee_bank:<{width}}  (frozen) ·· yes
{lead}│{" " * between}│
{lead}└{"─" * between}┴─ decision: {outcome.upper()} ──> {cast.payer}
"""
