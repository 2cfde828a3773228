"""The inspector: a helper of the supervisor that keeps checking whatever members need in order to pay.

- Each check has its own thread, so a check that hangs delays no other. A check that hangs or raises is a warning.
- A problem is reported once two consecutive runs have found it, so a reload of the proxy or an apply that follows
  an edit causes no warning. The warning ends with the first run that no longer finds the problem.
- The checks use the newest valid cluster.yaml.

The inspector prints a JSON line ``{"warnings": [[CODE, TEXT, SUBJECT], ...]}`` whenever its warnings change, and
exits at the end of its input. To add a check, add a row to `CHECKS`.
"""

import json
import os
import select
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import astuple
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

import click

from interbank import ClientError
from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError, ConfigError
from nodes.common.polling import until_tick_s
from nodes.control.client import Nodes, fetch_nodes
from nodes.health.status import RENEWAL_OVERDUE_DAYS, is_gateway_serving
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.monitoring.confinement import check_confinement
from orchestrator.admin.monitoring.drift import check_applied_settings, check_restart_needed
from orchestrator.admin.monitoring.logins import check_member_passkeys, check_providers
from orchestrator.admin.monitoring.public_urls import check_public_urls
from orchestrator.admin.storage.disk_space import check_disk_space
from orchestrator.admin.storage.recovery_risks import is_relied_on, list_recovery_risks
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.safeguards import refuse_test_settings, require_choices
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.pki.certificates import list_certificates, require_local_keys
from orchestrator.supervisor.inspections import REPORT_INTERVAL_S

_HUNG_AFTER_S = 180.0
_EDIT_GRACE_S = 60.0
"""The time in which an administrator can finish an edit and restart the cluster, without causing a warning."""
_NOMINAL_ALERT_DELAY_S = 60.0
_PAUSE_MIN_S = 1.0


class Check(NamedTuple):
    """A check and its schedule. All times shrink in proportion if ``alerts.after`` is less than a minute."""

    name: str
    """What is checked, in words that follow "cannot check"."""
    find: Callable[[ClusterConfig, Nodes], Iterable[NodeWarning]]
    interval_s: float
    retry_s: float
    """The interval after a run that has found a problem."""
    delay_s: float = 0.0
    """The time before the first run."""
    needs_gateway: bool = False
    """Whether the last result stays in force while the gateway is down, which is a problem of its own."""


def _check_next_start(config: ClusterConfig, nodes: Nodes) -> Iterator[NodeWarning]:
    """Warn if a restart is needed to apply cluster.yaml, or if the next start would fail."""
    if any(map(_is_being_edited, (config.folder.config, config.users))):
        return
    try:
        config = load_config(config.folder.config)
        _require_valid_users(config.folder.config, *map(_identify_version, (config.folder.config, config.users)))
        config.load_proxy()
        refuse_test_settings(config)
        require_choices(config)
        require_local_keys(config)
    except ConfigError:  # Its message may quote the file, which staff must not see on their overview.
        cause = "a configuration file is missing or invalid: run `cluster doctor`"
    except CommandError as error:
        cause = str(error).splitlines()[0]
    else:
        yield from (NodeWarning(WarningCode.RESTART_NEEDED, text) for text in check_restart_needed(config, nodes))
        return
    yield NodeWarning(WarningCode.START_WOULD_FAIL, f"the cluster would not start again, because {cause}")


def _is_being_edited(path: Path) -> bool:
    with suppress(OSError):
        return 0 <= time.time() - path.stat().st_mtime < _EDIT_GRACE_S
    return False


def _identify_version(path: Path) -> int:
    """Return the file's change time. Unlike the modification time, a copy or a restore cannot preserve it."""
    with suppress(OSError):
        return path.stat().st_ctime_ns
    return 0


@lru_cache(maxsize=1)  # A users.json can be large, and rarely changes.
def _require_valid_users(config_path: Path, *_versions: int) -> None:
    read_users(load_config(config_path))


def _check_renewals(config: ClusterConfig, _: Nodes) -> Iterator[NodeWarning]:
    """Warn of the certificates on this host that the supervisor has failed to renew."""
    local = {member.certificate_name for member in config.members + config.web_members if member.is_local}
    if overdue := [
        row.name
        for row in list_certificates(config)
        if row.name in (*local, "operator") and row.not_after and row.days_left <= RENEWAL_OVERDUE_DAYS
    ]:
        text = (
            f"the certificates of {', '.join(overdue)} expire within {RENEWAL_OVERDUE_DAYS + 1} days, and have not"
            " been renewed: run `cluster certs renew`"
        )
        yield NodeWarning(WarningCode.RENEWAL_OVERDUE, text)


def _check_confinement(config: ClusterConfig, nodes: Nodes) -> Iterable[NodeWarning]:
    return check_confinement(config, nodes) if is_relied_on(config) else ()


CHECKS = (
    Check("the gateway's settings", lambda config, _: check_applied_settings(config), 10, 3, needs_gateway=True),
    Check("the public URLs", check_public_urls, 15, 3),
    Check("the disks", lambda config, _: check_disk_space(config, is_recording=True), 10, 3),
    Check("the configuration", _check_next_start, 30, 10),
    Check("the off-site copy and the saved keys", lambda config, _: list_recovery_risks(config), 5, 1),
    Check("the confinement", _check_confinement, 30, 3),
    Check("the certificates", _check_renewals, 600, 10),
    Check("the login providers", lambda config, _: check_providers(config), 180, 30, 30, needs_gateway=True),
    Check("the passkeys", lambda config, _: check_member_passkeys(config), 900, 60, 60, needs_gateway=True),
)


class CheckRunner:
    """Runs one check, and keeps its confirmed warnings."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._found: list[NodeWarning] = []
        self._confirmed: list[NodeWarning] = []
        self._began_s: float | None = None

    def list_warnings(self) -> list[NodeWarning]:
        """Return the current warnings. Any thread may call this."""
        began_s = self._began_s
        if began_s is not None and time.monotonic() - began_s > _HUNG_AFTER_S:
            return [*self._confirmed, self._describe_failure("the check does not finish")]
        return self._confirmed

    def run(self, get_config: Callable[[], ClusterConfig], get_nodes: Callable[[], Nodes], scale: float) -> None:
        """Repeat the check for ever, with its times multiplied by ``scale``."""
        time.sleep(self._check.delay_s * scale)
        while True:
            pause_s = self.run_once(get_config, get_nodes)
            time.sleep(max(_PAUSE_MIN_S, pause_s * scale))

    def run_once(self, get_config: Callable[[], ClusterConfig], get_nodes: Callable[[], Nodes]) -> float:
        """Run the check, and return the seconds until its next run."""
        self._began_s = time.monotonic()
        try:
            nodes = get_nodes()
            if self._check.needs_gateway and not is_gateway_serving(nodes):
                return self._check.retry_s
            found = list(self._check.find(get_config(), nodes))
        except Exception as error:  # Whatever the cause, the check must not appear to have passed.
            is_presentable = isinstance(error, OSError | ClientError | CommandError)
            failure = self._describe_failure(str(error) if is_presentable else type(error).__name__)
            found = [*(warning for warning in self._confirmed if warning.code is not failure.code), failure]
        finally:
            self._began_s = None
        before = {(warning.code, warning.subject) for warning in self._found}
        self._confirmed = [warning for warning in found if (warning.code, warning.subject) in before]
        self._found = found
        return self._check.retry_s if found else self._check.interval_s

    def _describe_failure(self, cause: str) -> NodeWarning:
        text = f"cannot check {self._check.name} ({cause}): run `cluster doctor`"
        return NodeWarning(WarningCode.CHECK_FAILED, text)


class _WatchedConfig:
    """The newest valid contents of cluster.yaml."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._content = b""
        self._config: ClusterConfig | None = None

    def read(self) -> ClusterConfig:
        with self._lock, suppress(OSError, ConfigError):  # `_check_next_start` reports an invalid file.
            if (content := self._path.read_bytes()) != self._content:
                self._content = content
                self._config = load_config(self._path)
        if self._config is None:
            raise CommandError(f"{self._path.name} is missing or invalid")
        return self._config


@click.command()
@click.option("--file", "path", type=Path, required=True, help="The cluster.yaml of the running cluster.")
@click.option(
    "--alert-after",
    "alert_after_s",
    default=_NOMINAL_ALERT_DELAY_S,
    help="The seconds after which a problem causes an alert. Below a minute, the checks run more often.",
)
def main(path: Path, alert_after_s: float) -> None:
    """Check a running cluster until standard input is closed, and print the warnings as JSON.

    The supervisor starts this program, and shows its warnings in `cluster status`.
    """
    watched, runners = _WatchedConfig(path), [CheckRunner(check) for check in CHECKS]
    get_nodes = partial(fetch_nodes, ClusterFolder(path.parent, path.name).control_socket)
    arguments = watched.read, get_nodes, min(1.0, alert_after_s / _NOMINAL_ALERT_DELAY_S)
    for runner in runners:
        threading.Thread(target=runner.run, args=arguments, daemon=True).start()
    reported: list[NodeWarning] = []
    reported_s = time.monotonic()
    with suppress(BrokenPipeError):
        while not select.select([sys.stdin], [], [], until_tick_s(_PAUSE_MIN_S))[0]:
            warnings = [warning for runner in runners for warning in runner.list_warnings()]
            if warnings != reported or time.monotonic() - reported_s > REPORT_INTERVAL_S:
                rows = [[*map(escape_unprintable, astuple(warning))] for warning in warnings]
                click.echo(json.dumps({"warnings": rows}))
                reported, reported_s = warnings, time.monotonic()
    os._exit(0)  # The interpreter would wait for the threads of a name lookup.


if __name__ == "__main__":
    main()
