"""What the operator's commands do in the directory of a bank or a replica that runs on its own host."""

from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.start_script import read_start_options

_ALTERNATIVES = {
    "up": "`./start` starts the node",
    "down": "send SIGTERM to the process of `./start`, or stop its service",
    "restart": "stop the process of `./start`, and run that script again",
}
_BANK_ALTERNATIVES = {
    "recover": "`./start --recover` rebuilds the bank's database",
    "settlement": "`cluster bank status` and `cluster bank report` show what the bank owes",
    "payment": "`cluster bank payments` lists the bank's payments",
    "recall": "`cluster bank recall` makes and answers the bank's recalls",
    "user": "`cluster customer` manages the bank's customers",
    **dict.fromkeys(("doctor", "indoubt", "metrics", "ps"), "`cluster status` checks the bank's node"),
}


def refuse_in_remote_directory(folder: ClusterFolder, command: str | None) -> None:
    """Raise a `CommandError` that says where ``command`` belongs, if ``folder`` is a remote node's directory."""
    if not folder.is_remote_node:
        return
    if bank := read_start_options(folder.root).get("name"):
        owner, alternatives = f"the bank {bank}", _ALTERNATIVES | _BANK_ALTERNATIVES
        fallback = "`cluster status`, `logs`, `bank` and `customer` work"
    else:
        owner, alternatives, fallback = "a replica of the gateway", _ALTERNATIVES, "`cluster logs` works"
    raise CommandError(
        f"`cluster {command}` is for the operator, in the directory that contains cluster.yaml, but {folder.root}"
        f" belongs to {owner}. Here, {alternatives.get(command or '', fallback)}"
    )
