"""`cluster certs`: list certificates, and replace or revoke them while the cluster runs."""

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from orchestrator.cli.options import DURATION, Group, complete_node, folder_option, output_option
from orchestrator.config.folder import ClusterFolder, require_certificates
from orchestrator.output.console import print_result
from orchestrator.output.errors import CommandError

if TYPE_CHECKING:
    from orchestrator.pki.certificates import Listed
    from orchestrator.pki.rotation import Step

_WAIT = click.option(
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
    from orchestrator.config.config import load
    from orchestrator.output.console import render_table
    from orchestrator.pki.certificates import list_certificates, list_leaves
    from orchestrator.pki.handshake import find_shown_serial

    config = load(folder.config)
    nodes = [leaf for leaf in list_leaves(config) if leaf.is_node]
    shown = {node.name: find_shown_serial(folder, node.address, node.identity.tls_name) for node in nodes}
    listed = list_certificates(config)
    if output == "json":
        rows = [
            {
                **row._asdict(),
                "not_after": row.not_after.strftime("%Y-%m-%dT%H:%M:%SZ") if row.not_after else None,
                "shown_serial": shown.get(row.name) or None,
            }
            for row in listed
        ]
        click.echo(json.dumps({"certificates": rows}, indent=2))
        return
    is_wide = output == "wide"
    head = ("NAME", "DAYS LEFT", "UNTIL", "IN USE", "FAULT", *(["IDENTITY", "SERIAL"] if is_wide else []))
    lines = [
        (
            row.name,
            str(row.days_left) if row.not_after else "-",
            f"{row.not_after:%Y-%m-%d}" if row.not_after else "-",
            _describe_shown(row, shown.get(row.name, "")),
            row.fault or "-",
            *([row.identity or "-", row.serial] if is_wide else []),
        )
        for row in listed
    ]
    click.echo("\n".join(render_table([head, *lines])))


_NOT_REVOKED = "nothing is revoked yet: run the same command again, with a longer --wait if needed"
_OVERLAP = "With --tokens: how long existing logins stay valid; 0s ends them immediately."
_OVERLAP_S = 3600.0


@certs.command()
@click.argument("names", shell_complete=complete_node, metavar="[NODE]...", nargs=-1)
@click.option(
    "--ca", "is_authority", is_flag=True, help="Replace the certificate authority, and with it all certificates."
)
@click.option("--tokens", "is_token_key", is_flag=True, help="Replace the key that signs logins.")
@click.option("--overlap", "overlap_s", type=DURATION, show_default="1h", help=_OVERLAP)
@click.option(
    "--revoke", "is_revoked", is_flag=True, help="Then revoke the older certificates, once no node uses them."
)
@_WAIT
@output_option
@folder_option
def rotate(
    *,
    names: tuple[str, ...],
    is_authority: bool,
    is_token_key: bool,
    overlap_s: float | None,
    is_revoked: bool,
    wait_s: float,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Replace the certificates and keys of each NODE, or of all, while payments continue.

    The command waits until each node presents its new certificate. With --ca, both the old and the new
    authority are trusted until every certificate is signed by the new one. To complete an interrupted
    rotation, run the same command again. A bank that runs elsewhere uses its new files once they are copied
    there (`cluster export`); `cluster certs ls` shows when it does.

    \b
    Examples:
      cluster certs rotate HDFC
      cluster certs rotate
      cluster certs rotate --ca
      cluster certs rotate gateway --revoke     its key may have been stolen
      cluster certs rotate --tokens
      cluster certs rotate --tokens --overlap 0s
    """
    from orchestrator.config.config import load
    from orchestrator.pki.rotation import (
        find_leaves,
        require_authority,
        revoke_older,
        rotate_authority,
        rotate_leaves,
        rotate_token_key,
    )
    from orchestrator.pki.running_nodes import GO_ON, RunningNodes
    from orchestrator.supervisor.lock import alone

    if is_authority + is_token_key + (bool(names) or is_revoked) > 1:
        raise click.UsageError("--ca, --tokens and certificates (NODE, --revoke) cannot be combined")
    if overlap_s is not None and not is_token_key:
        raise click.UsageError("--overlap needs --tokens")
    config = load(folder.config)
    with alone(folder.state):
        then = GO_ON if is_authority else ""
        nodes = RunningNodes(folder, within_s=wait_s, elsewhere=config.elsewhere, then=then)
        if is_authority:
            _tell(rotate_authority(config, nodes), output)
        elif is_token_key:
            _tell(rotate_token_key(folder, _OVERLAP_S if overlap_s is None else overlap_s, nodes), output)
        else:
            leaves, authority = find_leaves(config, names), require_authority(config)
            try:
                _tell(rotate_leaves(leaves, authority, nodes), output)
            except CommandError as error:
                if is_revoked:
                    error.add_note(_NOT_REVOKED)
                raise
            if is_revoked:
                _tell(revoke_older(folder, leaves, nodes), output)


@certs.command()
@output_option
@folder_option
def renew(*, output: str, folder: ClusterFolder) -> None:
    """Replace certificates that are unusable or expire within a week; the supervisor does so twice a day.

    \b
    Examples:
      cluster certs renew
    """
    from orchestrator.config.config import load
    from orchestrator.pki.certificates import renew_leaves
    from orchestrator.pki.rotation import require_good_authority
    from orchestrator.supervisor.lock import alone

    config = load(folder.config)
    with alone(folder.state):
        require_good_authority(config)
        is_any = False
        for change in renew_leaves(config):
            is_any = True
            print_result(output, f"certificates: {change}", certificate=change.path.stem, why=change.why)
    if not is_any:
        click.echo("certificates: all are usable, and none expires within a week", err=True)


@certs.command()
@click.argument("name", shell_complete=complete_node)
@_WAIT
@output_option
@folder_option
def revoke(*, name: str, wait_s: float, output: str, folder: ClusterFolder) -> None:
    """Revoke every certificate that was ever issued to NAME, a bank or a client.

    Its connections end within a second. It stays cut off, even after restarts, until `cluster certs rotate
    NAME` issues a successor. Nothing works without the gateway and the operator, so their older certificates
    are revoked with `cluster certs rotate NAME --revoke` instead.

    \b
    Examples:
      cluster certs revoke HDFC
      cluster certs revoke shell
      cluster certs revoke client/till     one that was issued by hand
    """
    from orchestrator.config.config import load
    from orchestrator.pki.revocation import find_identity
    from orchestrator.pki.revocation import revoke as put_on_record
    from orchestrator.pki.running_nodes import RunningNodes
    from orchestrator.supervisor.lock import alone

    config = load(folder.config)
    require_certificates(folder)
    identity = find_identity(config, name)
    with alone(folder.state):
        since = put_on_record(folder, identity)
        RunningNodes(folder, within_s=wait_s, elsewhere=config.elsewhere).wait_revoked(identity, since)
    said = f"{identity.path} is cut off; `cluster certs rotate {identity.name}` issues a successor"
    print_result(output, said, identity=identity.uri, before=since)


def _tell(steps: "Iterator[Step]", output: str) -> None:
    for step in steps:
        print_result(output, step.said, certificate=step.certificate, serial=step.serial, step=step.said)


def _describe_shown(row: "Listed", shown: str) -> str:
    if not shown:
        return "-"
    return "yes" if shown == row.serial else f"no, still {shown}"
