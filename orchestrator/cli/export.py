"""`cluster export`: write the files that run the nodes on other hosts, without the supervisor."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from interbank.names import fold_node, match_name
from orchestrator.cli.options import Group, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder, Deployment
from orchestrator.output.console import print_result
lazy from orchestrator.admin.monitoring.drift import check_changed_settings
lazy from orchestrator.admin.registry.demo_passwords import require_safeguards
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.config.passkey_hosts import record_passkey_hosts
lazy from orchestrator.config.topology import ClusterConfig
lazy from orchestrator.deploy.compose import export_compose
lazy from orchestrator.deploy.envoy import export_envoy
lazy from orchestrator.deploy.firewall import FIREWALL_SCRIPT, needs_firewall
lazy from orchestrator.deploy.host import export_host
lazy from orchestrator.deploy.kubernetes import export_kubernetes
lazy from orchestrator.deploy.processes import list_omissions
lazy from orchestrator.deploy.remote_host import export_bank, export_operator, mark_deployed
lazy from orchestrator.deploy.systemd import export_systemd


class _ExportGroup(Group):
    """Reads ``export SBI`` as ``export bank SBI``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_bank = args and args[0] not in (*self.commands, *ctx.help_option_names)
        return super().parse_args(ctx, ["bank", *args] if is_bank else args)


@click.group(cls=_ExportGroup)
def export() -> None:
    """Generate the files that run the cluster, or one remote bank, without the supervisor.

    An export fails if an enabled user has or would get a demo password, or with `profile: test` or `demo: true`,
    unless cluster.yaml contains `allow_demo_passwords: true`. It also fails until cluster.yaml sets
    `second_approver`, `require_staff_passkeys`, each bank's `ceiling` and, if there are several banks, each
    bank's `net_debit_cap`.

    \b
    Examples:
      cluster export kubernetes --image registry.example.org/interbank:4
      cluster export SBI          # short for: cluster export bank SBI
    """


_target_argument = click.argument(
    "target", metavar="[DIR]", required=False, type=click.Path(path_type=Path, file_okay=False)
)
_image_option = click.option(
    "--image",
    default="interbank",
    show_default=True,
    help="The name of the container image in which the nodes run. Build this image from the project's Dockerfile.",
)


@export.command()
@_target_argument
@click.option(
    "--python",
    default="/opt/interbank/.venv/bin/python",
    show_default=True,
    help="The path of the Python interpreter that runs the nodes. It must exist on every host, have this project"
    " installed, and be outside /home.",
)
@output_option
@folder_option
def systemd(*, target: Path | None, python: str, output: str, folder: ClusterFolder) -> None:
    """Generate a systemd unit for each node and replica.

    DIR is the output directory, and defaults to ./systemd. It receives a subdirectory for each node or replica,
    with the unit and the files that the unit needs, including private keys. Copy each subdirectory to the node's
    host, and run its `install` script there as root. Then run DIR/install as root on this host, to load the users
    and to schedule backups and certificate renewal.

    \b
    Examples:
      cluster export systemd --python /srv/interbank/.venv/bin/python
    """
    advice = (
        "Copy each of its subdirectories to that node's host, and run its `install` script there as root."
        " Then run the export's own `install` script as root on this host."
    )
    _deploy(partial(export_systemd, python=python), folder, target or Path("systemd"), output, advice)


@export.command()
@_target_argument
@_image_option
@output_option
@folder_option
def compose(*, target: Path | None, image: str, output: str, folder: ClusterFolder) -> None:
    """Generate a Docker Compose project that runs the cluster.

    DIR is the output directory, and defaults to ./compose. The project contains private keys. Besides the nodes,
    it has services that take a daily backup, run `cluster` commands and recover a lost database.

    \b
    Examples:
      cluster export compose && cd compose && docker compose up --detach --wait
    """
    advice = "Run `docker compose up --detach --wait` there."
    _deploy(partial(export_compose, image=image), folder, target or Path("compose"), output, advice)


@export.command()
@_target_argument
@_image_option
@click.option(
    "--namespace",
    default="payments",
    show_default=True,
    help="The Kubernetes namespace to deploy to. Use a namespace that contains nothing but this cluster.",
)
@output_option
@folder_option
def kubernetes(*, target: Path | None, image: str, namespace: str, output: str, folder: ClusterFolder) -> None:
    """Generate Kubernetes manifests that run the cluster.

    DIR is the output directory, and defaults to ./kubernetes. The manifests contain private keys. Deploy them with
    `kubectl apply --server-side -k DIR`, or through a copy of the overlay in DIR/example.

    \b
    Examples:
      cluster export kubernetes --image registry.example.org/interbank:4
    """
    if not re.fullmatch("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", namespace):
        raise click.UsageError(
            "--namespace must be 1 to 63 characters from a-z, 0-9 and -, and must not begin or end with a hyphen"
        )
    advice = "Apply it through your overlay, as docs/how-to/kubernetes.md describes."
    write = partial(export_kubernetes, image=image, namespace=namespace)
    _deploy(write, folder, target or Path("kubernetes"), output, advice)


@export.command()
@_target_argument
@output_option
@folder_option
def envoy(*, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Generate the configuration and certificate for an Envoy proxy in front of the gateway.

    DIR is the output directory, and defaults to ./envoy. The output includes the proxy's private key.

    \b
    Examples:
      cluster export envoy && cd envoy && envoy -c envoy.yaml
    """
    target = target or Path("envoy")
    export_envoy(_load_exportable(folder), target)
    message = f"Wrote {target}, which contains a private key. Run `envoy -c envoy.yaml` there, or restart Envoy."
    print_result(output, message, written=str(target))


@export.command()
@_target_argument
@output_option
@folder_option
def host(*, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Generate a systemd unit that runs the supervisor, and an nginx site that publishes the console.

    DIR is the output directory, and defaults to ./host. The site, and a drop-in with which systemd restarts nginx,
    are written only if `console.public_url` begins with `https://`. `cluster init` writes the same files for a
    real installation. Write them again after you move the cluster, or change the console's addresses.

    \b
    Examples:
      cluster export host && sudo cp host/payments.service /etc/systemd/system
    """
    config, target = load_config(folder.config), target or Path("host")
    # A running staff's console accepts passwords until it is restarted, so it must not be published before.
    if problem := next(check_changed_settings(config), ""):
        raise click.ClickException(f"nothing was written, because {problem}")
    paths = export_host(config, target)
    print_result(output, f"Wrote {', '.join(map(str, paths))}.", written=str(target))


@export.command()
@_target_argument
@click.option(
    "--with-ca-key",
    is_flag=True,
    help="Include the private key of the certificate authority, so that commands such as `cluster certs renew`"
    " and `cluster certs revoke` work in the exported directory. Anyone who has this key can impersonate every"
    " node.",
)
@output_option
@folder_option
def operator(*, target: Path | None, with_ca_key: bool, output: str, folder: ClusterFolder) -> None:
    """Generate a directory from which you can operate the cluster on another host.

    DIR is the output directory, and defaults to ./operator. It receives cluster.yaml and the operator's
    certificate and private key, and the key that authenticates backups. No other key is included unless you pass
    `--with-ca-key`. Copy users.json into the directory as well if you want to run `cluster apply` there, or if the
    backups that you take there should contain that file.

    \b
    Examples:
      cluster export operator && cd operator && cluster status
    """
    target = target or Path("operator")
    export_operator(load_config(folder.config), target, with_ca_key=with_ca_key)
    keys = "the private keys of the operator and the authority" if with_ca_key else "the operator's private key"
    message = f"Wrote {target}, which contains {keys}. Copy it to your host, and run commands in it."
    print_result(output, message, written=str(target))


def _load_exportable(folder: ClusterFolder, *, ships_users: bool = False) -> ClusterConfig:
    config = load_config(folder.config)
    require_safeguards(config, is_export=True, ships_users=ships_users)
    return config


def _deploy(
    write: Callable[[ClusterConfig, Path], list[str] | None],
    folder: ClusterFolder,
    target: Path,
    output: str,
    advice: str,
) -> None:
    config = _load_exportable(folder, ships_users=True)
    notes = write(config, target) or []
    ctx, directory = click.get_current_context(), folder.relative(target.resolve()) or target.resolve()
    namespace = ctx.params.get("namespace", "")
    mark_deployed(folder, Deployment(str(ctx.command.name), export=str(directory), namespace=namespace))
    for location in config.commit_logs():
        location.delete_heads()
    notes += [*list_omissions(config), *record_passkey_hosts(config)]
    if not folder.read_deployment():
        notes.append(
            "The cluster still runs here. Once it has stopped, only `cluster up --force` starts it here again."
        )
    message = "\n".join([f"Wrote {target}, which contains private keys. {advice}", *notes])
    print_result(output, message, written=str(target), notes=notes)


@export.command("bank")
@click.argument("bank", type=fold_node, shell_complete=complete_node)
@_target_argument
@output_option
@folder_option
def remote_bank(*, bank: str, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Generate the files that a bank needs to run on another host.

    BANK is the name of a bank that has `runs: elsewhere` in cluster.yaml. It can also be a remote replica of a
    bank or of the gateway, such as SBI-2 or gateway-2. DIR is the output directory, and defaults to ./BANK.

    DIR receives the bank's certificate and private key, the certificates of the trusted certificate authorities,
    and a script named `start`. Copy the directory to the bank's host, and keep the key secret. If the bank is
    already running, it reloads the new files.

    An export never changes the bank's database. It does not contain the database password, or the files that the
    bank needs to connect to its own ledger.

    \b
    Examples:
      cluster export SBI && scp -rp SBI sbi.example.org:
      cluster export bank SBI /mnt/sbi
    """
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
            f"\n{folder.database(bank)} is left from when the bank ran here: if it contains the bank's ledger,"
            " move it to state/ on the bank's host before the first start; otherwise delete it."
        )
    print_result(output, message, bank=bank, written=str(script.parent), start=str(script))
