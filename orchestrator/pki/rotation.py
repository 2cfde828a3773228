"""Replaces certificates, keys or the authority of a running cluster, waiting for the nodes after each step.

Nothing is withdrawn before its successor is in use everywhere. If a step fails, the rotation stops there
with everything still working, and the same command continues from that point
(`orchestrator.pki.authority` has the table).
"""

import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import NamedTuple

from cryptography import x509

from nodes.security.signing_keys import (
    RetiredKey,
    encode_retired_keys,
    key_id,
    load_retired_keys,
    load_token_key,
    retired_keys_path,
)
from nodes.security.tokens import LIFETIME_S_MAX
from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.pki.authority import (
    Authority,
    begin_change,
    drop_old,
    explain_broken,
    find_authority_fault,
    load_trusted,
    promote_next,
    require_key,
    trust_next,
)
from orchestrator.pki.certificates import REVOKED, Leaf, find_fault, list_leaves, make_leaf
from orchestrator.pki.pem import key_pem, load_certificate, new_key
from orchestrator.pki.revocation import record_revocation
from orchestrator.pki.running_nodes import RunningNodes

_TAKEN_WITHIN_S = 60
"""How long a gateway that is slow to reload may go on signing with the old key."""


class Step(NamedTuple):
    """A completed step: ``certificate`` now has this ``serial``; ``said`` explains it in a sentence."""

    certificate: str
    serial: str
    said: str


def find_leaves(config: ClusterConfig, names: Iterable[str]) -> list[Leaf]:
    """Return the leaf certificates with these names; raises `CommandError` for an unknown name.

    Without names, return all except the revoked ones: to be readmitted, these must be named.
    """
    leaves = {leaf.name: leaf for leaf in list_leaves(config)}
    for name in names:
        if name not in leaves:
            raise CommandError(f"there is no certificate {name[:40]!r}; known certificates: {', '.join(leaves)}")
    return [leaves[name] for name in names] or [
        leaf for leaf in leaves.values() if find_fault(leaf, None) != REVOKED
    ]


def require_authority(config: ClusterConfig) -> Authority:
    """Return the authority that signs; raises `CommandError`."""
    require_good_authority(config)
    return require_key(config.folder, "new certificates")


def require_good_authority(config: ClusterConfig) -> None:
    """Raise `CommandError` unless the authority's certificate is usable, wherever its key is."""
    fault = find_authority_fault(config)
    if fault:
        raise CommandError(explain_broken(config.folder, fault))


def revoke_older(folder: ClusterFolder, leaves: Iterable[Leaf], nodes: RunningNodes) -> Iterator[Step]:
    """Revoke everything older than the current certificates, which are in use everywhere by now."""
    revoked = []
    for leaf in leaves:
        successor = load_certificate(leaf.certificate)
        assert successor is not None, "it was made just now"
        since = int(successor.not_valid_before_utc.timestamp())
        record_revocation(folder, leaf.identity, since)
        revoked.append((leaf, f"{successor.serial_number:x}", since))
    # Wait only after all are recorded: a bank on another host learns of them once somebody copies the file.
    for leaf, serial, since in revoked:
        nodes.wait_revoked(leaf.identity, since)
        yield Step(leaf.name, serial, f"{leaf.name}: all older certificates are revoked")


def rotate_leaves(leaves: Iterable[Leaf], authority: Authority, nodes: RunningNodes) -> Iterator[Step]:
    """Replace certificates and their keys; yield each step once it is done."""
    leaves = list(leaves)
    for leaf in leaves:
        if not leaf.is_elsewhere:
            yield _wait_shown(leaf, make_leaf(leaf, authority), nodes)
    # Last, and all at once: waiting for these ends only when somebody has copied them to their hosts.
    made = [(leaf, make_leaf(leaf, authority)) for leaf in leaves if leaf.is_elsewhere]
    for leaf, certificate in made:
        yield _wait_shown(leaf, certificate, nodes)


def _wait_shown(leaf: Leaf, made: x509.Certificate, nodes: RunningNodes) -> Step:
    serial = f"{made.serial_number:x}"
    nodes.wait_shown(leaf, serial)
    return Step(leaf.name, serial, f"{leaf.name}: serial {serial}, until {made.not_valid_after_utc:%Y-%m-%d}")


def rotate_token_key(folder: ClusterFolder, overlap_s: float, nodes: RunningNodes) -> Iterator[Step]:
    """Sign tokens with a new key; those signed with the old one stay valid for ``overlap_s``, an hour at most.

    Without an overlap every login ends at once, in case the old key has leaked.
    """
    now = int(time.time())
    retired = [
        key for key in load_retired_keys(retired_keys_path(folder.token_key)) if key.until > now and overlap_s
    ]
    if overlap_s:
        old = load_token_key(folder.token_key).public_key()
        retired.append(RetiredKey(old, now + int(min(overlap_s, LIFETIME_S_MAX)) + _TAKEN_WITHIN_S))
    key = new_key()
    # In this order, so that every valid token can be verified at any moment (`nodes.security.signing_keys`).
    atomic_write(retired_keys_path(folder.token_key), encode_retired_keys(retired))
    atomic_write(folder.token_key, key_pem(key))
    name = key_id(key.public_key())
    nodes.wait_token_key(name)
    until = f"are valid until {datetime.fromtimestamp(retired[-1].until):%H:%M:%S}" if retired else "have ended"
    yield Step("token", name, f"token: {name} signs logins now; earlier ones {until}")


def rotate_authority(config: ClusterConfig, nodes: RunningNodes) -> Iterator[Step]:
    """Replace the authority, or complete an interrupted replacement; yield each step once it is done."""
    folder = config.folder
    require_authority(config)
    for leaf in list_leaves(config):
        if find_fault(leaf, None) == REVOKED:
            raise CommandError(f"{leaf.name} {REVOKED}: first `cluster certs rotate {leaf.name}`, or remove it")
    if len(load_trusted(folder)) == 1:
        begin_change(config)
        trust_next(folder)
    if folder.next_authority.exists():
        nodes.wait_trusted(_trusted_serials(folder))
        promote_next(folder)
    authority = require_authority(config)
    serial = f"{authority.certificate.serial_number:x}"
    yield Step(
        "ca",
        serial,
        f"ca: every node trusts the new authority beside the old one; the new one signs, serial {serial}",
    )
    leaves = list_leaves(config)
    moving = [leaf for leaf in leaves if find_fault(leaf, authority.certificate)]
    yield from rotate_leaves(moving, authority, nodes)
    _wait_for_those_elsewhere(leaves, serial, nodes)
    drop_old(folder)
    nodes.wait_trusted(_trusted_serials(folder))
    said = "whatever else it signed is now invalid, for clients from their next connection on"
    yield Step("ca", serial, f"ca: the old authority is no longer trusted; {said}")


def _wait_for_those_elsewhere(leaves: Iterable[Leaf], authority: str, nodes: RunningNodes) -> None:
    """Return once no bank on another host needs an older authority; files do not reach it by themselves."""
    for leaf in leaves:
        made = load_certificate(leaf.certificate)
        if leaf.is_elsewhere and made is not None:
            nodes.wait_shown(leaf, f"{made.serial_number:x}")
            nodes.wait_trusted({authority}, elsewhere=True)


def _trusted_serials(folder: ClusterFolder) -> set[str]:
    return {f"{authority.serial_number:x}" for authority in load_trusted(folder)}
