"""How a command that acts as a bank finds the bank's certificate and the gateway."""

from pathlib import Path
from typing import Any

import click

from interbank.names import is_address_list, normalize_bank
from orchestrator.cli.options import adopt_deadlines
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.start_script import read_start_options
lazy from interbank.deadlines import scale_deadlines
lazy from interbank.tls import Tls
lazy from nodes.common.durations import parse_duration
lazy from orchestrator.admin.bank.client import BankClient, load_bank_tls
lazy from orchestrator.config.cluster_yaml import load_config

_LOOPBACK = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - nothing listens here


def bank_options(command: Any) -> Any:
    """Add ``--folder``, ``--bank`` and ``--gateway``, whose values are the arguments of `connect`."""
    options = (
        click.option(
            "--folder",
            type=click.Path(path_type=Path, exists=True, file_okay=False),
            default=".",
            help="The bank's directory, which contains its certificate and key in certs/. The default is the"
            " current directory.",
        ),
        click.option(
            "--bank",
            type=normalize_bank,
            metavar="NAME",
            help="The name of the bank to act as. This option is needed only if the directory contains the"
            " certificates of several banks.",
        ),
        click.option(
            "--gateway",
            metavar="HOST:PORT,...",
            envvar="CLUSTER_GATEWAY",
            help="The address of the gateway, or the addresses of its replicas separated by commas. You can also"
            " set this in the CLUSTER_GATEWAY environment variable. The default is the address in the directory's"
            " `start` script or cluster.yaml.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


def connect(**options: Any) -> BankClient:
    """Return the bank's connection to the gateway, given the values of `bank_options`."""
    return BankClient(*find_gateway(**options))


def find_gateway(*, folder: Path, bank: str | None, gateway: str | None) -> tuple[str, Tls]:
    """Return the gateway's address and the bank's certificate, and adopt the cluster's deadlines."""
    paths = ClusterFolder(folder.absolute())
    tls = load_bank_tls(paths, bank)
    if paths.config.exists():
        adopt_deadlines(paths)
        gateway = gateway or load_config(paths.config).addresses["gateway"]
    else:
        start_options = read_start_options(paths.root)
        gateway = gateway or start_options.get("gateway")
        if timeout := start_options.get("payment-timeout"):
            scale_deadlines(parse_duration(timeout))
    if gateway is None:
        raise click.UsageError(
            f"give --gateway HOST:PORT, because {paths.root} has no `start` script that names it"
        )
    if not is_address_list(gateway):
        raise click.UsageError(f"the gateway's address must have the form HOST:PORT, but is {gateway!r}")
    return gateway, tls


def find_node(folder: Path, bank: str) -> list[str]:
    """Return the addresses of the bank's processes, or none if the directory has only the bank's certificate."""
    paths = ClusterFolder(folder.absolute())
    if paths.config.exists():
        config = load_config(paths.config)
        return config.addresses[bank].split(",") if bank in config.banks else []
    host, _, port = read_start_options(paths.root).get("listen", "").rpartition(":")
    # The advertised address may be that of a router, which need not be reachable from behind it.
    return [f"{_LOOPBACK.get(host, host)}:{port}"] if port else []
