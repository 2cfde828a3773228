"""`cluster retire`: retires a bank at the gateway, and then removes it from the files and the supervisor.

The gateway's record alone decides whether a bank is retired. Every later step can be repeated.
"""

import re
import stat
from contextlib import suppress

import yaml

from interbank import ClientError
from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.text_files import decode_file
from interbank.v1 import admin_pb2 as pb
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.lock import cluster_lock
from nodes.control.client import SupervisorNotRunning, require_nodes, send_command
from orchestrator.admin.certificates.renewal import deliver_revocations, survey
from orchestrator.admin.client import connect_bank, connect_gateway
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.authority import require_signing_key
from orchestrator.pki.revocation import revoke_all

_RETIRED_BANKS = re.compile(r"(?m)^retired_banks:.*(\n[ -].*)*\n?")


def retire_bank(config: ClusterConfig, request: pb.RetireBankRequest) -> pb.RetireBankResponse:
    """Retire ``request.bank``, unless the response lists obstacles. Raises `CommandError` and `ClientError`."""
    folder, bank = config.folder, request.bank
    if config.deployment or any(member.node != bank for member in config.remote_members):
        require_signing_key(folder, "signing the revocation list")
    with cluster_lock(folder.state):
        edited, obstacles = _list_as_retired(config, bank), _check_own_ledger(config, bank)
        request.dry_run |= bool(obstacles)
        with connect_gateway(config) as gateway:
            # The gateway may wait for the bank twice, and for the terminations of its mandates in between.
            response = gateway.call(request, 4 * deadlines.slow_call_s)
        response.obstacles.extend(obstacles)
        if request.dry_run or response.obstacles:
            return response
        atomic_write(folder.config.resolve(), edited.encode(), mode=stat.S_IMODE(folder.config.stat().st_mode))
        identity, remaining = Identity(config.name, PeerKind.BANK, bank), load_config(folder.config)
        processes = survey(remaining)
        revoke_all(folder, identity)
        with suppress(SupervisorNotRunning):
            for name in (bank, folder.example_ledger(bank).name):
                _remove_node(config, name)
        deliver_revocations(remaining, processes)
    return response


def _remove_node(config: ClusterConfig, name: str) -> None:
    send_command(config.folder.control_socket, {"do": "remove", "node": name})
    require_nodes(config.folder.control_socket, lambda nodes: all(node.node != name for node in nodes))


def _check_own_ledger(config: ClusterConfig, bank: str) -> list[pb.RetirementObstacle]:
    """Report transfers that the bank's node has yet to apply. The gateway reports a bank that does not respond."""
    if bank in config.banks:
        with suppress(ClientError), connect_bank(config, bank) as node:
            if count := node.call(GetStatusRequest()).bank.own_ledger.outbox:
                text = f"transfers that the ledger of {bank} has not applied: {count:,}; see `cluster status`"
                return [pb.RetirementObstacle(code="ledger_transfers", text=text)]
    return []


def _list_as_retired(config: ClusterConfig, bank: str) -> str:
    """Return the text of cluster.yaml with ``bank`` in ``retired_banks``, and with all comments preserved."""
    text, names = decode_file(config.folder.config.read_bytes()), [*config.retired_banks, bank]
    if bank in config.retired_banks:
        return text
    line = f"retired_banks: [{', '.join(names)}]"
    edited = f"{_RETIRED_BANKS.sub('', text).rstrip()}\n\n{line}\n"
    with suppress(yaml.YAMLError):
        before, after = (yaml.BaseLoader(version).get_single_data() for version in (text, edited))
        if after == before | {"retired_banks": names}:
            return edited
    raise CommandError(f"{config.folder.config} cannot be edited safely: add `{line}`, and repeat this command")
