"""Write a payment history for a cluster that has not started yet: ``python -m nodes.recovery.preload --help``.

Used to measure what a long history costs. Everything goes through the rules and stores that the
gateway and the banks use, so the files end up as they would have written them: decisions in
order, each committed payment in the journals of both banks, balances that match them, and the
hash chains. An audit finds no fault.
"""

import argparse
import random
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from nodes.bank.provisioning import OpeningAccounts, load_accounts
from nodes.common.errors import ConfigError
from nodes.common.parent_watch import exit_with_parent, parse_descriptor
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.participant import Participant
from nodes.gateway.transaction_log import TransactionLog
from nodes.recovery.rules import replay
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore

_BATCH = 10_000
_APART_US = 100
_VERSION_7_MS_BITS = 16


class Past(NamedTuple):
    """The history to write: how many payments, the last at ``ends_us``, between which users' accounts."""

    payments: int
    ends_us: int
    payers: Sequence[str]
    payees: Sequence[str]
    banks: Sequence[str]
    currency: str


def imagine(past: Past) -> Iterator[tuple[Payment, int]]:
    """Yield (payment, time in microseconds), oldest first: one unit each, between random banks and users."""
    lot = random.Random(0)  # noqa: S311 - a made-up past, not a secret
    for number in range(past.payments):
        at_us = past.ends_us - (past.payments - number) * _APART_US
        payer_bank, payee_bank = lot.sample(past.banks, 2)
        payer, payee = lot.choice(past.payers), lot.choice(past.payees)
        yield Payment(_name(number, at_us), payer, payer_bank, payee, payee_bank, 1, past.currency, ""), at_us


def _name(number: int, at_us: int) -> bytes:
    """Return an id as a client would have created it at that time (RFC 9562, version 7)."""
    head = (at_us // 1000) << _VERSION_7_MS_BITS | 0x7000
    return (head << 64 | 0x8 << 60 | number).to_bytes(16)


def write_past(gateway: GatewayStore, transactions: Path, banks: Mapping[str, BankStore], past: Past) -> None:
    """Write the whole history.

    The file of transactions gets only the last one, as if the earlier lines had been moved away.
    """
    lines = TransactionLog(transactions, gateway)
    epoch, payments, sequence = gateway.begin_epoch(), imagine(past), 0
    participants = [Participant(name, Ledger(store.load_account)) for name, store in banks.items()]
    decisions: list[Decision] = []
    while batch := list(islice(payments, _BATCH)):
        decisions = [
            Decision(sequence + number, epoch, payment, Outcome.COMMITTED, Reason.NONE, at_us, at_us)
            for number, (payment, at_us) in enumerate(batch, 1)
        ]
        sequence += len(batch)
        gateway.commit(decisions, [], past.ends_us)
        for participant in participants:
            for decision in decisions:
                if participant.bank in decision.payment.banks:
                    replay(participant, decision, None)
            banks[participant.bank].commit(participant.ledger.take_changes(), past.ends_us)
    lines.append(decisions[-1:])
    lines.close()


def main() -> int:
    """Write a history; return the exit code."""
    flags = _parse_flags()
    exit_with_parent(flags.lifeline_fd)
    now_us = time.time_ns() // 1000
    # Before all payments, since an audit reads all nodes' books side by side, in time order.
    opened_us = now_us - (flags.payments + 1) * _APART_US
    try:
        opening = [load_accounts(Path(accounts)) for _, _, accounts in flags.bank]
        banks = {
            name: _open(name, Path(database), accounts, flags.payees, opened_us)
            for (name, database, _), accounts in zip(flags.bank, opening, strict=True)
        }
        if flags.payments:
            past = Past(
                flags.payments,
                now_us,
                list(opening[0].opening_minor),
                _name_payees(flags.payees),
                list(banks),
                opening[0].currency,
            )
            gateway = GatewayStore.open(flags.gateway)
            write_past(gateway, flags.transactions, banks, past)
            gateway.close()
    except (ConfigError, DatabaseError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    for store in banks.values():
        store.close()
    return 0


def _open(name: str, database: Path, accounts: OpeningAccounts, payees: int, now_us: int) -> BankStore:
    store = BankStore.open(database, name)
    store.open_accounts(accounts.opening_minor, accounts.currency, now_us)
    store.open_accounts(dict.fromkeys(_name_payees(payees), 0), accounts.currency, now_us)
    return store


def _name_payees(count: int) -> list[str]:
    return [f"payee-{number}" for number in range(count)]


def _parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m nodes.recovery.preload",
        description="Fill the databases of a cluster that has not started yet with past payments.",
        epilog="The payers are the users in the accounts files, which must all list the same users.",
    )
    parser.add_argument("--gateway", type=Path, required=True, help="the gateway's database, which is created")
    parser.add_argument(
        "--transactions", type=Path, required=True, help="the gateway's file of one line per payment"
    )
    parser.add_argument(
        "--bank", nargs=3, action="append", required=True, metavar=("NAME", "DATABASE", "ACCOUNTS"),
        help="a bank, its database, which is created, and the accounts file that it will start with",
    )  # fmt: skip
    parser.add_argument("--payees", type=int, default=0, help="also open empty accounts payee-0, payee-1, ... (0)")
    parser.add_argument("--payments", type=int, default=0, help="how many payments, from payers to payees (0)")
    parser.add_argument(
        "--lifeline-fd", type=parse_descriptor, help="descriptor of a pipe; this program exits when it closes"
    )
    flags = parser.parse_args()
    if len(flags.bank) < 2:
        parser.error("--bank: payments need two banks")
    if flags.payments < 0 or flags.payees < 0 or (flags.payments and not flags.payees):
        parser.error("--payments and --payees: must be 0 or more, and payments need payees")
    return flags


if __name__ == "__main__":
    sys.exit(main())
