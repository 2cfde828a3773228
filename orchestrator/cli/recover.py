"""`cluster recover`: rebuild the lost records of one node from those of the others."""

import json
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from orchestrator.cli.options import books_option, by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.lock import cluster_lock, is_held
from orchestrator.supervisor.process import module_command


@click.command()
@click.argument("node", shell_complete=complete_node)
@click.option("--reason", "why", required=True, help="The reason; kept permanently, and shown by every audit.")
@by_option
@click.option("--dry-run", "is_trial", is_flag=True, help="Only show what the result would be.")
@books_option
@output_option
@folder_option
def recover(
    *,
    node: str,
    why: str,
    who: str,
    is_trial: bool,
    books: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Rebuild the records of NODE, the gateway or a bank, after its file was lost or replaced by an old copy.

    The cluster must be down. The new file starts from the existing one, which is kept beside it. If that is
    damaged, move it away first. If the latest file still exists somewhere, put it back instead of recovering.

    A bank's books are rebuilt from the gateway's decisions. That needs no other bank's file, so several lost
    banks can be recovered one after another. If a bank's file is gone, its accounts start with the balances
    in users.json, which must be the ones that the bank originally started with.

    The gateway's records are rebuilt from the latest books of all banks. A payment that any bank has posted
    was committed. One that all of its banks hold is unknown, and stays in doubt until `cluster indoubt
    resolve`. Any other was declined. Memos are lost, and so are payments that were declined before any bank
    had heard of them, and passwords that users have chosen since the copy was made. Without a copy, the
    passwords in users.json apply again. All users have to log in again.

    \b
    Examples:
      cluster recover HDFC --reason "disk lost" --dry-run
      cluster recover gateway --reason "restored the copy of last night"
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.users import ensure_accounts
    from orchestrator.ops.audit import bank_databases

    config = load_config(folder.config)
    if node not in (GATEWAY, *config.banks):
        raise click.UsageError(f"there is no node {node!r}; known nodes: {', '.join((GATEWAY, *config.banks))}")
    paths = {bank: folder.database(bank) for bank in config.banks} | dict(books)
    with cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError("the cluster is up: run `cluster down` first")
        if node == GATEWAY:
            command = _command_gateway(folder, bank_databases(config, dict(books)))
        else:
            ensure_accounts(config)
            command = _command_bank(folder, paths, node)
        done = _run([*command, f"--who={who}", f"--why={why}", *(["--dry-run"] if is_trial else [])])
    describe = _describe_gateway if node == GATEWAY else _describe_bank
    lines = list(describe(done, is_trial))
    if node in config.remote_banks and not is_trial:
        # Otherwise SQLite would write the old file's log over the new file.
        lines.append(
            f"{node} runs elsewhere: stop it, delete state/{node}.db-wal there if it exists, and move"
            f" {paths[node]} to state/ there before you start it."
        )
    print_result(output, "\n".join(lines), **done)


def _command_gateway(folder: ClusterFolder, books: Mapping[str, Path]) -> Iterator[str]:
    yield from module_command("nodes.recovery.gateway", database=folder.database(GATEWAY))
    for bank, path in books.items():
        yield from ("--bank", bank, str(path))


def _command_bank(folder: ClusterFolder, books: Mapping[str, Path], name: str) -> Iterator[str]:
    gateway, accounts = folder.database(GATEWAY), folder.accounts(name)
    yield from module_command(
        "nodes.recovery.bank", name=name, database=books[name], accounts=accounts, gateway=gateway
    )
    for other, path in books.items():
        if other != name:
            yield from ("--other", other, str(path))


def _run(command: list[str]) -> dict[str, Any]:
    """Run the command in a separate process, as for a node; raises `CommandError`."""
    with sigterm_as_ctrl_c():  # which also ends that process, before others can start the nodes
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - our own program
    if done.returncode:
        raise CommandError(done.stderr.strip().rpartition("error: ")[2] or "it ended without an error message")
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def _describe_gateway(done: dict[str, Any], is_trial: bool) -> Iterator[str]:
    yield _describe_counts(done, is_trial)
    yield "A payment that was declined before any bank had heard of it is tried again if it is resent."
    yield "All users must log in again. Passwords that they chose are lost, unless the previous file had them."
    yield from (f"unknown: {said}" for said in done["unknown"])
    if done["unknown"]:
        yield "Unknown payments stay in doubt: run `cluster up`, then `cluster indoubt ls` and `resolve`."


def _describe_bank(done: dict[str, Any], is_trial: bool) -> Iterator[str]:
    from interbank.money import format_amount

    yield _describe_counts(done, is_trial)
    if done["opened"]:
        paid_in = f"{format_amount(done['paid_in_minor'], done['currency'])} {done['currency']}"
        yield (
            f"Accounts start with the current balances in users.json, {paid_in} in total: these must be the ones"
            " that the bank originally opened them with."
        )
    if done["in_doubt"]:
        yield f"{done['in_doubt']:,} payments stay in doubt: `cluster up`, then `cluster indoubt ls` shows why."


def _describe_counts(done: dict[str, Any], is_trial: bool) -> str:
    counts = f"{done['committed']:,} committed and {done['declined']:,} declined payments"
    if is_trial:
        return f"{counts} would be rebuilt; nothing was changed."
    kept = f"; the previous file is {done['kept']}" if done["kept"] else ""
    return f"{counts} were rebuilt{kept}."
