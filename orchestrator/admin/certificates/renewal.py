"""Renews and revokes certificates over the network, for processes that do not read this cluster directory.

These are called *distant* processes. `_describe_directory` says which they are in each kind of directory.

Each command starts by calling `survey`, which merges the revocations that those processes know into the local
list. As a result, a directory that is out of date never undoes a revocation or signs a list with a number that has
already been used. A directory can be out of date if it was restored from a backup, or if several operators each
have their own.
"""

import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from cryptography import x509

from interbank import ClientError
from interbank.names import Identity
from interbank.tls import CertificateError, certificate_identity, is_issued_by, load_revocations
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.common.errors import CommandError
from nodes.common.waiting import Deadline
from nodes.core.process_names import GATEWAY
from nodes.security.revocation_list import SignedList, verify_list
from orchestrator.admin.certificates.client import CallFailed, CertificateClient, Unreachable
from orchestrator.admin.client import connect_member, load_operator_tls
from orchestrator.config.topology import ClusterConfig, Member, delivery_hint, export_hint
from orchestrator.pki import authority
from orchestrator.pki.certificates import (
    RENEWAL_WINDOW,
    REVOKED,
    LeafSpec,
    is_leaf_revoked,
    issue_leaf,
    leaf_names,
    list_leaves,
    next_start,
    sign_certificate,
)
from orchestrator.pki.issued_keys import is_key_revoked, learn_keys
from orchestrator.pki.revocation import learn_revocations, record_trust, sign_revocations
from orchestrator.pki.rotation import (
    Rollout,
    RotationStep,
    describe_issue,
    revoke_older,
    rotate_leaves,
    select_leaves,
)
from orchestrator.pki.signing_requests import public_key_of, read_request
from orchestrator.pki.x509 import KeyPair, diagnose_validity, get_extension, serial_of, valid_from


class Process(NamedTuple):
    """The certificate and revocation lists that a process has reported.

    ``certificate`` is None if and only if there is an ``error``.
    """

    member: Member
    certificate: x509.Certificate | None
    lists: list[SignedList]
    error: CallFailed | None = None

    def is_revoked(self, leaf: LeafSpec) -> bool:
        """Return whether the process's certificate is revoked.

        If the process did not respond, the local copy of its certificate is checked instead. That copy is ignored
        if the node has its own key, because after a rotation it stays revoked although the node has a new
        certificate.
        """
        if self.certificate is None:
            return not leaf.has_own_key and leaf.certificate.exists() and is_leaf_revoked(leaf)
        return valid_from(self.certificate) < leaf.revoked_before


class Delivery(NamedTuple):
    """The names of the processes that confirmed a revocation list, and of the processes that were unreachable."""

    confirmed: list[str]
    unreachable: list[str]

    def __str__(self) -> str:
        lines = [f"confirmed by {', '.join(self.confirmed)}"] if self.confirmed else []
        if self.unreachable:
            lines.append(
                f"not reached: {', '.join(self.unreachable)}; the other nodes will forward the revocation list"
                " when they can"
            )
        return "\n".join(lines)


class _Directory(NamedTuple):
    """Everything that depends on the kind of cluster directory in which a command runs."""

    distant: list[Member]
    local: list[Member]
    """The nodes' processes that read their certificates from this directory."""
    is_live: bool
    """Whether the cluster runs on these files, so that the local revocation list is complete and in force."""
    is_main: bool
    """Whether it has the current cluster.yaml and everyone's certificates, rather than only the operator's."""
    readmission_hint: Callable[[LeafSpec, Member], str]
    """Returns advice on how to give a new certificate to a revoked process, which cannot request one."""


def _describe_directory(config: ClusterConfig) -> _Directory:
    deployment = config.deployment
    if deployment is None:  # `cluster up` runs every process here, except those with `runs: elsewhere`.
        return _Directory(
            distant=config.remote_members,
            local=[member for member in config.members if member.is_local],
            is_live=True,
            is_main=True,
            readmission_hint=lambda leaf, member: (
                _sign_hint(leaf) if leaf.has_own_key else export_hint(member.name)
            ),
        )
    if deployment.is_operator_copy:  # `cluster export operator` wrote this directory.
        return _Directory(
            distant=config.members + config.web_members,
            local=[],
            is_live=False,
            is_main=False,
            readmission_hint=lambda *_: "run this command in the cluster's main directory",
        )
    return _Directory(  # The deployment was exported from this directory, and runs on copies of its files.
        distant=config.members + config.web_members,
        local=[],
        is_live=False,
        is_main=True,
        readmission_hint=lambda leaf, _: _sign_hint(leaf) if leaf.has_own_key else delivery_hint(deployment),
    )


# Asking the processes


def ask_processes(config: ClusterConfig) -> list[Process]:
    """Ask the distant processes for their certificates and revocation lists, and verify both."""
    trusted, leaves = authority.load_trusted(config.folder), _leaves_by_name(config)

    def ask(member: Member) -> Process:
        return _ask_process(config, member, leaves[member.certificate_name].identity, trusted)

    with ThreadPoolExecutor() as threads:
        return list(threads.map(ask, _describe_directory(config).distant))


def _ask_process(
    config: ClusterConfig, member: Member, identity: Identity, trusted: list[x509.Certificate]
) -> Process:
    try:
        response = _connect(config, member, identity).get_certificate()
    except CallFailed as error:
        return Process(member, None, [], error)
    lists = []
    for pem in response.revocation_lists:
        with suppress(ValueError):  # The list may be from a CA that is no longer trusted here.
            lists.append(verify_list(pem, trusted))
    with suppress(ValueError, x509.InvalidVersion):
        certificate = x509.load_pem_x509_certificate(response.certificate)
        if any(is_issued_by(certificate, ca) for ca in trusted) and certificate_identity(certificate) == identity:
            return Process(member, certificate, lists)
    failure = CallFailed("its certificate was not issued by this cluster's certificate authority")
    return Process(member, None, lists, failure)


def survey(config: ClusterConfig) -> list[Process]:
    """Call `ask_processes`, and add the revocations and public keys that they report to the local records."""
    processes = ask_processes(config)
    learn_revocations(config.folder, _lists_of(processes))
    learn_keys(config.folder, [process.certificate for process in processes if process.certificate])
    return processes


def knows_revocations(config: ClusterConfig, processes: Sequence[Process]) -> bool:
    """Return whether the local list is known to contain every revocation after a `survey`.

    A directory that was restored from a backup may lack some revocations until a gateway has responded.
    """
    has_gateway_responded = any(each.certificate for each in processes if each.member.node == GATEWAY)
    return _describe_directory(config).is_live or has_gateway_responded


# Delivering revocations


def deliver_revocations(
    config: ClusterConfig, processes: Sequence[Process], *, revoked: Identity | None = None
) -> Delivery:
    """Sign the local revocation list if necessary, and deliver it to the processes.

    Raises `CommandError` if a reachable process does not confirm the list, or if no process of a deployment
    confirms it. The list is also sent to revoked processes, including the identity ``revoked`` that has just been
    revoked, but they are not required to confirm it.
    """
    record_trust(config)
    if not processes or not load_revocations(config.folder.revoked):
        return Delivery([], [])
    signed, leaves = sign_revocations(config.folder, _lists_of(processes)), _leaves_by_name(config)

    def deliver(member: Member) -> CallFailed | None:
        try:
            _connect(config, member, leaves[member.certificate_name].identity).update_revocations(signed)
        except CallFailed as error:
            return error
        return None

    def is_excused(process: Process) -> bool:
        leaf = leaves[process.member.certificate_name]
        return leaf.identity == revoked or (process.certificate is not None and process.is_revoked(leaf))

    with ThreadPoolExecutor() as threads:
        results = zip(processes, threads.map(deliver, (each.member for each in processes)), strict=True)
        errors = {process.member.name: error for process, error in results if not is_excused(process)}
    return _require_confirmations(config, errors)


def _require_confirmations(config: ClusterConfig, errors: dict[str, CallFailed | None]) -> Delivery:
    """Summarize a delivery, or raise `CommandError`. ``errors`` has None for each process that confirmed it."""
    delivery = Delivery(
        confirmed=[name for name, error in errors.items() if error is None],
        unreachable=[name for name, error in errors.items() if isinstance(error, Unreachable)],
    )
    failures = [
        f"{name} has not confirmed the revocation list: {error}"
        for name, error in errors.items()
        if error and name not in delivery.unreachable
    ]
    is_in_force = _describe_directory(config).is_live or bool(delivery.confirmed)
    if not is_in_force and not failures:
        failures = [f"the revocation list is not in force, because no node can be reached: {', '.join(errors)}"]
    if failures:
        confirmed = [str(delivery)] if delivery.confirmed else []
        advice = "the list has been saved locally: run `cluster certs renew` to deliver it again"
        raise CommandError("\n".join([*failures, *confirmed, advice]))
    return delivery


# Renewing certificates


def renew_processes(config: ClusterConfig, processes: Sequence[Process]) -> Iterator[RotationStep]:
    """Deliver the revocation list, and renew each certificate that expires soon or lacks a required name.

    Revoked processes are skipped deliberately. If any other process could not be updated, raises `CommandError`
    after all processes have been tried.
    """
    failures = []
    try:
        deliver_revocations(config, processes)
    except CommandError as error:
        failures.append(str(error))
    leaves = _leaves_by_name(config)
    for process in processes:
        leaf = leaves[process.member.certificate_name]
        if process.is_revoked(leaf):
            continue
        if process.certificate and not _is_due(config, leaf, process.certificate):
            continue
        try:
            certificate = _renew(config, leaf, process, next_start(leaf, process.certificate))
            yield describe_issue(process.member.name, certificate)
        except CallFailed as error:
            failures.append(f"the certificate of {process.member.name} was not checked or renewed: {error}")
    if failures:
        raise CommandError("\n".join(failures))


def _renew(config: ClusterConfig, leaf: LeafSpec, process: Process, start: int) -> x509.Certificate:
    """Give a process a certificate for a new key of its own. Raises `CallFailed`, or `CommandError` for the CA."""
    if process.certificate is None:
        raise process.error or AssertionError()
    if process.is_revoked(leaf):
        raise CallFailed(f"it {REVOKED}, so it cannot request a new certificate")
    ca = authority.require_signing_key(config.folder, f"the certificate of {process.member.name}")
    client = _connect(config, process.member, leaf.identity)
    leaf = _with_hosts(config, leaf, process.certificate)
    try:
        request = read_request(client.create_signing_request(), leaf)
    except ValueError as error:
        raise CallFailed(f"its signing request was refused: {error}") from None
    if is_key_revoked(config.folder, key := public_key_of(request)):
        raise CallFailed("its signing request was refused: the key belongs to a revoked certificate")
    certificate = sign_certificate(leaf, ca, key, start)
    # The folder keeps no copy, so a revocation would miss one that is valid from the same second.
    time.sleep(max(0.0, start + 1 - time.time()))
    client.install_certificate(certificate)
    return certificate


def _is_due(config: ClusterConfig, leaf: LeafSpec, certificate: x509.Certificate) -> bool:
    """Return whether a certificate lacks a required name, or is not valid throughout the renewal window."""
    required = leaf_names(_with_hosts(config, leaf, certificate), leaf.revoked_before)
    return not set(required) <= set(_names_of(certificate)) or bool(diagnose_validity(certificate, RENEWAL_WINDOW))


def _with_hosts(config: ClusterConfig, leaf: LeafSpec, certificate: x509.Certificate) -> LeafSpec:
    """Return ``leaf`` with the host names of ``certificate``, unless the main cluster.yaml lists its hosts.

    An operator's cluster.yaml may be out of date, and the console has TLS in a container whatever that file says.
    """
    if leaf.hosts and _describe_directory(config).is_main:
        return leaf
    derived = re.compile(rf"spiffe://.*|(direct\.)?(r\d+\.)?{re.escape(leaf.identity.tls_name)}")
    names = (str(each.value) for each in _names_of(certificate))
    return leaf._replace(hosts=tuple(name for name in names if not derived.fullmatch(name)))


# Rotating certificates


def rotate_certificates(
    config: ClusterConfig, names: Collection[str], rollout: Rollout, *, revokes_older: bool
) -> Iterator[RotationStep]:
    """Replace the certificates in ``names``, both locally and on other hosts.

    If ``names`` is empty, all certificates that are not revoked are replaced. Raises `CommandError`.
    """
    ca = authority.require_signing_ca(config)
    processes = survey(config)
    if not names and not knows_revocations(config, processes):
        raise CommandError(
            "the gateway does not respond, so a revoked certificate that only the gateway knows about could be"
            " replaced with a valid one: start the gateway, or specify the certificates to replace"
        )
    leaves = _select(config, names, processes)
    # A certificate that no distant process uses is replaced in this directory alone.
    local_leaves = [leaf for leaf in leaves if not _processes_using(leaf, processes)]
    distant_leaves = [leaf for leaf in leaves if leaf not in local_leaves]
    rotation = _Rotation(config, ca, rollout, revokes_older)
    for leaf in local_leaves:
        if rotation.needs_key_from_host(leaf):
            raise CommandError(
                f"{leaf.name} keeps its private key on its own host, so the key can be replaced only there:"
                f" {_sign_hint(leaf)}"
            )
    try:
        yield from rotate_leaves(config, local_leaves, rollout)
        for leaf in distant_leaves:
            yield from rotation.replace(leaf, _processes_using(leaf, processes))
        if rotation.failures:
            raise CommandError("\n".join(rotation.failures))
    except CommandError as error:
        if revokes_older:
            error.add_note(
                "nothing has been revoked yet: run the same command again, with a longer --wait if necessary"
            )
        raise
    if revokes_older:
        steps = list(revoke_older(config.folder, leaves, rollout, rotation.issued))
        delivery = deliver_revocations(config, survey(config))
        yield from steps
        yield from (RotationStep("ca", serial_of(ca.certificate), line) for line in str(delivery).splitlines())


def _select(config: ClusterConfig, names: Collection[str], processes: Sequence[Process]) -> list[LeafSpec]:
    """Return the certificates to replace. Raises `CommandError` if one in ``names`` cannot be replaced here."""
    leaves = select_leaves(config, names)
    if not names:  # A node that was readmitted from another directory looks revoked in this one.
        leaves += [
            leaf
            for leaf in list_leaves(config)
            if leaf not in leaves and any(not each.is_revoked(leaf) for each in _processes_using(leaf, processes))
        ]
    if _describe_directory(config).is_main:
        return leaves
    absent = [leaf for leaf in leaves if leaf.name != "operator" and not _processes_using(leaf, processes)]
    if names and absent:
        raise CommandError(
            f"the files of {absent[0].name} are in the cluster's main directory: run this command there"
        )
    return [leaf for leaf in leaves if leaf not in absent]


@dataclass(repr=False)
class _Rotation:
    """Replaces the certificates of distant processes, and collects the results in ``issued`` and ``failures``."""

    config: ClusterConfig
    ca: KeyPair
    rollout: Rollout
    revokes_older: bool
    issued: dict[str, x509.Certificate] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def needs_key_from_host(self, leaf: LeafSpec) -> bool:
        """Return whether the key of ``leaf`` must not be certified again, and only its host can create another."""
        return leaf.has_own_key and (self.revokes_older or is_leaf_revoked(leaf))

    def replace(self, leaf: LeafSpec, processes: Sequence[Process]) -> Iterator[RotationStep]:
        """Replace this directory's certificate for ``leaf``, and then that of each of its distant processes."""
        directory = _describe_directory(self.config)
        # All replicas get the same start time, because clients require a name that is derived from it once the
        # older certificates are revoked.
        start = next_start(leaf, *(each.certificate for each in processes))
        if not self.needs_key_from_host(leaf) and directory.is_main:
            certificate = issue_leaf(leaf, self.ca, start)  # Local replicas use it, and new ones start with it.
            if any(member.node == leaf.name for member in directory.local):
                self.rollout.wait_served(leaf, serial_of(certificate), only_local=True)
                yield describe_issue(leaf.name, certificate)
        for process in processes:
            member = process.member
            try:
                self.issued[leaf.name] = _renew(self.config, leaf, process, start)
                _wait_for_streams(self.config, member, self.rollout.timeout_s)
                yield describe_issue(member.name, self.issued[leaf.name])
            except CallFailed as error:
                advice = f"; {directory.readmission_hint(leaf, member)}" if process.is_revoked(leaf) else ""
                self.failures.append(f"{member.name} is not using a new certificate: {error}{advice}")


def _wait_for_streams(config: ClusterConfig, member: Member, timeout_s: float) -> None:
    """Wait until a gateway has moved its streams to the banks to its new certificate."""
    if member.node != GATEWAY:
        return
    deadline = Deadline(timeout_s)
    try:
        with connect_member(config, member) as gateway:
            while gateway.call(GetStatusRequest()).certificate.has_stale_streams:
                if deadline.has_expired():
                    raise CallFailed(
                        f"it is still connected to a bank with the old certificate after {timeout_s:g} s"
                    )
                time.sleep(deadline.pause_s)
    except ClientError as error:
        raise CallFailed(str(error)) from None


# Shared functions


def _connect(config: ClusterConfig, member: Member, identity: Identity) -> CertificateClient:
    try:
        return CertificateClient(config, member, identity, load_operator_tls(config.folder))
    except (CertificateError, CommandError) as error:  # the operator's own certificate must still be renewed
        raise CallFailed(str(error)) from None


def _processes_using(leaf: LeafSpec, processes: Sequence[Process]) -> list[Process]:
    return [each for each in processes if each.member.certificate_name == leaf.name]


def _sign_hint(leaf: LeafSpec) -> str:
    return f"run `cluster certs request {leaf.name}` on its host, and then `cluster certs sign` here"


def _leaves_by_name(config: ClusterConfig) -> dict[str, LeafSpec]:
    return {leaf.name: leaf for leaf in list_leaves(config)}


def _lists_of(processes: Sequence[Process]) -> list[SignedList]:
    return [each for process in processes for each in process.lists]


def _names_of(certificate: x509.Certificate) -> list[x509.GeneralName]:
    return list(get_extension(certificate, x509.SubjectAlternativeName) or ())
