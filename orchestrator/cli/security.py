"""The command `certs`."""

import json
from collections.abc import Sequence
from pathlib import Path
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
    from orchestrator.pki.rotation import Rollout

_DEFAULT_OVERLAP_S = 3600.0
_wait_option = click.option(
    "--wait", "wait_s", type=DURATION, default="15s", show_default=True, help="How long to wait for each step."
)


@click.group(cls=Group)
def certs() -> None:
    """List the cluster's certificates, and issue, replace or revoke them while it runs."""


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

    statuses, served = _list_in_use(load_config(folder.config))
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

    The command waits until each node presents its new certificate. A deployed or remote process makes its new
    key itself, and gets the certificate over the network. With --ca, both the old and the new authority are
    trusted until every certificate is signed by the new one. To complete an interrupted rotation, run the same
    command again. A new authority or token key reaches other hosts only with `cluster export`.

    \b
    Examples:
      cluster certs rotate HDFC
      cluster certs rotate
      cluster certs rotate --ca
      cluster certs rotate gateway --revoke     its key may have been stolen
      cluster certs rotate --tokens
      cluster certs rotate --tokens --overlap 0s
    """
    from orchestrator.config.cluster_yaml import delivery_hint, load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.ops.certificates import rotate_certificates, survey
    from orchestrator.pki import rotation

    if is_authority + is_token_key + (bool(names) or revokes_older) > 1:
        raise click.UsageError("--ca, --tokens and certificates (NODE, --revoke) cannot be combined")
    if overlap_s is not None and not is_token_key:
        raise click.UsageError("--overlap needs --tokens")
    if is_token_key:
        load_zone()  # the result has a local time
    config = load_config(folder.config)
    if config.is_operator_copy and (is_authority or is_token_key):
        raise CommandError("--ca and --tokens change files that only the cluster's own folder has: run this there")
    with cluster_lock(folder.state):
        rollout = _rollout(config, wait_s, is_resumable=is_authority)
        if is_authority:
            survey(config)  # lists that the old authority has signed end with it
            steps = rotation.rotate_authority(config, rollout)
        elif is_token_key:
            steps = rotation.rotate_token_key(
                folder, _DEFAULT_OVERLAP_S if overlap_s is None else overlap_s, rollout
            )
        else:
            steps = rotate_certificates(config, names, rollout, revokes_older=revokes_older)
        undelivered = config.deployment if is_authority or is_token_key else None
        for step in steps:
            message = f"once delivered: {step.message}" if undelivered else step.message
            print_result(output, message, certificate=step.certificate, serial=step.serial, step=message)
    if undelivered:
        raise CommandError(f"the change is made here, but is not in force: {delivery_hint(undelivered)}")


@certs.command()
@output_option
@folder_option
def renew(*, output: str, folder: ClusterFolder) -> None:
    """Replace certificates that are unusable or expire within 30 days; the supervisor does so twice a day.

    Deployed and remote processes are renewed over the network, and get any revocation that they lack. To renew
    every certificate now, the operator's too, run `cluster certs rotate`.

    \b
    Examples:
      cluster certs renew
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.ops.certificates import knows_revocations, renew_processes, survey
    from orchestrator.pki.authority import require_usable_authority
    from orchestrator.pki.certificates import renew_leaves

    config = load_config(folder.config)
    with cluster_lock(folder.state):
        require_usable_authority(config)
        # The nodes know of revocations that a restored folder lacks, and a new certificate would escape them.
        # So nothing else is renewed until the operator's certificate works, and a deployed gateway has answered.
        processes = survey(config)
        if changes := list(renew_leaves(config, only_operator=True)):
            processes = survey(config)
        if knows_revocations(config, processes):
            changes += [each for each in renew_leaves(config) if each not in changes]
        has_changes = bool(changes)
        for change in changes:
            print_result(output, f"certificates: {change}", certificate=change.path.stem, reason=change.reason)
        for step in renew_processes(config, processes):
            has_changes = True
            print_result(output, f"certificates: {step.message}", certificate=step.certificate, reason="renewed")
    if not has_changes:
        click.echo("certificates: all are usable, and none expires within 30 days", err=True)


@certs.command()
@click.argument("name")
@click.argument("directory", metavar="[DIR]", default=".", type=click.Path(path_type=Path, file_okay=False))
@output_option
def request(*, name: str, directory: Path, output: str) -> None:
    """Create NAME.key and the signing request NAME.csr in DIR, on the host that will use the key.

    It needs no cluster's folder. Keep the key there, and send the request to whoever runs `cluster certs sign`.

    \b
    Examples:
      cluster certs request till
      cluster certs request SBI /etc/interbank/sbi
    """
    from orchestrator.pki.signing_requests import create_request

    key, csr = create_request(name, directory)
    message = f"Wrote {key}, which stays here, and {csr}, for `cluster certs sign {name} {csr.name}`."
    print_result(output, message, key=str(key), request=str(csr))


@certs.command()
@click.argument("name", shell_complete=complete_node)
@click.argument("source", metavar="REQUEST", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@output_option
@folder_option
def sign(*, name: str, source: Path, output: str, folder: ClusterFolder) -> None:
    """Issue the certificate of NAME for the key in a signing request, and write it beside REQUEST.

    Make sure that the request is from NAME: whoever has its key becomes NAME. The folder then drops its own key
    for NAME, except for the operator and the shell, and exports have none. A revoked NAME is readmitted.

    \b
    Examples:
      cluster certs sign till till.csr
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock, is_held
    from orchestrator.ops.certificates import survey
    from orchestrator.pki.authority import require_signing_ca
    from orchestrator.pki.certificates import ensure_certificates
    from orchestrator.pki.rotation import select_leaves
    from orchestrator.pki.signing_requests import sign_request

    config, target = load_config(folder.config), source.with_name(f"{source.name.removesuffix('.csr')}.crt")
    [leaf] = select_leaves(config, [name])
    is_local = any(each.is_local and each.node == leaf.name for each in config.members + config.web_members)
    if is_local and is_held(folder.supervisor_lock):
        raise CommandError(f"{leaf.name} runs here, with the folder's key: `cluster certs rotate` replaces that")
    with cluster_lock(folder.state):
        if folder.has_certificates:
            survey(config)
        else:
            list(ensure_certificates(config))
            click.echo("certificates: created in certs, with a new certificate authority", err=True)
        [leaf] = select_leaves(config, [name])  # with the latest revocations
        sign_request(config, leaf, require_signing_ca(config), source, target)
    message = f"Wrote {target}. Give it to {leaf.name}, with {folder.ca_certificate} and {folder.revoked.name}."
    print_result(output, message, certificate=leaf.name, written=str(target))


@certs.command()
@click.argument(
    "target", metavar="[FILE]", default="browser-ca.crt", type=click.Path(path_type=Path, dir_okay=False)
)
@output_option
@folder_option
def browser(*, target: Path, output: str, folder: ClusterFolder) -> None:
    """Write a certificate of the authority that is valid only for the API and the console, for browsers to trust.

    Write it again after a change of their host names, and after `cluster certs rotate --ca`.

    \b
    Examples:
      cluster certs browser
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.files import atomic_write
    from orchestrator.pki.authority import require_signing_ca
    from orchestrator.pki.browser import create_browser_authority
    from orchestrator.pki.x509 import certificate_pem

    config = load_config(folder.config)
    require_certificates(folder)
    certificate, names = create_browser_authority(config, require_signing_ca(config))
    atomic_write(target, certificate_pem(certificate), mode=0o644)
    message = (
        f"Wrote {target}. A browser that trusts it does so only for {', '.join(names)}, and names below them."
    )
    print_result(output, message, written=str(target), names=names)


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

    Deployed and remote processes get a signed list over the network. The command names those that have confirmed
    it, and fails if one that can be reached has not. One that is down learns of it from the others.

    \b
    Examples:
      cluster certs revoke HDFC
      cluster certs revoke shell
      cluster certs revoke client/till     one that was issued by hand
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.lock import cluster_lock
    from orchestrator.ops.certificates import deliver_revocations, survey
    from orchestrator.pki.authority import require_signing_key
    from orchestrator.pki.certificates import has_revoked_key, is_leaf_revoked, list_leaves
    from orchestrator.pki.revocation import resolve_identity, revoke_all

    config = load_config(folder.config)
    require_certificates(folder)
    identity = resolve_identity(config, name)
    if config.deployment:
        require_signing_key(folder, "signing the revocation list")
    with cluster_lock(folder.state):
        processes = survey(config)
        before = revoke_all(folder, identity)
        delivery = deliver_revocations(config, processes, revoked=identity)
        _rollout(config, wait_s).wait_revoked(identity, before)
    name = identity.name or identity.path
    leaves = list_leaves(config)
    command = "sign" if any(leaf.identity == identity and leaf.has_own_key for leaf in leaves) else "rotate"
    warnings = "".join(
        f"{leaf.name} has a revoked key too, and is still admitted: run `cluster certs revoke {leaf.name}`\n"
        for leaf in leaves
        if has_revoked_key(leaf) and not is_leaf_revoked(leaf)
    )
    advice = f"`cluster certs {command} {name}` issues a new certificate"
    message = f"{identity.path} is revoked; {advice}\n{warnings}{delivery}"
    print_result(output, message.strip(), identity=identity.uri, before=before, **delivery._asdict())


def _rollout(config: "ClusterConfig", wait_s: float, *, is_resumable: bool = False) -> "Rollout":
    from orchestrator.pki.rotation import NodeReport, Rollout
    from orchestrator.supervisor.control import SupervisorNotRunning, fetch_nodes

    def list_nodes() -> Sequence[NodeReport]:
        try:
            return fetch_nodes(config.folder.control_socket)
        except SupervisorNotRunning:
            return []

    return Rollout(config, list_nodes, timeout_s=wait_s, is_resumable=is_resumable)


def _list_in_use(config: "ClusterConfig") -> "tuple[list[CertificateStatus], dict[str, str | None]]":
    """Return the folder's certificates and those of deployed or remote processes, and the serials in use by name.

    A process that answers stands in for the folder's copy, which it may have renewed long ago.
    """
    from orchestrator.ops.certificates import ask_processes
    from orchestrator.pki.certificates import REVOKED, certificate_status, list_certificates, list_leaves
    from orchestrator.pki.rotation import served_serial

    leaves, processes = {leaf.name: leaf for leaf in list_leaves(config)}, ask_processes(config)
    distant = [each.member for each in processes]
    statuses = {row.name: row for row in list_certificates(config)}
    served: dict[str, str | None] = {}
    for name in statuses.keys() & leaves.keys():
        addresses = set(leaves[name].address.split(",")) - {each.address for each in distant}
        if not addresses and any(each.member.node == name and each.certificate for each in processes):
            del statuses[name]
        elif leaves[name].is_server:
            serials = {served_serial(config.folder, each, leaves[name].identity) for each in addresses} - {None}
            # A certificate is in use only when no replica presents another.
            served[name] = next(iter(serials - {statuses[name].serial} or serials), None)
    for process in processes:
        name, is_revoked = process.member.name, process.is_revoked(leaves[process.member.node])
        if process.certificate:
            statuses[name] = certificate_status(name, process.certificate, REVOKED if is_revoked else None)
            served[name] = statuses[name].serial
        else:
            row = statuses.get(name) or certificate_status(name, None, None)
            statuses[name] = row._replace(problem=row.problem or str(process.error))
    return list(statuses.values()), served


def _describe_use(row: "CertificateStatus", served: str | None) -> str:
    if served is None:
        return "-"
    return "yes" if served == row.serial else f"no, still {served}"
