"""What an operator asks of a recovery, whether through `cluster recover` or through a deployment's job."""

from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

from msgspec import Struct

from nodes.common.errors import CommandError
from nodes.common.local_time import resolve_time
from nodes.common.location import MANIFEST
from nodes.core.history.witness import Choice
from nodes.recovery.manifest import Backup, BackupError, Problem, find_backups
from nodes.recovery.replay import Heads
from nodes.recovery.result import RecoveryResult
from nodes.recovery.roll_forward import RecoveryOrder


class RecoveryOptions(Struct, frozen=True, kw_only=True):
    """The options of `cluster recover`. `RecoveryOrder` describes most of them."""

    actor: str
    reason: str
    backup: Path | None = None
    keys: Path | None = None
    to_us: int | date | None = None
    """May be the result of `parse_time`, because a new machine learns its time zone only from the backup."""
    choice: Choice | None = None
    is_unauthenticated: bool = False
    dry_run: bool = False
    announce: Callable[[str], None] = lambda _: None
    confirm: Callable[[RecoveryResult], None] = lambda _: None

    def find_backups(
        self, defaults: Sequence[Path], key: bytes | None, cluster_id: str, *, is_required: bool = False
    ) -> tuple[list[Backup], list[BackupError]]:
        """Return the usable backups of the cluster, newest first, and an error for each of its other backups.

        Raises `CommandError` if the operator has chosen a directory, or a backup is required, and none is usable.
        """
        paths = [self.backup] if self.backup else defaults
        backups, errors = find_backups(paths, key, cluster_id, unauthenticated=self.is_unauthenticated)
        if not backups and (self.backup or is_required):
            if errors:
                raise errors[-1]
            raise CommandError(
                f"there is no backup with a {MANIFEST} in {paths[0]}: pass another directory with --backup. To"
                " start from plain copies of the databases, put them into state/ instead"
            )
        for error in errors:  # Nobody should be advised to give up authentication while a usable backup exists.
            self.announce(f"skipping a backup: {error.cause if backups else error}")
        return backups, [error for error in errors if error.problem is not Problem.OTHER_CLUSTER]

    def order(self, heads: Heads, backups: Sequence[Backup], *, reports: Path) -> RecoveryOrder:
        """Return the order for these options, to which the caller adds what it knows about the cluster.

        Call `set_zone` first. Raises `CommandError` as `resolve_time` does.
        """
        to_us = self.to_us
        if isinstance(to_us, date):
            to_us = max(0, (resolve_time(to_us) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1))
        return RecoveryOrder(
            actor=self.actor,
            reason=self.reason,
            heads=heads,
            reports=reports,
            backups=backups,
            to_us=to_us,
            choice=self.choice,
            dry_run=self.dry_run,
            announce=self.announce,
            confirm=self.confirm,
        )
