"""`cluster export`: the files with which nodes run on other hosts, without the supervisor."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from interbank.names import fold_node, match_name
from orchestrator.cli.options import Group, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder, Deployment
from orchestrator.output.console import print_result

if TYPE_CHECKING:
    from orchestrator.config.cluster_yaml import ClusterConfig

_APPLY = "Then run `cluster apply` here, which gives the gateway its users and banks."


class _ExportGroup(Group):
    """Reads ``export SBI`` as ``export bank SBI``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_bank = args and args[0] not in (*self.commands, *ctx.help_option_names)
        return super().parse_args(ctx, ["bank", *args] if is_bank else args)


@click.group(cls=_ExportGroup)
def export() -> None:
    """Write the files with which the cluster, or one remote bank, runs without the supervisor.

    Demo passwords are refused, unless cluster.yaml has `allow_demo_passwords: true`.

    \b
    Examples:
      cluster export kubernetes --image registry.example.org/interbank:1
      cluster export SBI          short for `cluster export bank SBI`
    """


_target_argument = click.argument(
    "target", metavar="[DIR]", required=False, type=click.Path(path_type=Path, file_okay=False)
)
_image_option = click.option("--image", default="interbank", show_default=True, help="Built from the Dockerfile.")


@export.command()
@_target_argument
@click.option(
    "--python",
    default="/opt/interbank/.venv/bin/python",
    show_default=True,
    help="A Python that has this project, on every host and outside /home.",
)
@output_option
@folder_option
def systemd(*, target: Path | None, python: str, output: str, folder: ClusterFolder) -> None:
    """Write a unit and its files for each node and replica into DIR (default: ./systemd).

    \b
    Examples:
      cluster export systemd --python /srv/interbank/.venv/bin/python
    """
    from orchestrator.deploy.targets import export_systemd

    advice = "Copy each folder in it to its node's host, and run its `install` there as root."
    _deploy(partial(export_systemd, python=python), folder, target or Path("systemd"), output, advice)


@export.command()
@_target_argument
@_image_option
@output_option
@folder_option
def compose(*, target: Path | None, image: str, output: str, folder: ClusterFolder) -> None:
    """Write a Docker Compose project into DIR (default: ./compose).

    \b
    Examples:
      cluster export compose && cd compose && docker compose up --detach
    """
    from orchestrator.deploy.targets import export_compose

    advice = "Run `docker compose up --detach` there."
    _deploy(partial(export_compose, image=image), folder, target or Path("compose"), output, advice)


@export.command()
@_target_argument
@_image_option
@click.option("--namespace", default="payments", show_default=True, help="For this cluster alone.")
@output_option
@folder_option
def kubernetes(*, target: Path | None, image: str, namespace: str, output: str, folder: ClusterFolder) -> None:
    """Write Kubernetes manifests into DIR (default: ./kubernetes).

    \b
    Examples:
      cluster export kubernetes --image registry.example.org/interbank:1
    """
    from orchestrator.deploy.targets import export_kubernetes

    if not re.fullmatch("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", namespace):
        raise click.UsageError("--namespace must be 1 to 63 characters from a-z and 0-9, with inner hyphens")
    advice = "Run `kubectl apply --server-side -f namespace.yaml -f secrets.yaml -f nodes.yaml` there."
    write = partial(export_kubernetes, image=image, namespace=namespace)
    _deploy(write, folder, target or Path("kubernetes"), output, advice)


@export.command()
@_target_argument
@output_option
@folder_option
def envoy(*, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Write the configuration and certificate of an Envoy in front of the gateway into DIR (default: ./envoy).

    \b
    Examples:
      cluster export envoy && cd envoy && envoy -c envoy.yaml
    """
    from orchestrator.deploy.envoy import export_envoy

    target = target or Path("envoy")
    export_envoy(_load_exportable(folder), target)
    message = f"Wrote {target}, which has a private key. Run `envoy -c envoy.yaml` there, or restart Envoy."
    print_result(output, message, written=str(target))


@export.command()
@_target_argument
@click.option(
    "--with-ca-key", is_flag=True, help="Add the authority's key, for `certs renew`, `revoke` and others."
)
@output_option
@folder_option
def operator(*, target: Path | None, with_ca_key: bool, output: str, folder: ClusterFolder) -> None:
    """Write a folder from which another host can operate the cluster into DIR (default: ./operator).

    DIR receives cluster.yaml, and the operator's certificate and key, but no other key. For `cluster apply` to
    change users from there, add users.json. Whoever has the authority's key too can impersonate every node.

    \b
    Examples:
      cluster export operator && cd operator && cluster status
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.export import export_operator

    target = target or Path("operator")
    export_operator(load_config(folder.config), target, with_ca_key=with_ca_key)
    keys = "the private keys of the operator and the authority" if with_ca_key else "the operator's private key"
    message = f"Wrote {target}, which has {keys}. Copy it to your host, and run commands in it."
    print_result(output, message, written=str(target))


def _load_exportable(folder: ClusterFolder) -> "ClusterConfig":
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.config.users import refuse_demo_passwords

    config = load_config(folder.config)
    refuse_demo_passwords(config, is_export=True)
    return config


def _deploy(
    write: "Callable[[ClusterConfig, Path], list[str] | None]",
    folder: ClusterFolder,
    target: Path,
    output: str,
    advice: str,
) -> None:
    from orchestrator.config.passkey_hosts import record_passkey_hosts
    from orchestrator.deploy.processes import list_omissions
    from orchestrator.ops.export import mark_deployed

    config = _load_exportable(folder)
    notes = write(config, target) or []
    mark_deployed(folder, Deployment(str(click.get_current_context().command.name)))
    for location in config.commit_logs():
        location.delete_heads()
    notes += [*list_omissions(config), *record_passkey_hosts(config)]
    if not folder.read_deployment():
        notes.append(
            "The cluster still runs here. Once it has stopped, only `cluster up --force` starts it here again."
        )
    message = "\n".join([f"Wrote {target}, which has private keys. {advice}", _APPLY, *notes])
    print_result(output, message, written=str(target), notes=notes)


@export.command("bank")
@click.argument("bank", type=fold_node, shell_complete=complete_node)
@_target_argument
@output_option
@folder_option
def remote_bank(*, bank: str, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Write everything that the remote bank BANK needs into DIR (default: ./BANK).

    DIR receives the bank's certificate and private key, the trusted certificate authorities, and
    a script, `start`. Copy it to the bank's host, and keep the key private. A running bank reloads the new
    files. An export never touches the bank's database, and never contains its password or the files of its
    own ledger.

    BANK may also be a remote replica of a bank or of the gateway, such as SBI-2 or gateway-2.

    \b
    Examples:
      cluster export SBI && scp -rp SBI sbi.example.org:
      cluster export bank SBI /mnt/sbi
    """
    from orchestrator.ops.export import export_bank
    from orchestrator.ops.firewall import FIREWALL_SCRIPT, needs_firewall

    config = _load_exportable(folder)
    remote = {member.name: member for member in config.remote_members}
    bank = match_name(bank, remote)
    script = export_bank(config, bank, target or Path(bank))
    settings = config.nodes[remote[bank].node]
    message = (
        f"Wrote {script.parent}. Copy it to the host of {remote[bank].address}, and start it there:"
        f" PYTHON=<checkout>/.venv/bin/python {script}"
        "\nA running bank reloads the new files; restart it only if addresses have changed."
    )
    if needs_firewall(config, remote[bank]):
        message += (
            f"\nTo restrict who can connect to it, run {script.with_name(FIREWALL_SCRIPT)} there as root,"
            " now and after each boot."
        )
    if folder.signing_request(node := remote[bank].node).exists():
        own = "key and certificate" if remote[bank].is_replica else "key"
        message += f"\nIt expects its own {own} in {ClusterFolder(script.parent).key(node).parent} there."
    if settings.password_file:
        message += f"\nPut the password of its database into {script.parent / settings.password_file} there."
    if node in config.banks and (ledger := config.banks[node].ledger):
        source = ledger.find_source(folder.root)
        if needed := [*([source.name] if source else []), *map(str, ledger.files.values())]:
            message += f"\nIts ledger needs {', '.join(needed)} there, relative to {script.parent}."
    if folder.database(bank).exists() and not settings.database:
        message += (
            f"\n{folder.database(bank)} is left from when the bank ran here: if it has the bank's ledger, move it"
            " to state/ there before the first start; otherwise delete it."
        )
    print_result(output, message, bank=bank, written=str(script.parent), start=str(script))
