"""Fills the databases of a cluster that has not started yet with a synthetic history of payments.

`cluster bench` uses it to measure the cost of a long history. The payments go through the rules and stores of the
gateway and the banks, as in a rebuild, so the files are as the nodes would have written them and pass an audit.
"""

import random
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path

import click

from nodes.bank.provisioning import load_accounts
from nodes.common.errors import ConfigError
from nodes.common.process import exit_with_parent
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.participant import Participant
from nodes.gateway.transaction_log import TransactionLog
from nodes.recovery.rules import replay
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore

_BATCH_SIZE = 10_000
_INTERVAL_US = 100
_PATH = click.Path(path_type=Path)


def _generate_payments(
    times_us: range, payers: Sequence[str], payees: Sequence[str], banks: Sequence[str], currency: str
) -> Iterator[tuple[Payment, int]]:
    """Yield (payment, time) for each time: one minor unit between random users at two random banks."""
    choices = random.Random(0)  # noqa: S311 - synthetic data
    for number, at_us in enumerate(times_us):
        payer_bank, payee_bank = choices.sample(banks, 2)
        payer, payee = choices.choice(payers), choices.choice(payees)
        yield Payment(_uuid7(at_us, number), payer, payer_bank, payee, payee_bank, 1, currency, ""), at_us


def _uuid7(at_us: int, number: int) -> bytes:
    """Return a UUID version 7 (RFC 9562), as a client would have created it at that time."""
    return ((at_us // 1000) << 80 | 0x7 << 76 | 0x2 << 62 | number).to_bytes(16)


def _write_history(
    gateway: GatewayStore,
    log: Path,
    banks: Mapping[str, BankStore],
    payments: Iterator[tuple[Payment, int]],
    now_us: int,
) -> None:
    """Commit all payments. The transaction log gets only the last one, as if it had been rotated."""
    with closing(TransactionLog(log, gateway)) as transactions:
        epoch, sequence = gateway.begin_epoch(), 0
        participants = [Participant(name, Ledger(store.load_account)) for name, store in banks.items()]
        decisions: list[Decision] = []
        while batch := list(islice(payments, _BATCH_SIZE)):
            decisions = [
                Decision(sequence + number, epoch, payment, Outcome.COMMITTED, Reason.NONE, at_us, at_us)
                for number, (payment, at_us) in enumerate(batch, 1)
            ]
            sequence += len(batch)
            gateway.commit(decisions, [], now_us)
            for participant in participants:
                for decision in decisions:
                    if participant.bank in decision.payment.banks:
                        replay(participant, decision, None)
                banks[participant.bank].commit(participant.ledger.take_changes(), now_us)
        transactions.append(decisions[-1:])


@click.command()
@click.option("--gateway", type=_PATH, required=True, help="The gateway's database, which is created.")
@click.option("--transactions", type=_PATH, required=True, help="The gateway's transaction log.")
@click.option(
    "--bank",
    "banks",
    type=(str, _PATH, _PATH),
    multiple=True,
    metavar="NAME DATABASE ACCOUNTS",
    help="A bank, its database, which is created, and its accounts file. All files must list the same users.",
)
@click.option("--payees", type=click.IntRange(1), required=True, help="Open empty accounts payee-0, payee-1, ...")
@click.option("--payments", type=click.IntRange(0), default=0, help="The number of payments from users to payees.")
@click.option("--lifeline-fd", type=int, help="A pipe; this program exits when it closes.")
def main(
    *,
    gateway: Path,
    transactions: Path,
    banks: Sequence[tuple[str, Path, Path]],
    payees: int,
    payments: int,
    lifeline_fd: int | None,
) -> None:
    """Fill the databases of a cluster that has not started yet with past payments."""
    if len(banks) < 2:
        raise click.BadParameter("payments need two banks", param_hint="--bank")
    exit_with_parent(lifeline_fd)
    now_us = time.time_ns() // 1000
    times_us = range(now_us - payments * _INTERVAL_US, now_us, _INTERVAL_US)
    # The accounts are opened before all payments, because an audit merges the nodes' records by time.
    opened_us = times_us.start - _INTERVAL_US
    payee_names = [f"payee-{number}" for number in range(payees)]
    try:
        with ExitStack() as stack:
            stores = {}
            for name, database, accounts_file in banks:
                accounts = load_accounts(accounts_file)
                stores[name] = store = stack.enter_context(closing(BankStore.open(database, name)))
                store.open_accounts(accounts.opening_minor, accounts.currency, opened_us)
                store.open_accounts(dict.fromkeys(payee_names, 0), accounts.currency, opened_us)
            if payments:
                payers = list(accounts.opening_minor)
                history = _generate_payments(times_us, payers, payee_names, list(stores), accounts.currency)
                _write_history(
                    stack.enter_context(closing(GatewayStore.open(gateway))), transactions, stores, history, now_us
                )
    except (ConfigError, DatabaseError) as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
