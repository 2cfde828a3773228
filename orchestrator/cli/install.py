"""The command `install`, which sets up the host of the Debian package."""

import os
import sys
from pathlib import Path
from typing import Any

import click

from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError
from orchestrator.cli.backups.keys import keys_option
from orchestrator.cli.installation import installation_options, read_installation
from orchestrator.cli.options import default_actor, output_option
from orchestrator.install.layout import DIRECTORY, PROGRAM
from orchestrator.output.console import print_result
lazy from nodes.common.lock import file_lock
lazy from orchestrator.install.installer import Installer, pack_manifests, read_keys, resolve
lazy from orchestrator.install.plan import Cluster, Mode, Request, Stage, Step, decide, keeps_installed_site
lazy from orchestrator.install.worker import Job

_EXISTING = click.Path(path_type=Path, exists=True, file_okay=False)
_LOCK = Path("/run/interbank-install.lock")


@click.command()
@installation_options
@keys_option
@click.option(
    "--backup",
    metavar="DIR",
    type=_EXISTING,
    help="With `--keys`, a backup or a directory of backups to use instead of the off-site repository.",
)
@click.option(
    "--accept-loss",
    is_flag=True,
    help="With `--keys`, ask no questions, even though the last payments before the loss may be missing."
    " A script needs this option.",
)
@click.option(
    "--from",
    "source",
    metavar="DIR",
    type=_EXISTING,
    help="Move the installation in DIR, which runs from a checkout, to the package. Its data stays where it is.",
)
@click.option(
    "--no-second-disk",
    is_flag=True,
    help="Go on even if the directories of the commit log and the backups are on the system's own disk.",
)
@click.option("-y", "--yes", is_flag=True, help="Carry out the plan without asking for confirmation.")
@click.option("--upgrade", is_flag=True, hidden=True, help="Like `--yes`, but keep the installed host names.")
@output_option
def install(
    *,
    keys_file: Path | None,
    backup: Path | None,
    accept_loss: bool,
    source: Path | None,
    no_second_disk: bool,
    yes: bool,
    upgrade: bool,
    output: str,
    **choices: Any,
) -> None:
    """Set up this server: the cluster, its TLS certificate, the nginx site and the service.

    The command is part of the Debian package, and needs root. It checks the host names, the ports and the disks,
    shows the steps that are still needed, and asks before it takes them. If it fails or is interrupted, repeat it.
    It never overwrites a cluster.

    For a new installation, pass the options of `cluster init`. The command asks for the passwords of the storage
    and the mail server, or reads them from standard input, one per line. With `--keys`, it brings back the cluster
    of a lost machine. Without options, it brings the certificate, the site and the service in line with
    cluster.yaml. Unless you pass `--yes`, it then also prepares a new second disk, and checks the mail password.

    \b
    Examples:
      sudo cluster install --name Pay --currency EUR --time-zone UTC --bank UNI
      sudo cluster install --keys campus.keys.gpg
      sudo cluster install --from /srv/payments/campus
      sudo cluster install
    """
    installation = read_installation(choices)
    if sum(map(bool, (installation, keys_file, source))) > 1:
        raise click.UsageError("give only one of --keys, --from and the options of a new installation")
    if (backup or accept_loss) and not keys_file:
        raise click.UsageError("--backup and --accept-loss need --keys")
    if Path(sys.prefix) != PROGRAM:
        raise CommandError("`install` is only for the Debian package: in a checkout, run `cluster init`")
    if os.geteuid():
        raise CommandError("`install` changes the system: run it with sudo")
    mode = Mode.NEW if installation else Mode.KEYS if keys_file else Mode.FROM if source else Mode.PLAIN
    request = Request(
        mode=mode,
        yes=yes or accept_loss or upgrade,
        is_upgrade=upgrade,
        needs_second_disk=not no_second_disk,
        can_accept_loss=accept_loss or sys.stdin.isatty(),
    )
    with file_lock(_LOCK):
        job = Job(
            directory=str(resolve(source) if source else DIRECTORY),
            actor=default_actor(),
            installation=installation,
            keys=read_keys(keys_file) if keys_file else None,
            backup=str(resolve(backup)) if backup else None,
            manifests=pack_manifests(backup) if backup else None,
            accepts_loss=accept_loss,
            repairs=request.repairs,
        )
        installer = Installer(request, job)
        host = installer.observe()
        steps, error = decide(request, installer.cluster, host)
        if steps:
            _carry_out(installer, steps, yes=request.yes)
        installer.finish()
    if error:
        raise CommandError(f"the cluster is running, but {error}")
    lines = _conclude(mode, installer.cluster, has_changed=bool(steps))
    if keeps_installed_site(request, installer.cluster, host):
        lines = [
            f"warning: {DIRECTORY}/cluster.yaml has other public URLs than the nginx site, which stays as it is."
            " If you have changed them, run `sudo cluster install`. Otherwise, follow"
            " docs/how-to/incident-response.md, because somebody else has edited that file."
        ]
    print_result(output, "\n".join(map(escape_unprintable, lines)), steps=[step.name.lower() for step in steps])


def _carry_out(installer: Installer, steps: list[Step], *, yes: bool) -> None:
    click.echo("The plan:", err=True)
    for number, step in enumerate(steps, 1):
        click.echo(f"  {number}. {installer.describe(step)}", err=True)
    if not (yes or sys.stdin.isatty()):
        raise CommandError("nothing was changed, because there is no terminal to confirm on: pass --yes")
    if not (yes or click.confirm("Go on?", err=True)):
        raise CommandError("nothing was changed")
    for number, step in enumerate(steps, 1):
        click.echo(f"[{number}/{len(steps)}] {step.value}", err=True)
        try:
            installer.perform(step)
        except click.Abort, KeyboardInterrupt:
            click.echo("\nRepeat this command to finish the work.", err=True)
            raise


def _conclude(mode: Mode, cluster: Cluster, *, has_changed: bool) -> list[str]:
    urls = " and ".join(site.url for site in cluster.publication.sites)
    state = f"{cluster.name} is running{f' at {urls}' if urls else ''}."
    if not has_changed:
        return [f"There is nothing to do. {state}"]
    advice = []
    if mode is Mode.KEYS and (cluster.stage is not Stage.EXISTS or cluster.is_recovery_unfinished):
        advice = ["Upload the latest bank statements again, if members top up by bank transfer."]
        if cluster.mail_server:
            advice.append("Tell the staff that the unused invitations are being mailed again.")
    elif mode is Mode.NEW or not cluster.has_run:
        advice = [
            f"Write your alerts' URLs into {DIRECTORY}/alerts.secret, and run `sudo cluster alerts test`.",
            "Add two operators with `sudo cluster user add NAME --role operator --invite`.",
            "Save the keys with `sudo cluster keys save FILE.gpg`. Keep that file and this package elsewhere.",
        ]
    elif mode is Mode.FROM:
        advice = ["From now on, run every command as `sudo cluster ...`, from any directory."]
    advice.append("Check the installation with `sudo cluster doctor`.")
    return ["", f"{state} What to do next:", *(f"  {line}" for line in advice)]
