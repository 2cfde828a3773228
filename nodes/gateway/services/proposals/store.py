"""Keeps the proposals in the gateway's database, and ends those that may no longer be accepted.

A proposal is *open* while an operator can accept it: it is waiting, or it was interrupted and can be finished.

Every change happens in an engine query, and is durable before that query returns. A cancellation is stored before
the change that causes it, so a crash between the two leaves a needless cancellation, never an outdated proposal.

Each row is encrypted and authenticated with AES-GCM. Somebody who can only write to the database therefore cannot
invent a proposal, change its request or name another proposer. The rows are in neither the commit log nor a
backup, and every recovery deletes them, because an older row may belong to a proposal that has since ended.
"""

import hmac
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct, msgpack

from interbank.names import Identity
from interbank.v1 import proposal_pb2 as pb
from interbank.v1.activation_pb2 import ActivationLink
from nodes.core.roles import Role
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import RunQuery
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.proposals.action import Action, Row
from nodes.gateway.services.proposals.premises import Digests
from nodes.rpc.context import Caller, Principal
from nodes.rpc.interceptors.base import find_method
from nodes.storage.gateway_changes import GatewayChanges, ProposalRow, RowChange
from nodes.storage.gateway_tables import PROPOSAL

LIFETIME_S = 24 * 3600
"""The seconds for which a proposal waits for approval, and for which it remains listed after it has ended."""
_ENDED_MAX = 100
_NONCE_BYTES = 12


class Origin(Struct):
    """Where a proposal was made, for the audit log. It contains nothing with which to authenticate."""

    identity: Identity
    thumbprint: str
    session: str
    host: str


class Basis(Struct):
    """What an approver assumes about a user."""

    user: str
    digest: bytes


def basis_of(user: User) -> Basis:
    """Return the basis of a proposal about a user. The credential digest covers the role and the password."""
    login = user.credential_digest, [passkey.id for passkey in user.passkeys], user.activation
    assumed = login, user.is_disabled, user.locked_at_us, user.limits, user.merchant, user.accounts
    return Basis(user.name, sha256(msgpack.encode(assumed)).digest())


class _Stored(Struct):
    """The plaintext of a row. See `Held`."""

    proposal: bytes
    method: str
    request: bytes
    origin: Origin
    basis: Basis | None
    proposer_changed_at_us: int
    changed_at_s: float
    proposed_after: int | None = None
    """Release 3.1.0 did not store this field."""
    premises: Digests | None = None


@dataclass
class Held:
    """A proposal, and the call that it holds. ``basis`` describes the user whose access it changes, if any."""

    proposal: pb.Proposal
    method: str
    action: Action[Any]
    request: Message
    origin: Origin
    basis: Basis | None
    proposer_changed_at_us: int = 0
    changed_at_s: float = 0.0
    """The Unix time at which the proposal entered its state."""
    proposed_after: int = 0
    """The newest sequence number when the proposal was described."""
    premises: Digests | None = None
    """The facts that the page shows. Release 3.2 stored none, so they are read when the gateway starts."""
    approver: Caller | None = None
    """The call that has accepted the proposal, while its request is running. It is never stored."""
    link: ActivationLink | None = field(default=None, repr=False)
    """The activation link that the request created. It is never stored, and nobody may receive both its parts."""

    @property
    def subject(self) -> str:
        """The name of what the request changes, which may be empty."""
        return self.action.subject(self.request)

    @cached_property
    def subject_ids(self) -> frozenset[str]:
        """The users, accounts and records that the request concerns."""
        return frozenset(self.action.subject_ids(self.request))

    @cached_property
    def effect(self) -> object:
        """A value that is equal for proposals that may be duplicates of each other."""
        return self.method, self.subject, self.action.effect(self.request)

    @property
    def is_waiting(self) -> bool:
        """Whether nobody has decided on the proposal yet."""
        return self.proposal.state == pb.PROPOSAL_STATE_WAITING

    @property
    def is_running(self) -> bool:
        """Whether the request is running."""
        return self.proposal.state == pb.PROPOSAL_STATE_RUNNING

    @property
    def is_open(self) -> bool:
        """Whether an operator can accept the proposal now."""
        return self.is_waiting or (self.proposal.can_finish and not self.is_running)

    @property
    def has_ended(self) -> bool:
        """Whether the request will never run again."""
        return not (self.is_open or self.is_running)

    @property
    def is_repeatable(self) -> bool:
        """Whether running the request a second time does only what the first run has left."""
        is_idempotent = find_method(self.method).GetOptions().idempotency_level == MethodOptions.IDEMPOTENT
        return is_idempotent and getattr(self.request, "idempotency_key", None) != ""

    def as_proposer(self) -> Caller:
        """Return the caller under whose name the request runs. Its session may have ended long ago."""
        origin = self.origin
        principal = Principal(self.proposal.proposer, Role.OPERATOR, origin.session)
        return Caller(origin.identity, origin.thumbprint, principal, host=origin.host, approver=self.approver)


class ProposalStore:
    """The proposals of one term. The key is derived from ``secret``, and ``now_s`` returns Unix time.

    Change a proposal only within `query`, and only through this class or followed by `update`.
    """

    def __init__(
        self,
        query: RunQuery,
        registry: LiveRegistry,
        actions: Mapping[type[Message], Row],
        secret: bytes,
        now_s: Callable[[], float],
    ) -> None:
        self.held: dict[str, Held] = {}
        """By ID, oldest first."""
        self._query = query
        self._registry = registry
        self._actions = actions
        self._cipher = AESGCM(hmac.digest(secret, b"interbank proposals", "sha256"))
        self._now_s = now_s
        self._unsaved: set[str] = set()
        self._is_loaded = False
        registry.before_change.append(self._cancel_outdated)

    async def query[T](self, function: Callable[[GatewayState], Awaitable[T]]) -> T:
        """Run ``function`` in an engine query, on current proposals, and store its changes even if it raises."""

        async def run(state: GatewayState) -> T:
            await self._load(state)
            self.expire()
            try:
                return await function(state)
            finally:
                await self.save(state)

        return await self._query(run)

    def update(self, held: Held, state: pb.ProposalState.ValueType, explanation: str = "") -> None:
        """Put a new or a known proposal into ``state``."""
        held.proposal.state, held.proposal.explanation, held.changed_at_s = state, explanation, self._now_s()
        held.proposal.can_finish &= state in (pb.PROPOSAL_STATE_RUNNING, pb.PROPOSAL_STATE_UNCONFIRMED)
        self.held[held.proposal.id] = held
        self._unsaved.add(held.proposal.id)

    def keep_premises(self, held: Held, premises: Digests) -> None:
        """Store the premises of a proposal that has none."""
        held.premises = premises
        self._unsaved.add(held.proposal.id)

    def cancel(self, held: Held, explanation: str) -> None:
        """Prevent any further acceptance of a proposal. A request that is running continues."""
        if held.is_waiting:
            self.update(held, pb.PROPOSAL_STATE_CANCELLED, explanation)
        elif held.proposal.can_finish:
            held.proposal.can_finish = False
            self.update(held, held.proposal.state, explanation)

    async def cancel_about(self, subject: str, caller: Caller) -> None:
        """Cancel the proposals about ``subject``, except the one that ``caller`` is carrying out."""

        async def cancel(_: GatewayState) -> None:
            for held in self.held.values():
                if held.subject == subject and not _is_run_by(held, caller):
                    self.cancel(held, f"an operator has acted on {subject} since this proposal was made")

        if subject:
            await self.query(cancel)

    async def verify(self, held: Held, state: GatewayState) -> None:
        """Cancel an open proposal unless the registry still agrees with it.

        `_cancel_outdated` sees neither a change while the proposal was being described, nor the withdrawal of a
        login provider, nor an old row that somebody has put back.
        """
        proposer = await self._registry.load_enabled(held.proposal.proposer, state)
        if proposer is None or proposer.changed_at_us != held.proposer_changed_at_us:
            self._cancel_for_proposer(held)
        elif basis := held.basis:
            user = (await state.store.registry.load_users([basis.user])).get(basis.user)
            if user is None or basis_of(user) != basis:
                self._cancel_for_basis(held, basis)

    def expire(self) -> None:
        """End the proposals that can no longer wait, and forget those that ended long ago."""
        now_s = self._now_s()
        for held in self.held.values():
            if held.is_waiting and held.proposal.expires_at.seconds <= now_s:
                self.update(held, pb.PROPOSAL_STATE_EXPIRED)
            elif held.is_open and not held.is_waiting and held.changed_at_s + LIFETIME_S <= now_s:
                self.cancel(held, "nobody finished it within a day")  # The rest may have been done by hand.
            elif not self._registry.second_approver:
                self.cancel(held, "the cluster no longer requires a second approver")
        ended = sorted((held for held in self.held.values() if held.has_ended), key=_newest_first)
        for rank, held in enumerate(ended):
            if rank >= _ENDED_MAX or held.changed_at_s + LIFETIME_S <= now_s:
                del self.held[held.proposal.id]
                self._unsaved.add(held.proposal.id)

    async def save(self, state: GatewayState) -> None:
        """Commit the changes so far."""
        if not self._unsaved:
            return
        unsaved, self._unsaved = self._unsaved, set()
        rows = [self._seal(self.held[key]) for key in unsaved & self.held.keys()]
        change = RowChange(PROPOSAL, rows, ("sealed",), deleted=list(unsaved - self.held.keys()))
        await state.store.commit(GatewayChanges(rows=[change]))

    async def _cancel_outdated(self, state: GatewayState, caller: Caller, users: Sequence[User]) -> None:
        """Cancel each proposal whose proposer is about to change, or whose description will be out of date."""
        await self._load(state)
        changed = {user.name: user for user in users}
        for held in self.held.values():
            if held.proposal.proposer in changed or held.proposal.decided_by in changed:
                held.link = None  # A different person may now be able to log in under that operator's name.
            if held.proposal.proposer in changed:
                self._cancel_for_proposer(held)
            elif (basis := held.basis) and basis.user in changed:
                if _is_run_by(held, caller):  # Its own steps must not prevent it from being finished.
                    held.basis = basis_of(changed[basis.user])
                    self._unsaved.add(held.proposal.id)
                elif basis_of(changed[basis.user]) != basis:
                    self._cancel_for_basis(held, basis)
        await self.save(state)

    def _cancel_for_proposer(self, held: Held) -> None:
        self.cancel(held, f"the proposer, {held.proposal.proposer}, was disabled or changed")

    def _cancel_for_basis(self, held: Held, basis: Basis) -> None:
        self.cancel(held, f"{basis.user} has been changed since this proposal was made")

    async def _load(self, state: GatewayState) -> None:
        if self._is_loaded:
            return
        found = []
        for row in await state.store.tables.proposals():
            try:
                found.append(await self._unseal(row, state))
            except InvalidTag, ValueError:  # The row was altered, or the key has been rotated.
                self._unsaved.add(row.id)
        for held in sorted(found, key=lambda held: held.proposal.proposed_at.ToMicroseconds()):
            self.held[held.proposal.id] = held
            if held.is_running:
                self.update(held, pb.PROPOSAL_STATE_UNCONFIRMED, "the gateway was restarted")
            if explanation := held.action.explain_removed(held.request):
                self.cancel(held, explanation)
        self._is_loaded = True

    def _seal(self, held: Held) -> ProposalRow:
        stored = _Stored(
            held.proposal.SerializeToString(),
            held.method,
            held.request.SerializeToString(),
            held.origin,
            held.basis,
            held.proposer_changed_at_us,
            held.changed_at_s,
            held.proposed_after,
            held.premises,
        )
        key, nonce = held.proposal.id, secrets.token_bytes(_NONCE_BYTES)
        return ProposalRow(key, nonce + self._cipher.encrypt(nonce, msgpack.encode(stored), key.encode()))

    async def _unseal(self, row: ProposalRow, state: GatewayState) -> Held:
        plain = self._cipher.decrypt(row.sealed[:_NONCE_BYTES], row.sealed[_NONCE_BYTES:], row.id.encode())
        stored = msgpack.decode(plain, type=_Stored)
        proposal = pb.Proposal.FromString(stored.proposal)
        if stored.proposed_after is None:
            stored.proposed_after = await _find_sequence_at(proposal.proposed_at.ToMicroseconds(), state)
        request_type = GetMessageClass(find_method(stored.method).input_type)
        return Held(
            proposal,
            stored.method,
            self._actions[request_type].action,
            request_type.FromString(stored.request),
            stored.origin,
            stored.basis,
            stored.proposer_changed_at_us,
            stored.changed_at_s,
            stored.proposed_after,
            stored.premises,
        )


async def _find_sequence_at(at_us: int, state: GatewayState) -> int:
    """Return the sequence number of the last decision before a time, or 0, by binary search."""
    low, high = 0, state.last_sequence
    while low < high:
        middle = (low + high + 1) // 2
        found = await state.store.read_decisions(middle - 1, middle)
        low, high = (middle, high) if found and found[0].decided_at_us < at_us else (low, middle - 1)
    return low


def _is_run_by(held: Held, caller: Caller) -> bool:
    return caller.approver is not None and caller.approver is held.approver


def _newest_first(held: Held) -> float:
    return -held.changed_at_s
