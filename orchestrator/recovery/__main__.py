"""The recovery program, which `cluster recover` runs: ``python -m orchestrator.recovery --help``."""

import asyncio
import os
from contextlib import redirect_stderr
from pathlib import Path
from typing import BinaryIO
from zoneinfo import ZoneInfo

import click
from msgspec import json, msgpack

from interbank.names import is_user_name, parse_time_zone
from nodes.common.errors import ConfigError
from nodes.common.location import LogLocation, PostgresLocation, parse_database
from nodes.common.process import exit_with_parent
from nodes.core.heuristic import JUSTIFICATION_MAX, is_valid_justification
from nodes.core.records import GATEWAY
from nodes.core.registry import DeclaredUser
from nodes.security.hmac_keys import load_hmac_key
from nodes.storage import STORE_FAILURES, database_at
from nodes.storage.commit_log import LogDamaged
from nodes.storage.interface import Database
from orchestrator.recovery.access import AccessChoice
from orchestrator.recovery.bank import RolledLedger
from orchestrator.recovery.gateway import GatewayRecovery, GatewayRecoveryResult, recover_gateway
from orchestrator.recovery.lost_bank import LostBank, recover_bank
from orchestrator.recovery.replay import Heads
from orchestrator.recovery.rules import RecoveryError

_PATH = click.Path(path_type=Path)


@click.command()
@click.argument("node")
@click.option(
    "--gateway",
    type=parse_database,
    required=True,
    metavar="FILE|URL",
    help="The gateway's database, as the path of a SQLite file or a PostgreSQL URL.",
)
@click.option(
    "--bank",
    "banks",
    type=(str, parse_database),
    multiple=True,
    metavar="NAME FILE|URL",
    help="The name of a bank and its database, as the path of a SQLite file or a PostgreSQL URL. Repeat this"
    " option for each bank. Recovering the gateway requires the databases of all banks.",
)
@click.option(
    "--password-file",
    type=(str, _PATH),
    multiple=True,
    metavar="NODE FILE",
    help="The name of a node and the file that contains the password for its PostgreSQL database. Repeat this"
    " option for each node that needs a password.",
)
@click.option(
    "--require-standby",
    multiple=True,
    metavar="NODE",
    help="Refuse to use this node's PostgreSQL server if it has no synchronous standby. Repeat this option for"
    " each such node.",
)
@click.option(
    "--cluster-id",
    default="",
    help="The unique ID of the cluster, which must match the ID recorded in its PostgreSQL databases.",
)
@click.option(
    "--time-zone",
    type=parse_time_zone,
    metavar="NAME",
    default="UTC",
    help="The time zone in which the cluster's calendar days begin and end, as an IANA name such as Asia/Kolkata."
    " The default is UTC.",
)
@click.option(
    "--commit-log",
    "commit_logs",
    type=(_PATH, _PATH),
    multiple=True,
    metavar="DIR LOGS",
    help="The directory of the gateway's commit log (DIR) and the directory of its audit log (LOGS). If the"
    " gateway has replicas, repeat this option for each replica.",
)
@click.option(
    "--uncertain-access",
    "choice",
    type=click.Choice(list(map(str, AccessChoice))),
    help="What to do if part of the gateway's history is missing, so that it is unknown which passwords, API"
    " keys, mandates and payment requests were revoked during that time. `revoke` revokes every one that is still"
    " valid. `keep` leaves them all valid, and accepts the risk that some should have been revoked.",
)
@click.option(
    "--declared-users",
    type=click.File("rb"),
    help="A file that contains the users declared in users.json, encoded as MessagePack.",
)
@click.option(
    "--by",
    "actor",
    required=True,
    help="The name of the operator who runs the recovery. It is recorded permanently.",
)
@click.option("--reason", "reason", required=True, help="The reason for the recovery. It is recorded permanently.")
@click.option(
    "--own-ledger/--built-in-ledger",
    default=None,
    help="Whether the bank being recovered keeps its money in the institution's own ledger or in the built-in"
    " ledger. By default, this is inferred from the records.",
)
@click.option(
    "--lifeline-fd",
    type=int,
    help="The file descriptor of a pipe inherited from the parent process. This program exits when the pipe is"
    " closed, so that it does not outlive its parent.",
)
@click.option(
    "--progress-fd",
    type=int,
    help="The file descriptor to which progress messages are written. The default is standard error.",
)
@click.option("--dry-run", is_flag=True, help="Show what the recovery would rebuild, without changing anything.")
@click.option("--key", type=click.Path(path_type=Path), help="The file with the key of the commit logs.")
def main(  # noqa: PLR0913 - one for each option
    *,
    node: str,
    gateway: str | Path,
    banks: tuple[tuple[str, str | Path], ...],
    password_file: tuple[tuple[str, Path], ...],
    require_standby: tuple[str, ...],
    cluster_id: str,
    time_zone: ZoneInfo,
    commit_logs: tuple[tuple[Path, Path], ...],
    choice: str | None,
    declared_users: BinaryIO | None,
    actor: str,
    reason: str,
    own_ledger: bool | None,
    lifeline_fd: int | None,
    progress_fd: int | None,
    dry_run: bool,
    key: Path | None,
) -> None:
    """Rebuild the database of a node, and print the result as JSON.

    NODE is `gateway` or the name of a bank. You normally run `cluster recover` instead, which starts this program
    with options derived from cluster.yaml.
    """
    exit_with_parent(lifeline_fd)  # The parent holds the lock that keeps the cluster stopped.
    if not is_user_name(actor):
        raise click.UsageError("--by must be a valid user name")
    if not is_valid_justification(reason):
        raise click.UsageError(f"--reason must be one line of 1 to {JUSTIFICATION_MAX} characters")
    if progress_fd is not None:  # The context ends before click prints an error, so errors still go to stderr.
        context = click.get_current_context()
        context.with_resource(redirect_stderr(context.with_resource(os.fdopen(progress_fd, "w"))))

    def locate(name: str, place: str | Path) -> Database:
        if isinstance(place, Path):
            return database_at(place)
        return database_at(
            PostgresLocation(place, cluster_id, dict(password_file).get(name), name in require_standby)
        )

    decisions, databases = locate(GATEWAY, gateway), {name: locate(name, place) for name, place in banks}
    result: GatewayRecoveryResult | RolledLedger
    try:
        if node == GATEWAY and databases:
            order = GatewayRecovery(
                actor=actor,
                reason=reason,
                heads=Heads(
                    [LogLocation(*folders) for folders in commit_logs], load_hmac_key(key) if key else None
                ),
                choice=AccessChoice(choice) if choice else None,
                declared=msgpack.decode(declared_users.read(), type=list[DeclaredUser]) if declared_users else (),
                time_zone=time_zone,
                dry_run=dry_run,
            )
            result = asyncio.run(recover_gateway(decisions, databases, order))
        elif node in databases:
            bank = LostBank(node, databases.pop(node), own_ledger)
            result = asyncio.run(recover_bank(bank, decisions, databases, actor, reason, dry_run=dry_run))
        else:
            raise click.UsageError(
                "--bank is missing: to recover the gateway, pass --bank for every bank; to recover a bank, pass"
                " --bank for that bank"
            )
    except ConfigError as error:
        raise click.ClickException(f"{error}{error.hint}") from error
    except (RecoveryError, LogDamaged, OSError, *STORE_FAILURES) as error:
        raise click.ClickException(str(error)) from error
    click.echo(json.encode(result))


if __name__ == "__main__":
    main()
