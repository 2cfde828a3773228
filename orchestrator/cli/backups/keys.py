"""`cluster keys`: save the cluster's keys, and replace the keys that authenticate its backups and commit log."""

from pathlib import Path

import click

from nodes.common.errors import CommandError
from orchestrator.cli.options import Group, folder_option, output_option
from orchestrator.config.paths import ClusterFolder, require_certificates
from orchestrator.output.console import print_result
lazy from nodes.common.lock import cluster_lock
lazy from nodes.core.process_names import GATEWAY
lazy from orchestrator.backup.recover_cluster import stopped
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.config.topology import delivery_hint, export_hint
lazy from orchestrator.pki.hmac_keys import write_hmac_key
lazy from orchestrator.pki.key_file import save_keys
lazy from orchestrator.pki.passphrase import SUFFIX, ask_passphrase
lazy from orchestrator.supervisor.lifecycle.preflight import explain_missing_databases

keys_option = click.option(
    "--keys",
    "keys_file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="The file that `cluster keys save` wrote. It is needed if certs/ was lost, as on a new machine. If it"
    " is encrypted, the command asks for the passphrase, or reads it from standard input.",
)


@click.group(cls=Group)
def keys() -> None:
    """Save the keys that backups do not contain, or replace the HMAC keys."""


@keys.command()
@click.argument("target", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False))
@output_option
@folder_option
def save(*, target: Path, output: str, folder: ClusterFolder) -> None:
    """Write the cluster's private keys and other secrets into one file.

    On a new machine, `cluster recover` needs this file in addition to a backup. Anyone who can read it controls
    the cluster, so give it a name that ends in .gpg. The command then asks for a passphrase, or reads it from
    standard input, and encrypts the file as `gpg --symmetric` does. Under any other name, FILE is a gzipped tar
    archive that is not encrypted. Keep the file apart from the backups.

    `cluster status` tells you when the keys must be saved again.

    \b
    Examples:
      cluster keys save /media/usb/keys.gpg
    """
    config = load_config(folder.config)
    require_certificates(folder)
    passphrase = ask_passphrase(target, is_new=True) if target.suffix == SUFFIX else None
    with cluster_lock(folder.state):
        omitted = save_keys(config, target, passphrase)
    advice = (
        "Without its passphrase, nobody can use the file."
        if passphrase
        else f"The file is not encrypted, because its name does not end in {SUFFIX}, so anyone who has it controls"
        " the cluster."
    )
    lines = [
        f"Saved the keys in {target}. {advice} Keep it on another machine, apart from the backups.",
        *(f"The file does not contain {path}: keep your own copy." for path in omitted),
    ]
    print_result(output, "\n".join(lines), written=str(target), omitted=list(map(str, omitted)))


@keys.command()
@output_option
@folder_option
def rotate(*, output: str, folder: ClusterFolder) -> None:
    """Replace the HMAC keys of the commit log and the backups, after they were stolen or lost.

    The cluster must be stopped, and its databases must be intact. When the gateway starts again, it writes a new
    commit log from its database. The new keys cannot verify the existing backups, so save the keys and take a
    backup afterwards. To replace any other key, use `cluster certs rotate`.

    \b
    Examples:
      cluster down && cluster keys rotate && cluster up
    """
    config = load_config(folder.config)
    require_certificates(folder)
    with stopped(folder):
        if not config.deployment and (problem := explain_missing_databases(config)):
            raise CommandError(f"the keys were not replaced, because a recovery may need them: {problem}")
        for path in folder.hmac_keys:
            write_hmac_key(folder, path)
    remote = [export_hint(member.name) for member in config.remote_members if member.node == GATEWAY]
    steps = [delivery_hint(config.deployment)] if config.deployment else remote
    steps += [
        "start or restart every gateway process",
        "run `cluster keys save FILE.gpg` and `cluster backup`",
        "repeat `cluster export operator` for each directory in which you take backups",
    ]
    print_result(output, "\n  ".join(["Replaced both HMAC keys. Next:", *steps]), next_steps=steps)
