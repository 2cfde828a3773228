"""Fills the databases of a cluster that has not started yet with a synthetic history of payments.

`cluster bench` uses it to measure the cost of a long history. The payments go through the rules and stores of the
gateway and the banks, as in a rebuild, so the files are as the nodes would have written them and pass an audit.
"""

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, closing
from itertools import islice
from pathlib import Path

import click

from nodes.bank.batch import BankState, commit, load_state
from nodes.common.errors import ConfigError
from nodes.common.process import exit_with_parent
from nodes.core.hash_chain import HashChain
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.gateway.transaction_log import TransactionLog
from nodes.recovery.bank import OpeningAccounts, open_all_accounts
from nodes.recovery.rules import replay
from nodes.storage import database_at
from nodes.storage.interface import GatewayChanges, GatewayStore

_BATCH_SIZE = 10_000
_INTERVAL_US = 100
_PATH = click.Path(path_type=Path)


def _generate_payments(
    times_us: range, payers: Sequence[str], payees: Sequence[str], banks: Sequence[str], currency: str
) -> Iterator[tuple[Transaction, int]]:
    """Yield (payment, time) for each time: one minor unit between random users at two random banks."""
    choices = random.Random(0)
    for number, at_us in enumerate(times_us):
        payer_bank, payee_bank = choices.sample(banks, 2)
        payer, payee = choices.choice(payers), choices.choice(payees)
        yield Transaction(_uuid7(at_us, number), payer, payer_bank, payee, payee_bank, 1, currency, ""), at_us


def _uuid7(at_us: int, number: int) -> bytes:
    """Return a UUID version 7 (RFC 9562), as a client would have created it at that time."""
    return ((at_us // 1000) << 80 | 0x7 << 76 | 0x2 << 62 | number).to_bytes(16)


async def _write_history(
    gateway: GatewayStore, log: Path, banks: Sequence[BankState], payments: Iterator[tuple[Transaction, int]]
) -> None:
    """Commit all payments. The transaction log gets only the last one, as if it had been rotated."""
    with closing(TransactionLog(log)) as transactions:
        await transactions.open(gateway)
        epoch, chain = await gateway.begin_epoch(), HashChain(await gateway.chain_head())
        decisions: list[Decision] = []
        while batch := list(islice(payments, _BATCH_SIZE)):
            decisions = [
                Decision(sequence, epoch, payment, Outcome.COMMITTED, Reason.NONE, at_us, at_us, at_us, at_us)
                for sequence, (payment, at_us) in enumerate(batch, chain.head.last_sequence + 1)
            ]
            now_us = decisions[-1].decided_at_us
            chain.append(decisions, now_us)
            await gateway.commit(GatewayChanges(decisions, chain=chain.take_changes()))
            for bank in banks:
                participant = bank.participant
                own = [decision for decision in decisions if participant.bank in decision.transaction.banks]
                missing = participant.missing_accounts([decision.transaction for decision in own])
                participant.ledger.cache(await bank.store.load_accounts(missing))
                for decision in own:
                    replay(participant, decision, None)
                await commit(bank, now_us)
        await transactions.append(decisions[-1:], gateway)


async def _preload(
    gateway: Path,
    transactions: Path,
    banks: Sequence[tuple[str, Path]],
    accounts: OpeningAccounts,
    payees: int,
    payments: int,
) -> None:
    now_us = time.time_ns() // 1000
    times_us = range(now_us - payments * _INTERVAL_US, now_us, _INTERVAL_US)
    # The accounts are opened before all payments, because an audit merges the nodes' records by time.
    opened_us = times_us.start - _INTERVAL_US
    empty = {f"payee-{number}": 0 for number in range(payees)}
    async with AsyncExitStack() as stores:
        states = {}
        for name, database in banks:
            store = await stores.enter_async_context(await database_at(database).open_bank(name))
            states[name] = state = await load_state(name, store)
            await open_all_accounts(state, accounts, opened_us)
            await open_all_accounts(state, OpeningAccounts(accounts.currency, empty), opened_us)
        if payments:
            history = _generate_payments(
                times_us, [*accounts.opening_minor], [*empty], [*states], accounts.currency
            )
            async with await database_at(gateway).open_gateway() as decisions:
                await _write_history(decisions, transactions, [*states.values()], history)


@click.command()
@click.option("--gateway", type=_PATH, required=True, help="The gateway's database, which is created.")
@click.option("--transactions", type=_PATH, required=True, help="The gateway's transaction log.")
@click.option(
    "--bank",
    "banks",
    type=(str, _PATH),
    multiple=True,
    metavar="NAME DATABASE",
    help="A bank, and its database, which is created.",
)
@click.option("--payer", "payers", type=(str, int), multiple=True, metavar="USER PAISE", help="At every bank.")
@click.option("--payees", type=click.IntRange(1), required=True, help="Open empty accounts payee-0, payee-1, ...")
@click.option("--payments", type=click.IntRange(0), default=0, help="The number of payments from users to payees.")
@click.option("--lifeline-fd", type=int, help="A pipe; this program exits when it closes.")
def main(  # noqa: PLR0913 - one for each option
    *,
    gateway: Path,
    transactions: Path,
    banks: Sequence[tuple[str, Path]],
    payers: Sequence[tuple[str, int]],
    payees: int,
    payments: int,
    lifeline_fd: int | None,
) -> None:
    """Fill the databases of a cluster that has not started yet with past payments."""
    if len(banks) < 2:
        raise click.BadParameter("payments need two banks", param_hint="--bank")
    exit_with_parent(lifeline_fd)
    try:
        asyncio.run(_preload(gateway, transactions, banks, OpeningAccounts("INR", dict(payers)), payees, payments))
    except ConfigError as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
