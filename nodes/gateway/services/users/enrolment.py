"""The service with which a bank enrols its own customers (`nodes.core.users.enrolment`).

Each change to the registry runs as a single query of the engine, so no other change can interleave with it.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from interbank.names import is_user_name
from interbank.v1 import customer_pb2 as pb
from interbank.v1 import customer_pb2_grpc
from nodes.common.scheduling.rate_limits import LeakyBuckets
from nodes.core.users import enrolment
from nodes.core.users.changes import check_subjects
from nodes.core.users.registry import RegistryError, User, identity_at
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field, parse_name, parse_reason
from nodes.gateway.services.member_banks.registration import calling_bank
from nodes.gateway.services.users.codec import USERS_PAGE, parse_display_name, parse_subject
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, ResourceExhausted
from nodes.storage.registry_change import changed_display_names
from nodes.wire.codec import timestamp_to_proto

_Changes = list[tuple[User | None, User]]
"""Each user before and after a call."""

_BURST = 1000
_PER_SECOND = 10
_BANKS_MAX = 10_000
_HISTORY_MAX = 500
"""A name with this many transactions is treated as taken, because reading more would delay payments."""


class CustomerService(customer_pb2_grpc.CustomerServiceServicer):
    """Implements the service that customer.proto documents."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry
        self._calling_bank = partial(calling_bank, access.registry, engine.banks)
        self._sent = LeakyBuckets(time.monotonic, leak_rate=_PER_SECOND, max_keys=_BANKS_MAX)

    async def EnrolCustomers(
        self, request: pb.EnrolCustomersRequest, context: Context
    ) -> pb.EnrolCustomersResponse:
        """Enrol the customers in the request. If one of them is rejected, none is enrolled."""
        bank = self._calling_bank()
        subjects = self._admit_batch(bank, request.customers)
        names = {
            parse_name(entry.name): parse_display_name(entry.display_name)
            for entry in request.customers
            if entry.display_name
        }
        customers = await self._commit(request.reason, partial(self._enrolled, bank, subjects), names)
        return pb.EnrolCustomersResponse(customers=customers)

    async def RelinkCustomers(
        self, request: pb.RelinkCustomersRequest, context: Context
    ) -> pb.RelinkCustomersResponse:
        """Link the customers in the request to new subjects. If one of them is rejected, none is changed."""
        bank = self._calling_bank()
        subjects = self._admit_batch(bank, request.customers)
        old_subjects = {parse_name(entry.name): entry.old_subject for entry in request.customers}

        async def relinked(state: GatewayState) -> _Changes:
            reader, provider = state.store.registry, self._registry.require_provider(bank)
            known = await reader.load_users(subjects)
            users = [
                enrolment.relink(
                    _require_own(bank, name, known.get(name)), old_subjects[name], identity_at(provider, subject)
                )
                for name, subject in subjects.items()
            ]
            check_subjects(users, await reader.find_subjects(bank, list(subjects.values())))
            return [(known[user.name], user) for user in users]

        return pb.RelinkCustomersResponse(customers=await self._commit(request.reason, relinked))

    def _admit_batch(
        self, bank: str, entries: Sequence[pb.EnrolCustomersRequest.Entry | pb.RelinkCustomersRequest.Entry]
    ) -> dict[str, str]:
        """Return the subject of each name, and count the customers against the bank's rate limit."""
        count = len(entries)
        check_field(
            "customers", 0 < count <= enrolment.BATCH_MAX, f"must contain 1 to {enrolment.BATCH_MAX} customers"
        )
        subjects = {parse_name(entry.name): parse_subject(entry.subject) for entry in entries}
        check_field(
            "customers",
            len(set(subjects.values())) == count,
            "must not contain the same name or the same subject twice",
        )
        if (wait_s := (self._sent.add(bank, 0) + count - _BURST) / _PER_SECOND) > 0:
            raise ResourceExhausted(
                f"{bank} has exceeded its rate limit of {_PER_SECOND} customers per second; retry later",
                retry_after_s=wait_s,
            )
        self._sent.add(bank, count)
        return subjects

    async def _commit(
        self,
        reason: str,
        decide: Callable[[GatewayState], Awaitable[_Changes]],
        display_names: Mapping[str, str] = {},
    ) -> list[pb.Customer]:
        """Store the changes that ``decide`` returns, in the same query, and return all of its customers."""
        caller = current_caller()
        why = caller.identity.path, parse_reason(reason)

        async def commit(state: GatewayState) -> list[pb.Customer]:
            pairs = await decide(state)
            users = {new.name: new for _, new in pairs}
            # A bank that repeats its whole list must not restore a name that an operator's decision has erased.
            names = {name: text for name, text in display_names.items() if not users[name].is_disabled}
            renamed = {row.user for row in await changed_display_names(state.store, names, 0)}
            if changed := [(old, new) for old, new in pairs if new != old or new.name in renamed]:
                stored = await self._registry.commit_users(state, caller, why, changed, {}, display_names=names)
                users |= {user.name: user for user in stored}
                await self._access.opener.count(state)
            return list(map(_to_proto, users.values()))

        try:
            return await self._engine.query(commit)
        except RegistryError as error:
            raise FailedPrecondition(str(error)) from None

    async def _enrolled(self, bank: str, subjects: Mapping[str, str], state: GatewayState) -> _Changes:
        """Return each name's user before and after its enrolment. Raises `RegistryError`."""
        reader, provider = state.store.registry, self._registry.require_provider(bank)
        known = await reader.load_users(subjects)
        users = [
            enrolment.enrol(name, identity_at(provider, subject), known.get(name))
            for name, subject in subjects.items()
        ]
        check_subjects(users, await reader.find_subjects(bank, list(subjects.values())))
        if new := subjects.keys() - known.keys():
            if await reader.count_customers(bank) + len(new) > enrolment.NAMES_MAX:
                raise RegistryError(
                    f"{bank} cannot enrol more than {enrolment.NAMES_MAX:,} customers,"
                    " including those that it has removed"
                )
            # Otherwise a bank that opens none could keep the gateway busy with asking it.
            if (await reader.count_pending()).get(bank, 0) >= enrolment.BATCH_MAX:
                raise ResourceExhausted(
                    f"{bank} has not yet opened the accounts of the customers that it enrolled earlier:"
                    " check that its node is running",
                    retry_after_s=RETRY_AFTER_S,
                )
            await _require_unused(new, bank, state)
        return [(known.get(user.name), user) for user in users]

    async def RemoveCustomer(
        self, request: pb.RemoveCustomerRequest, context: Context
    ) -> pb.RemoveCustomerResponse:
        """Remove a customer whom the calling bank has enrolled."""
        caller = current_caller()
        bank, name = self._calling_bank(), parse_name(request.name)
        why = caller.identity.path, parse_reason(request.reason)

        async def remove(state: GatewayState) -> User:
            user = _require_own(bank, name, (await state.store.registry.load_users([name])).get(name))
            if not user.is_unenrolled:
                changed = [(user, replace(user, is_unenrolled=True))]
                [user] = await self._registry.commit_users(state, caller, why, changed, {})
            return user

        return pb.RemoveCustomerResponse(customer=_to_proto(await self._engine.query(remove)))

    async def ListCustomers(self, request: pb.ListCustomersRequest, context: Context) -> pb.ListCustomersResponse:
        """Return a page of the calling bank's customers."""
        bank, size = self._calling_bank(), min(request.page_size or USERS_PAGE, USERS_PAGE)
        check_field("page_token", not request.page_token or is_user_name(request.page_token), PAGE_TOKEN_RULE)
        users = await self._engine.read(
            lambda state: state.store.registry.read_customers(bank, request.page_token, size + 1)
        )
        return pb.ListCustomersResponse(
            customers=map(_to_proto, users[:size]), next_page_token=users[size - 1].name if users[size:] else ""
        )


def _require_own(bank: str, name: str, user: User | None) -> User:
    """Return the user if ``bank`` has enrolled them. The error does not reveal whether another user exists."""
    if user is None or user.enrolled_by != bank:
        raise NotFound(
            f"{bank} has not enrolled a customer named {name}: run `cluster customer ls` to list its customers"
        )
    return user


async def _require_unused(names: Collection[str], bank: str, state: GatewayState) -> None:
    """Reject a new name if an account of that name at another bank has past transactions."""
    for name in sorted(names):
        history = [
            each.transaction
            for each in await state.store.history(name, state.coordinator.last_sequence + 1, _HISTORY_MAX)
        ]
        if len(history) == _HISTORY_MAX or enrolment.is_used_elsewhere(name, bank, history):
            raise enrolment.name_taken(name)


def _to_proto(user: User) -> pb.Customer:
    assert user.identity is not None
    status = pb.CUSTOMER_STATUS_DISABLED if user.is_disabled else pb.CUSTOMER_STATUS_ENROLLED
    return pb.Customer(
        name=user.name,
        issuer=user.identity.issuer,
        subject=user.identity.subject,
        claim=user.identity.claim,
        status=pb.CUSTOMER_STATUS_REMOVED if user.is_unenrolled else status,
        changed_at=timestamp_to_proto(user.changed_at_us),
    )
