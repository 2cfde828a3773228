"""The checks of cluster.yaml that an export makes before it writes any file. Each raises `CommandError`."""

import re

from nodes.common.errors import CommandError
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.deploy.firewall import needs_firewall

NOT_SUPERVISED = {
    SUPERVISED: "is `supervised`, which works only with `cluster up` or Compose: write the URL of a PostgreSQL"
    " server"
}
NOT_LOOPBACK = {
    r"\w+://([^@/]*@)?(localhost|127\.[0-9.]+|\[::1\])[:/]": "is on localhost, which in a container is the"
    " container itself: write the server's host name"
}

_LOCALHOST = re.compile(r"(://|@|\bhost=)(localhost|127\.[0-9.]+|\[::1\])([:/ ]|$)")


def reject_databases(config: ClusterConfig, problems: dict[str, str]) -> None:
    """Refuse a database that matches a pattern in ``problems``, which maps each pattern to its message."""
    for name, node in config.stores.items():
        for pattern, problem in problems.items():
            if re.match(pattern, node.database):
                raise CommandError(f"the database of {name} {problem} into {config.folder.config}")


def reject_offsite(config: ClusterConfig) -> None:
    """Refuse an off-site repository in containers, where no job could read both the backups and the commit log."""
    if config.offsite:
        raise CommandError(
            f"containers cannot ship to `backups.offsite`: set it to `none` in {config.folder.config}, and"
            " copy the volumes of the backups and the commit log with your platform's tools"
        )


def reject_ledgers(config: ClusterConfig, *, in_containers: bool) -> None:
    """Refuse a bank whose own ledger would not work in the deployment."""
    for name, bank in config.banks.items():
        if (ledger := bank.ledger) is None or (in_containers and bank.runs == "elsewhere"):
            continue
        source, problem = ledger.find_source(config.folder.root), ""
        if bank.has_example_ledger:
            problem = "is the example ledger, which only `cluster up` can run: configure a connector or a URL"
        elif source and source.is_dir():
            problem = (
                f"is the package {source}, but an export can include only a single module: install the package"
                " on the host or in the image, and move it out of the cluster's directory"
            )
        elif missing := [path for path in ledger.files.values() if not (config.folder.root / path).is_file()]:
            problem = f"needs {missing[0]}, which is missing: provide the file, or correct the path"
        elif in_containers and any(_LOCALHOST.search(each) for each in (ledger.url, *ledger.options.values())):
            problem = "is on localhost, which in a container is the container itself: write the ledger's host name"
        if problem:
            raise CommandError(f"{config.folder.config}: the ledger of {name} {problem}")


def select_for_firewall(config: ClusterConfig, members: list[Member]) -> list[Member]:
    """Return the ``members`` that get a firewall script.

    Raises `CommandError` if cluster.yaml has no ``bank_firewall``, because the script could then lock the operator
    out unexpectedly.
    """
    exposed = [member for member in members if needs_firewall(config, member)]
    if exposed and "bank_firewall" not in config.model_fields_set:
        raise CommandError(
            f"other hosts can reach {exposed[0].name} at {exposed[0].config.listen_address}, so the export"
            f" restricts who may connect. In {config.folder.config}, list the networks from which you run"
            " `cluster` commands, as in `bank_firewall: {allow: [10.1.0.6/32]}`. If you have a firewall of your"
            " own, write `bank_firewall: {enabled: false}`"
        )
    return exposed
