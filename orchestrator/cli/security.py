"""The command `certs`."""

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import click

from orchestrator.cli.options import (
    DURATION,
    Group,
    complete_node,
    folder_option,
    output_option,
)
from orchestrator.config.paths import ClusterFolder, require_certificates
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import CommandError
from orchestrator.output.local_time import load_zone

if TYPE_CHECKING:
    from orchestrator.config.cluster_yaml import ClusterConfig
    from orchestrator.pki.certificates import CertificateStatus
    from orchestrator.pki.rotation import Rollout, RotationStep

_DEFAULT_OVERLAP_S = 3600.0
_wait_option = click.option(
    "--wait", "wait_s", type=DURATION, default="15s", show_default=True, help="How long to wait for each step."
)


@click.group(cls=Group)
def certs() -> None:
    """List the cluster's certificates, and replace or revoke them while it runs."""


@certs.command("ls")
@output_option
@folder_option
def list_(*, output: str, folder: ClusterFolder) -> None:
    """List every certificate with its expiry, and anything wrong with it.

    \b
    Examples:
      cluster certs ls
      cluster certs ls -o wide      with identities and serial numbers
      cluster certs ls -o json
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.pki.certificates import list_certificates, list_leaves
    from orchestrator.pki.rotation import served_serial

    config = load_config(folder.config)
    nodes = [leaf for leaf in list_leaves(config) if leaf.is_server]
    statuses = list_certificates(config)
    current, served = {row.name: row.serial for row in statuses}, {}
    for node in nodes:
        serials = {served_serial(folder, address, node.identity) for address in node.address.split(",")} - {None}
        # A certificate is in use only when no replica presents another.
        served[node.name] = next(iter(serials - {current[node.name]} or serials), None)
    if output == "json":
        rows = [
            {
                **row._asdict(),
                "not_after": row.not_after.strftime("%Y-%m-%dT%H:%M:%SZ") if row.not_after else None,
                "served_serial": served.get(row.name),
            }
            for row in statuses
        ]
        click.echo(json.dumps({"certificates": rows}, indent=2))
        return
    is_wide = output == "wide"
    header = ("NAME", "DAYS LEFT", "UNTIL", "IN USE", "PROBLEM", *(["IDENTITY", "SERIAL"] if is_wide else []))
    cells = [
        (
            row.name,
            str(row.days_left) if row.not_after else "-",
            f"{row.not_after:%Y-%m-%d}" if row.not_after else "-",
            _describe_use(row, served.get(row.name)),
            row.problem or "-",
            *([row.identity or "-", row.serial] if is_wide else []),
        )
        for row in statuses
    ]
    click.echo("\n".join(render_table([header, *cells])))


@certs.command()
@click.argument("names", shell_complete=complete_node, metavar="[NODE]...", nargs=-1)
@click.option(
    "--ca", "is_authority", is_flag=True, help="Replace the certificate authority, and with it all certificates."
)
@click.option("--tokens", "is_token_key", is_flag=True, help="Replace the key that signs tokens.")
@click.option(
    "--overlap",
    "overlap_s",
    type=DURATION,
    show_default="1h",
    help="With --tokens: how long existing sessions stay valid; 0s ends them immediately.",
)
@click.option(
    "--revoke", "revokes_older", is_flag=True, help="Then revoke the older certificates, once no node uses them."
)
@_wait_option
@output_option
@folder_option
def rotate(
    *,
    names: tuple[str, ...],
    is_authority: bool,
    is_token_key: bool,
    overlap_s: float | None,
    revokes_older: bool,
    wait_s: float,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Replace the certificates and keys of each NODE, or of all, while payments continue.

    The command waits until each node presents its new certificate. With --ca, both the old and the new
    authority are trusted until every certificate is signed by the new one. To complete an interrupted
    rotation, run the same command again. A bank or replica that runs elsewhere uses its new files once they are
    copied there (`cluster export`); `cluster certs ls` shows when it does.

    \b
    Examples:
      cluster certs rotate HDFC
      cluster certs rotate
      cluster certs rotate --ca
      cluster certs rotate gateway --revoke     its key may have been stolen
      cluster certs rotate --tokens
      cluster certs rotate --tokens --overlap 0s
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.pki import rotation

    if is_authority + is_token_key + (bool(names) or revokes_older) > 1:
        raise click.UsageError("--ca, --tokens and certificates (NODE, --revoke) cannot be combined")
    if overlap_s is not None and not is_token_key:
        raise click.UsageError("--overlap needs --tokens")
    if is_token_key:
        load_zone()  # the result has a local time
    config = load_config(folder.config)
    with cluster_lock(folder.state):
        rollout = _rollout(config, wait_s, is_resumable=is_authority)
        if is_authority:
            _print_steps(rotation.rotate_authority(config, rollout), output, config)
        elif is_token_key:
            overlap_s = _DEFAULT_OVERLAP_S if overlap_s is None else overlap_s
            _print_steps(rotation.rotate_token_key(folder, overlap_s, rollout), output, config)
        else:
            leaves = rotation.select_leaves(config, names)
            try:
                _print_steps(rotation.rotate_leaves(config, leaves, rollout), output, config)
            except CommandError as error:
                if revokes_older:
                    error.add_note(
                        "nothing is revoked yet: run the same command again, with a longer --wait if needed"
                    )
                raise
            if revokes_older:
                _print_steps(rotation.revoke_older(folder, leaves, rollout), output, config)
    _fail_if_deployed(config)


@certs.command()
@output_option
@folder_option
def renew(*, output: str, folder: ClusterFolder) -> None:
    """Replace certificates that are unusable or expire within 30 days; the supervisor does so twice a day.

    \b
    Examples:
      cluster certs renew
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.pki.authority import require_usable_authority
    from orchestrator.pki.certificates import renew_leaves

    config = load_config(folder.config)
    with cluster_lock(folder.state):
        require_usable_authority(config)
        has_changes = False
        for change in renew_leaves(config):
            has_changes = True
            print_result(output, f"certificates: {change}", certificate=change.path.stem, reason=change.reason)
    if has_changes:
        _fail_if_deployed(config)
    else:
        click.echo("certificates: all are usable, and none expires within 30 days", err=True)


@certs.command()
@click.argument("name", shell_complete=complete_node)
@_wait_option
@output_option
@folder_option
def revoke(*, name: str, wait_s: float, output: str, folder: ClusterFolder) -> None:
    """Revoke every certificate that was ever issued to NAME: a bank, a client, the proxy, the API or the console.

    Its connections end within a second. It stays locked out, even after restarts, until `cluster certs rotate
    NAME` issues a new certificate. The cluster cannot work without the gateway and the operator, so revoke their
    older certificates with `cluster certs rotate NAME --revoke` instead.

    \b
    Examples:
      cluster certs revoke HDFC
      cluster certs revoke shell
      cluster certs revoke client/till     one that was issued by hand
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.pki.revocation import resolve_identity, revoke_all

    config = load_config(folder.config)
    require_certificates(folder)
    identity = resolve_identity(config, name)
    with cluster_lock(folder.state):
        before = revoke_all(folder, identity)
        _fail_if_deployed(config)
        _rollout(config, wait_s).wait_revoked(identity, before)
    name = identity.name or identity.path
    message = f"{identity.path} is revoked; `cluster certs rotate {name}` issues a new certificate"
    print_result(output, message, identity=identity.uri, before=before)


def _rollout(config: "ClusterConfig", wait_s: float, *, is_resumable: bool = False) -> "Rollout":
    from orchestrator.pki.rotation import NodeReport, Rollout
    from orchestrator.supervisor.control import SupervisorNotRunning, fetch_nodes

    def list_nodes() -> Sequence[NodeReport]:
        try:
            return fetch_nodes(config.folder.control_socket)
        except SupervisorNotRunning:
            return []

    return Rollout(config, list_nodes, timeout_s=wait_s, is_resumable=is_resumable)


def _fail_if_deployed(config: "ClusterConfig") -> None:
    """Report a change as incomplete if the nodes do not read this folder."""
    from orchestrator.config.cluster_yaml import delivery_hint

    if config.deployment:
        raise CommandError(f"the change is made here, but is not in force: {delivery_hint(config.deployment)}")


def _print_steps(steps: "Iterator[RotationStep]", output: str, config: "ClusterConfig") -> None:
    for step in steps:
        message = f"once delivered: {step.message}" if config.deployment else step.message
        print_result(output, message, certificate=step.certificate, serial=step.serial, step=message)


def _describe_use(row: "CertificateStatus", served: str | None) -> str:
    if served is None:
        return "-"
    return "yes" if served == row.serial else f"no, still {served}"
