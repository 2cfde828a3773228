"""Who may connect to a bank, and the nftables script that keeps everybody else out.

A bank obeys whoever has the gateway's TLS key, so a stolen key moves money from any host that reaches the bank.
systemd's IPAddressAllow cannot replace the script: it accepts no host names, and it also filters the bank's own
connections to its database, its ledger and its name server.
"""

import shlex
from collections.abc import Sequence
from ipaddress import ip_address

from orchestrator.config.cluster_yaml import ClusterConfig, Member
from orchestrator.config.paths import CONSOLE
from orchestrator.proxy.addresses import GATEWAY, split_address

FIREWALL_SCRIPT = "firewall"

_SCRIPT = """\
#!/bin/sh
# Written by `cluster export`. Lets only this host and the hosts below open connections to {name}, at port {port}.
# Run it as root before {name} starts, after each boot, and whenever the address of one of these hosts changes.
# It replaces its own table in one step, and leaves all other rules alone.
set -eu
PATH=$PATH:/usr/sbin:/sbin

resolve() {{
    getent ahosts "$1" | awk '$2 == "STREAM" {{ print $1 }}' | grep . ||
        echo "$1 has no address, so it cannot connect to {name} until this script is run again" >&2
}}

{addresses}
rules=$(for address in $allowed; do
    case $address in
        *:*) echo "ip6 saddr $address accept" ;;
        *) echo "ip saddr $address accept" ;;
    esac
done)

nft -f - << END
table inet interbank_{port}
delete table inet interbank_{port}
table inet interbank_{port} {{
    chain callers {{
        iif lo accept
        $rules
        drop
    }}
    # Unlike the input hook, this one also sees the connections to a port that Docker has published.
    chain prerouting {{
        type filter hook prerouting priority mangle
        tcp dport {port} tcp flags & (syn | ack) == syn fib daddr type local jump callers
    }}
}}
END
"""
# A dead replica may have lost its name, which must not keep the bank from starting. Without any gateway, the bank
# would be useless, and a failure makes systemd try again.
_REQUIRE_GATEWAY = (
    '[ -n "$(echo $allowed)" ] || { echo "no gateway has an address: nothing was changed" >&2; exit 1; }'
)


def list_callers(config: ClusterConfig, bank: str) -> list[Member]:
    """Return the processes that connect to a bank. The operator's commands do so too.

    Every replica of the gateway may lead, and a bank's followers forward to their leader. A console for staff
    checks each node's health. The API, a console for customers and the other banks call only the gateway.
    """
    consoles = [
        member
        for member in config.web_members
        if member.node == CONSOLE and config.console and config.console.audience_of(member.name) == "everyone"
    ]
    replicas = [member for member in config.members_of(bank) if member.is_replica]
    return [*config.members_of(GATEWAY), *replicas, *consoles]


def needs_firewall(config: ClusterConfig, member: Member) -> bool:
    """Return whether a process is a bank that other hosts can reach, unless cluster.yaml wants no scripts."""
    return config.bank_firewall.enabled and member.node in config.banks and not member.config.is_on_loopback


def firewall_script(config: ClusterConfig, member: Member, callers: Sequence[Member]) -> bytes:
    """Return a script that admits the hosts of ``callers``, and ``bank_firewall.allow``, to a bank's process."""
    gateways = [caller for caller in callers if caller.node == GATEWAY]
    others = [caller for caller in callers if caller.node != GATEWAY]
    lines = ["allowed=", *map(_allow_host, gateways), *([_REQUIRE_GATEWAY] if gateways else [])]
    lines += map(_allow_host, others)
    lines += [f'allowed="$allowed {network}"  # bank_firewall.allow' for network in config.bank_firewall.allow]
    port = split_address(member.config.listen_address)[1]
    return _SCRIPT.format(name=member.name, port=port, addresses="\n".join(lines)).encode()


def _allow_host(caller: Member) -> str:
    host = split_address(caller.config.address)[0]
    try:
        addresses = str(ip_address(host))
    except ValueError:
        addresses = f"$(resolve {shlex.quote(host)})"
    return f'allowed="$allowed {addresses}"  # {caller.name}'
