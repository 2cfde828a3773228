"""The checks that `cluster doctor` runs on the host, the configuration, and the nodes or their databases."""

import asyncio
import json
import os
import platform
import shlex
import shutil
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from interbank import ClientError
from interbank.names import is_user_name
from interbank.sanitize import escape_unprintable
from interbank.tls import CertificateError, check_key_permissions
from interbank.v1.access_pb2 import ROLE_OPERATOR
from interbank.v1.admin_pb2 import ProviderFinding
from nodes.audit.unlisted import UnlistedAccount
from nodes.common.errors import CommandError, ConfigError
from nodes.common.hung_disk import within_timeout
from nodes.common.lock import LockHeld, file_lock, is_held
from nodes.control.client import Nodes, SupervisorTimeout
from nodes.core.process_names import CONSOLE, GATEWAY
from nodes.core.roles import Role
from nodes.core.users.providers import VERIFIABLE_CLAIMS, FreshLogin, Provider
from nodes.health.status import find_warnings, format_age, is_down, is_gateway_serving, list_warnings
from nodes.security.mail_server import MailError
from nodes.security.provider_check import Finding, check_provider
from nodes.storage.commit_log import list_set_aside
from nodes.storage.errors import DatabaseError
from nodes.telemetry.warning_codes import REAL_MONEY_WARNINGS, WarningCode
from orchestrator.admin.client import load_operator_tls
from orchestrator.admin.money.audit import find_unlisted_running, find_unlisted_stopped
from orchestrator.admin.monitoring.confinement import check_confinement
from orchestrator.admin.monitoring.drift import check_applied_settings, check_drift
from orchestrator.admin.monitoring.logins import check_member_passkeys, list_redirect_uris, probe_provider
from orchestrator.admin.monitoring.public_urls import check_public_urls
from orchestrator.admin.monitoring.status import (
    UNFINISHED_UPGRADE,
    describe_nodes,
    exit_code,
    summarize,
)
from orchestrator.admin.registry import demo_passwords
from orchestrator.admin.registry.providers import declare_provider
from orchestrator.admin.registry.users import has_served, is_running, list_users
from orchestrator.admin.storage.disk_forecast import forecast_disks
from orchestrator.admin.storage.disk_space import check_disk_space
from orchestrator.admin.storage.disks import explain_misplaced_backups, explain_shared_fate, read_backup_place
from orchestrator.admin.storage.recovery_risks import check_copies
from orchestrator.config.alert_urls import explain_silence
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.passkey_hosts import check_passkey_hosts
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import bind_error
from orchestrator.config.safeguards import refuse_test_settings, require_choices
from orchestrator.config.schema import OidcConfig
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.output.errors import NEEDS_ATTENTION
from orchestrator.output.formats import format_size, pluralize
from orchestrator.pki.certificates import RENEWAL_WINDOW, list_certificates
from orchestrator.pki.hmac_keys import explain_lost_key, read_hmac_key
from orchestrator.pki.key_file import unsaved_keys_warning
from orchestrator.supervisor import unit
from orchestrator.supervisor.fingerprint import PROGRAM_CHANGED, has_program_changed
from orchestrator.supervisor.jobs.backup_monitor import check_newest_backup, find_newest_backup
from orchestrator.supervisor.lifecycle import preflight
from orchestrator.supervisor.postmaster import find_programs

DISK_FULL = 16 * 1024**2
"""The free disk space, in bytes, below which a node may soon be unable to commit."""
_FORECAST_YEARS_MAX = 5
_LEFTOVERS = ("*.before-recovery-*", "before-restore-*", "*.migrated", "replaced")
"""The names in state/ of what a recovery, or a restore or a migration of release 2.0, has replaced."""
_EDITABLE_CLAIMS = ("preferred_username", "name", "nickname", "upn")
_FRESH_LOGIN_EFFECTS = {
    "assumed": "the gateway cannot verify that users enter their credentials again before they grant a mandate",
    "never": "its users cannot do anything that requires a fresh login, such as granting a mandate",
}


class CheckResult(NamedTuple):
    """The result of one check. ``advice`` tells the operator what to do, and is empty if there is no advice."""

    check: str
    status: Literal["ok", "warn", "fail"]
    detail: str
    advice: str = ""


def run_checks(folder: ClusterFolder) -> Iterator[CheckResult]:
    """Run all checks and yield their results.

    If cluster.yaml is invalid, the checks that depend on it are skipped.
    """
    yield CheckResult("python", "ok", f"Python {platform.python_version()} with {ssl.OPENSSL_VERSION}")
    yield from _check_disks(folder)
    try:
        config = load_config(folder.config)
    except ConfigError as error:
        yield from (
            CheckResult("configuration", "fail", line, "correct cluster.yaml") for line in str(error).splitlines()
        )
        return
    yield CheckResult(
        "configuration", "ok", f"{config.name}: a gateway and {pluralize(len(config.banks), 'bank')}"
    )
    if config.demo:
        advice = "remove this setting from cluster.yaml before you use the cluster in production"
        yield CheckResult(
            "configuration", "warn", "`demo: true` allows users of the console to kill nodes", advice
        )
    for safeguard, advice in (
        (refuse_test_settings, "correct cluster.yaml"),
        (require_choices, "`cluster apply --dry-run` shows the lines to add to cluster.yaml"),
    ):
        try:
            safeguard(config)
        except CommandError as error:
            yield CheckResult("safeguards", "fail", str(error).splitlines()[0], advice)
    checks: dict[str, Callable[[ClusterConfig], Iterator[CheckResult]]] = {
        "commit log": _check_commit_log,
        "backups": _check_backups,
        "settings": _check_omissions,
        "alerts": _check_alerts,
        "leftovers": _check_leftovers,
        "users": _check_users,
        "certificates": _check_certificates,
        "growth": _check_growth,
        "ports": _check_ports,
        "postgres": _check_programs,
        "nodes": _check_cluster,
    }
    if config.deployment:
        own = ["operator"] if config.deployment.is_operator_copy else ["users", "certificates"]
        checks["operator"] = _check_operator
        checks = {name: checks[name] for name in own} | {"nodes": _check_deployment}
    checks |= {"passkeys": _check_passkeys, "proxy": _check_proxy, "providers": _check_providers}
    if not config.is_operator_copy:  # which does not contain the password
        checks["mail"] = _check_mail
    for name, check in checks.items():
        try:
            yield from check(config)
        except (
            OSError,
            ClientError,
            CommandError,
            CertificateError,
            SupervisorTimeout,
        ) as error:  # the other checks still run
            yield CheckResult(name, "fail", str(error))


def _check_confinement(config: ClusterConfig, nodes: Nodes) -> Iterator[CheckResult]:
    for warning in check_confinement(config, nodes):
        yield _from_message("confinement", "warn", warning.text)
    if names := ", ".join(node.name for node in nodes if node.is_confined):
        yield CheckResult("confinement", "ok", f"confined with Landlock: {names}")
    is_published = any(exposure.key.startswith(CONSOLE) for exposure in config.exposures)
    if is_published and not config.has_customer_console:
        detail = "the public console also serves staff, so an intruder there can act as any of them who uses it"
        yield CheckResult("confinement", "warn", detail, "give customers a replica with `audience: customers`")


def _from_message(check: str, status: Literal["warn", "fail"], message: object) -> CheckResult:
    """Split a message of the form ``problem: remedy``."""
    problem, _, remedy = str(message).partition(": ")
    return CheckResult(check, status, problem, remedy)


def _check_disks(folder: ClusterFolder) -> Iterator[CheckResult]:
    # The databases, the logs and the backups may each be on a disk of their own.
    for path in filter(Path.exists, (folder.root, folder.state, folder.logs, folder.backups.resolve())):
        free = shutil.disk_usage(path).free
        detail = f"{free / 1024**3:.1f} GiB free at {path}"
        if not os.access(path, os.W_OK | os.X_OK):
            yield CheckResult("disk", "fail", f"{path} is not writable", "make it writable for your user")
        elif free < DISK_FULL:
            advice = "free some disk space, because nodes stop serving and backups fail when their disk is full"
            yield CheckResult("disk", "fail", detail, advice)
        else:
            yield CheckResult("disk", "ok", detail)


def _check_commit_log(config: ClusterConfig) -> Iterator[CheckResult]:
    """Check that the disk of each local commit log responds, and that it would survive the databases' disk."""
    for log in (config.commit_log(member.name) for member in config.members_of(GATEWAY) if member.is_local):
        try:
            problem = within_timeout(log, partial(explain_shared_fate, config, log))
        except OSError as error:
            advice = "repair or remount that disk; until then, a recovery would lack the newest payments"
            yield CheckResult("commit log", "fail", f"{log}: {error.strerror}", advice)
            return
        if problem and not config.demo:
            advice = "set `gateway.commit_log` in cluster.yaml to a directory on another disk"
            yield CheckResult("commit log", "warn", problem, advice)
            return
        yield CheckResult("commit log", "ok", f"the disk of {log} can be read")


def _check_backups(config: ClusterConfig) -> Iterator[CheckResult]:
    last = read_backup_place(config.folder)
    needs_backups = not (config.demo or config.is_test)
    if directory := config.backup_directory or (last.directory if last else None):
        newest_s = within_timeout(directory, partial(find_newest_backup, directory))
        warning = check_newest_backup(directory, newest_s)
        if misplaced := within_timeout(directory, partial(explain_misplaced_backups, config, directory)):
            yield _from_message("backups", "warn", misplaced)
        if warning and (config.backups or needs_backups) and (last or has_served(config)):
            yield _from_message("backups", "warn", warning.text)
        elif newest_s and not (warning or misplaced):
            age = format_age(time.time() - newest_s)
            yield CheckResult("backups", "ok", f"the last backup in {directory} is {age} old")
    for risk in check_copies(config, is_real=needs_backups):
        yield _from_message(
            "off site" if risk.code is WarningCode.OFFSITE_MISSING else "backups", "warn", risk.text
        )


def _check_growth(config: ClusterConfig) -> Iterator[CheckResult]:
    unknown = "cannot estimate when the disks will be full"
    try:
        warnings = within_timeout(config.folder.root, lambda: list(check_disk_space(config)))
        disks = list(forecast_disks(config))
    except OSError as error:
        yield CheckResult("growth", "warn", f"{unknown}: {error}", "repair or remount that disk")
        return
    yield from (_from_message("growth", "warn", warning.text) for warning in warnings)
    for path, uses, _, days in () if warnings else disks:
        name = f"the disk of {path} ({', '.join(uses)})"
        if days is not None and days > 365 * _FORECAST_YEARS_MAX:
            yield CheckResult("growth", "ok", f"{name} has room for more than {_FORECAST_YEARS_MAX} years")
        elif days is not None:
            date = datetime.now(UTC) + timedelta(days)
            yield CheckResult("growth", "ok", f"{name} will be full around {date:%Y-%m-%d}")
    if all(disk.days_left is None for disk in disks):
        yield CheckResult("growth", "ok", f"{unknown}, until two backups a day apart show the growth")


def _check_omissions(config: ClusterConfig) -> Iterator[CheckResult]:
    """Name the settings that `cluster init` writes for a public console, unless cluster.yaml makes a choice."""
    if config.demo or config.is_test or not (config.console and config.console.public_url):
        return
    for key, effect, example in (
        ("default_limits", "a stolen phone can spend a whole balance", "{per_payment: 200, per_day: 500}"),
        ("settlement", "no month closes by itself", "{close_every: month}"),
    ):
        if key not in config.model_fields_set:
            advice = f"add `{key}: {example}`, or `{key}: {{}}` to decline, and restart the cluster"
            yield CheckResult("settings", "warn", f"cluster.yaml has no `{key}`, so {effect}", advice)


def _check_alerts(config: ClusterConfig) -> Iterator[CheckResult]:
    if path := config.alert_urls_file:
        problem = explain_silence(path)
        yield (
            _from_message("alerts", "warn", problem) if problem else CheckResult("alerts", "ok", f"set in {path}")
        )
    elif not (config.demo or config.is_test):
        advice = "add `alerts: {}` to cluster.yaml, as docs/how-to/operations.md#send-alerts describes"
        yield CheckResult("alerts", "warn", "the supervisor sends no alerts", advice)


def _check_mail(config: ClusterConfig) -> Iterator[CheckResult]:
    if mail := config.mail_settings:
        try:
            asyncio.run(mail.check())
        except MailError as error:
            yield _from_message("mail", "fail", str(error))
        else:
            yield CheckResult("mail", "ok", f"{mail.server} accepts the login and {mail.sender} from this host")


def _check_leftovers(config: ClusterConfig) -> Iterator[CheckResult]:
    """List the files that nothing deletes automatically, because they may be the only copy of some records."""
    paths = sorted({path for pattern in _LEFTOVERS for path in config.folder.state.glob(pattern)})
    for log in preflight.own_commit_logs(config):
        with suppress(OSError):  # `_check_commit_log` reports that disk.
            paths += within_timeout(log, partial(list_set_aside, log))
    for path in paths:
        size_bytes = 0
        for file in (path, *path.rglob("*")):
            with suppress(OSError):
                size_bytes += file.lstat().st_size if file.is_file() else 0
        yield _describe_leftover(str(path), size_bytes, f"rm -r {shlex.quote(str(path))}")


def _describe_leftover(name: str, size_bytes: int, command: str) -> CheckResult:
    advice = f"once `cluster audit` passes and you have a newer backup, delete it with `{command}`"
    return CheckResult("leftovers", "warn", f"{name} ({format_size(size_bytes)}) is no longer in use", advice)


def _check_users(config: ClusterConfig) -> Iterator[CheckResult]:
    try:
        users = read_users(config)
    except ConfigError as error:
        yield from (CheckResult("users", "fail", line) for line in str(error).splitlines())
    else:
        yield CheckResult("users", "ok", f"{len(users)} users in {config.users.name}")
    if (found := demo_passwords.find_in_force(config)) is None:
        detail = "the gateway cannot be checked for demo passwords"
        yield CheckResult("passwords", "warn", detail, "run `cluster doctor` again while the cluster is running")
        return
    try:
        demo_passwords.refuse(config, found if demo_passwords.are_forbidden(config) else ())
    except CommandError as error:
        yield CheckResult("passwords", "fail", str(error))
        return
    if names := list(found)[:10]:
        advice = "before you use the cluster in production, change each password with `cluster user passwd NAME`"
        yield CheckResult(
            "passwords", "warn", f"these users have well-known demo passwords: {', '.join(names)}", advice
        )


def _check_second_approver(config: ClusterConfig, nodes: Nodes) -> Iterator[CheckResult]:
    """Check that a second approver is required where that matters, and that there can be one."""
    reports = (node.counters for node in nodes if node.is_responding)
    in_force = next((counters["second_approver"] for counters in reports if "second_approver" in counters), None)
    if in_force or config.second_approver:
        yield from _check_operators(config, is_up=in_force is not None)
    elif config.exposures or config.is_exported:
        detail = (
            "other hosts can reach this cluster, and a single operator can create any amount of money without"
            " approval"
        )
        yield CheckResult("approver", "warn", detail, "set `second_approver: true` in cluster.yaml")


def _check_operators(config: ClusterConfig, *, is_up: bool) -> Iterator[CheckResult]:
    """Check that two different people can act as operators. Only a running gateway knows all users."""
    declared = []
    with suppress(ConfigError):  # `_check_users` reports an invalid file, and an operator's folder may have none.
        users = read_users(config)
        declared = [user.name for user in users if user.role is Role.OPERATOR and not user.is_disabled]
    operators = [
        user for user in (list_users(config, only_staff=True) if is_up else ()) if user.role == ROLE_OPERATOR
    ]
    able = [user.name for user in operators if not (user.is_disabled or user.needs_password)]
    demo_users = demo_passwords.find_in_force(config) or {}
    if len(able if is_up else declared) < 2:
        where = "can log in" if is_up else f"are enabled in {config.users.name}"
        detail = f"fewer than two operators {where}, so no proposal can be accepted"
        yield CheckResult(
            "approver", "warn", detail, "add an operator with `cluster user add NAME --role operator`"
        )
    elif known := [name for name in (able if is_up else declared) if name in demo_users]:
        detail = (
            f"any operator can accept their own proposals by logging in as {known[0]}, who has a demo password"
        )
        yield CheckResult("approver", "warn", detail, f"change the password with `cluster user passwd {known[0]}`")
    else:
        yield CheckResult("approver", "ok", "a second approver is required, and there are at least two operators")


def _check_certificates(config: ClusterConfig) -> Iterator[CheckResult]:
    if not config.folder.has_certificates:
        yield CheckResult("certificates", "ok", "none yet", "`cluster up` creates them")
        return
    try:
        certificates = list_certificates(config)
    except CertificateError as error:
        yield CheckResult("revocations", "fail", str(error), "no node can start until this is fixed")
        return
    for row in certificates:
        detail = f"{row.name}: {row.problem or f'{row.days_left} days left'}"
        rotate = f"replace it with `cluster certs rotate {'--ca' if row.name == 'ca' else row.name}`"
        if row.problem or row.days_left < RENEWAL_WINDOW.days:
            yield CheckResult("certificates", "warn", detail, rotate)
        else:
            yield CheckResult("certificates", "ok", detail)
    yield from _check_keys(config.folder)


def _check_keys(folder: ClusterFolder) -> Iterator[CheckResult]:
    for key in folder.hmac_keys:
        if folder.fingerprint(key).exists() and not read_hmac_key(folder, key):
            yield _from_message("keys", "fail", f"{key} {explain_lost_key(folder, key)}")
    if warning := unsaved_keys_warning(folder):
        yield _from_message("key file", "warn", warning)
    for key in sorted(folder.certs.rglob("*.key")):
        if key.exists() and check_key_permissions(key, key.stat()):
            advice = (
                "run `cluster down` and then `cluster up` to correct the permissions; if the key is a mounted"
                " secret, mount it with mode 0440"
            )
            yield CheckResult("keys", "fail", f"{key} can be read by other users", advice)


def _check_passkeys(config: ClusterConfig) -> Iterator[CheckResult]:
    """Report users whose passkeys match no host name in cluster.yaml, and staff who lack a required passkey."""
    if config.deployment:  # `check_drift` does this for the others.
        yield from (_from_message("passkeys", "warn", message) for message in check_passkey_hosts(config))
    without_passkey = []
    with suppress(ClientError):  # `_check_nodes` reports a gateway that does not respond.
        if is_running(config):
            yield from (_from_message("passkeys", "warn", found.text) for found in check_member_passkeys(config))
            without_passkey = [
                user.name
                for user in (list_users(config, only_staff=True) if config.require_staff_passkeys else ())
                if not (user.is_disabled or user.passkeys)
            ]
    if without_passkey:
        detail = f"these operators and auditors have no passkey yet: {_first_names(without_passkey)}"
        advice = (
            "ask them to add a passkey in the console; until then, anyone who has their invitation or their"
            " password can add one"
        )
        yield CheckResult("passkeys", "warn", detail, advice)


def _check_proxy(config: ClusterConfig) -> Iterator[CheckResult]:
    if not config.is_operator_copy:
        try:
            config.load_proxy()
        except ConfigError as error:
            yield CheckResult("proxy", "fail", str(error), "the gateway cannot start until this is fixed")


def _check_providers(config: ClusterConfig) -> Iterator[CheckResult]:
    for name, oidc in config.providers.items():
        label = f"the login provider of {name}"
        try:
            yield from _check_provider(config, name, oidc, label)
        except (ClientError, CommandError, ConfigError) as error:
            # An operator's folder needs a provider's files only for `cluster apply`.
            status: Literal["warn", "fail"] = "warn" if config.is_operator_copy else "fail"
            yield CheckResult("providers", status, f"{label} was not tested", str(error))
        if oidc.fresh_login != "verified":
            detail = f"{label} has `fresh_login: {oidc.fresh_login}`, so {_FRESH_LOGIN_EFFECTS[oidc.fresh_login]}"
            yield CheckResult(
                "providers", "warn", detail, "remove this setting if the provider sends the auth_time claim"
            )
        claim = oidc.subject_claim
        if claim in _EDITABLE_CLAIMS or (oidc.assume_verified and claim in VERIFIABLE_CLAIMS):
            detail = f"at {label}, a user who can edit their own {claim} claim can log in as another user"
            yield CheckResult(
                "providers", "warn", detail, "set `subject_claim` to a claim that contains a permanent user ID"
            )


def _check_provider(config: ClusterConfig, name: str, oidc: OidcConfig, label: str) -> Iterator[CheckResult]:
    """Test a provider's settings in cluster.yaml.

    If the gateway is running, it performs the test, because logins depend on its network route to the provider.
    """
    findings: Sequence[Finding | ProviderFinding]
    if is_running(config):
        findings, place = probe_provider(config, name).findings, "the gateway"
    else:
        declared, uris = declare_provider(config, name, oidc), list_redirect_uris(config, name)
        provider = Provider(
            name,
            oidc.issuer,
            oidc.client_id,
            declared.ca,
            has_secret=bool(declared.client_secret),
            discovery_url=oidc.discovery_url,
            scopes=oidc.scopes,
            fresh_login=FreshLogin(oidc.fresh_login),
            bypass_proxy=oidc.bypass_proxy,
        )
        findings = asyncio.run(check_provider(provider, declared.client_secret, uris, config.load_proxy()))
        place = "this host"
    for finding in findings:
        yield CheckResult(
            "providers", "fail" if finding.is_fatal else "warn", f"{label} {finding.problem}", finding.advice
        )
    if not any(finding.is_fatal for finding in findings):
        yield CheckResult(
            "providers",
            "ok",
            f"{label} is reachable from {place}, publishes signing keys, and does not reject the client",
        )


def _first_names(names: list[str]) -> str:
    return ", ".join(names[:10]) + (f" and {len(names) - 10:,} more" if names[10:] else "")


def _check_operator(config: ClusterConfig) -> Iterator[CheckResult]:
    left = load_operator_tls(config.folder).not_after - datetime.now(UTC)
    detail, advice = (
        f"operator: {left.days} days left",
        "renew the certificate in the cluster's directory, and export the operator's directory again",
    )
    yield (
        CheckResult("certificates", "warn", detail, advice)
        if left < RENEWAL_WINDOW
        else CheckResult("certificates", "ok", detail)
    )


def _check_ports(config: ClusterConfig) -> Iterator[CheckResult]:
    if is_held(config.folder.supervisor_lock):
        yield CheckResult("ports", "ok", "in use by this cluster, which is running")
        return
    for name, address in config.listen_addresses.items():
        if error := bind_error(address):
            yield CheckResult("ports", "fail", f"{name}: {error.cause}", f"{error.remedy} in cluster.yaml")
        else:
            yield CheckResult("ports", "ok", f"{address} is free")


def _check_programs(config: ClusterConfig) -> Iterator[CheckResult]:
    if config.needs_postgres:
        yield CheckResult("postgres", "ok", f"the PostgreSQL programs are in {find_programs()}")


def _check_cluster(config: ClusterConfig) -> Iterator[CheckResult]:
    folder = config.folder
    nodes = describe_nodes(folder)
    yield from _check_supervisor(folder, nodes)
    if not is_down(nodes):
        yield from _check_nodes(nodes)
        yield from _check_service(config, nodes)
        yield from _check_accounts(config, find_unlisted_running)
        yield from _check_servers(config)
    elif missing := preflight.explain_missing_databases(config):
        yield _from_message("databases", "fail", missing)
    elif folder.state.exists():
        # If the lock is held, nodes are starting, and must not find their databases in use.
        with suppress(LockHeld), file_lock(folder.state / "up.lock"), preflight.existing_server(config):
            yield from _check_servers(config)
            yield from _check_databases(config)
            if has_served(config):
                yield from _check_accounts(config, find_unlisted_stopped)
    else:
        yield from _check_servers(config)
    yield from _check_confinement(config, nodes)
    for message in check_drift(config, nodes):
        yield _from_message("configuration", "warn", message)
    yield from _check_second_approver(config, nodes)


def _check_supervisor(folder: ClusterFolder, nodes: Nodes) -> Iterator[CheckResult]:
    """Report a stopped cluster only if it has a unit, because any other may well be checked before its start."""
    if not is_down(nodes):
        if has_program_changed(folder.control_socket):
            yield _from_message("nodes", "warn", PROGRAM_CHANGED)
    elif any(node.has_warning(UNFINISHED_UPGRADE.code) for node in nodes):
        yield _from_message("nodes", "fail", UNFINISHED_UPGRADE.text)
    elif service := unit.find_unit(folder):
        detail = "the cluster is down"
        if folder.recovered.exists():
            detail += ", and waits for its first start after a recovery"
        elif unit.read_state(service) in ("activating", "failed"):
            detail += f", because the service {service} fails to start"
        yield CheckResult("nodes", "fail", detail, f"run `{unit.name_command()} up`")


def _check_service(config: ClusterConfig, nodes: Nodes) -> Iterator[CheckResult]:
    """Report what the inspector has not confirmed yet. `_check_nodes` reports the warnings that it has."""
    known = {(warning.code, warning.subject) for _, warning in find_warnings(nodes)}
    found = []
    with suppress(ConfigError):  # `_check_proxy` reports the proxy's credentials.
        found += [("public URLs", warning) for warning in check_public_urls(config, nodes)]
    with suppress(ClientError, CommandError):  # Other checks report the gateway, and the providers' files.
        if is_gateway_serving(nodes):
            found += [("settings", warning) for warning in check_applied_settings(config)]
    for check, warning in found:
        if (warning.code, warning.subject) not in known:
            yield _from_message(check, "warn", warning.text)


def _check_deployment(config: ClusterConfig) -> Iterator[CheckResult]:
    nodes = describe_nodes(config.folder)
    yield from _check_nodes(nodes, "read the nodes' logs with journalctl, `docker compose logs` or `kubectl logs`")
    yield from _check_accounts(config, find_unlisted_running)
    yield from _check_second_approver(config, nodes)


def _check_nodes(nodes: Nodes, advice: str = "run `cluster status` for details") -> Iterator[CheckResult]:
    advisories = [warning for node in nodes for warning in node.warnings if warning.code in REAL_MONEY_WARNINGS]
    nodes = [replace(node, warnings=[it for it in node.warnings if it not in advisories]) for node in nodes]
    code = exit_code(nodes)
    if code & ~NEEDS_ATTENTION or (code and not all(node.is_ready for node in nodes)):  # Warnings follow below.
        causes = [f"{node.name}: {node.reason}" for node in nodes if node.reason]
        yield CheckResult("nodes", "fail", summarize(nodes), advice)
        yield from (CheckResult("nodes", "fail", cause) for cause in causes)
    else:
        yield CheckResult("nodes", "ok", summarize(nodes))
    yield from (CheckResult("nodes", "fail", warning) for warning in list_warnings(nodes))
    yield from (CheckResult("real money", "warn", warning.text) for warning in advisories)


def _check_accounts(
    config: ClusterConfig, find: Callable[[ClusterConfig], list[UnlistedAccount]]
) -> Iterator[CheckResult]:
    try:
        unlisted = find(config)
    except (ClientError, DatabaseError) as error:
        yield CheckResult("accounts", "warn", "the accounts were not compared with the registry", str(error))
        return
    for account in unlisted:
        yield CheckResult("accounts", "warn", escape_unprintable(str(account)), _advise_listing(config, account))


def _advise_listing(config: ClusterConfig, account: UnlistedAccount) -> str:
    name, bank, user = account
    ask = f"ask {bank} why it has this account"
    if not is_user_name(name):  # The bank chose this text, so it must not become a part of a command.
        return f"no user can have this name: {ask}"
    if user and user.enrolled_by:
        return f"{name} was enrolled by {user.enrolled_by}, and cannot have an account elsewhere: {ask}"
    if user:
        remedy = f"run `cluster user set {name} --account {bank}` while the cluster is up"
    else:  # `cluster user add` refuses to give an existing account to a new user.
        entry = json.dumps({"name": name, "role": "customer", "password_hash": "HASH", "accounts": {bank: "0"}})
        remedy = (
            f"add `{entry}` to {config.users.name}, with a HASH from `cluster user hash-password`,"
            " and run `cluster apply`"
        )
    return f"{ask}; if it is genuine, {remedy}, which lists the account and keeps its money"


def _check_servers(config: ClusterConfig) -> Iterator[CheckResult]:
    """Connect to the PostgreSQL database of each local node and of the API, as they do."""
    for node, database in preflight.local_databases(config, with_api=True).items():
        if not config.stores[node].database:
            continue
        try:
            warnings = database.check(node)
        except DatabaseError as error:
            yield _from_message("databases", "fail", error)
            continue
        yield CheckResult("databases", "ok", f"{node}: {database} is reachable, and its settings are safe")
        yield from (_from_message("databases", "warn", warning) for warning in warnings)
        with suppress(DatabaseError):  # A schema that is being dropped cannot be measured.
            for schema, size_bytes in database.measure_replaced_schemas().items():
                command = f"DROP SCHEMA {schema} CASCADE"
                yield _describe_leftover(f"the schema {schema} of {database}", size_bytes, command)


def _check_databases(config: ClusterConfig) -> Iterator[CheckResult]:
    """Report the problems with a stopped cluster's databases that would prevent it from starting."""
    for node, error in preflight.check_local_databases(config):
        if not config.nodes[node].database:
            yield _from_message("databases", "fail", error)
    for message in preflight.check_removed_banks(config):
        yield _from_message("configuration", "fail", message)
    for node in preflight.nodes_with_lost_database(config):
        advice = "put the newest copy of the file back, or rebuild the database with `cluster recover`"
        yield CheckResult("databases", "fail", f"{config.database(node)} is missing", advice)
