"""Lists the users for staff, each with its sessions, accounts, payouts and mail."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from interbank.names import fold_user, is_user_name
from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_destinations
from nodes.core.closed_loop.payouts import PayoutState
from nodes.core.roles import Role
from nodes.core.users.mail import Mail
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field, parse_name
from nodes.gateway.registry.people import find_users
from nodes.gateway.registry.queries import query_registry
from nodes.gateway.services.users import claims, codec, openings
from nodes.gateway.services.users.codec import LAST_NAME, USERS_PAGE
from nodes.gateway.services.users.task_progress import describe_task
from nodes.rpc.context import current_caller

_SEARCH_MAX = 200


class UserLister:
    """Reads users, and describes them as admin.proto does."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry

    async def list_users(self, request: pb.ListUsersRequest) -> pb.ListUsersResponse:
        """Return a page of users. The response contains nothing that is derived from their passwords."""
        if request.names:
            return await self._list_named(request)
        prefix, size = fold_user(request.prefix), min(request.page_size or USERS_PAGE, USERS_PAGE)
        check_field(
            "prefix",
            not prefix or is_user_name(prefix) or is_user_name(f"{prefix}a"),
            "must be the start of a user name",
        )
        check_field("page_token", not request.page_token or is_user_name(request.page_token), PAGE_TOKEN_RULE)
        check_field("search", len(request.search) <= _SEARCH_MAX, f"must have at most {_SEARCH_MAX} characters")
        tests = _list_record_filters(request)
        if request.only_rejected:
            is_alone = not (prefix or request.search or request.only_owed or tests)
            check_field("only_rejected", is_alone, "cannot be combined with another filter")
            return await self._list_rejected(request.page_token, size)
        # Just before the prefix itself, since the range excludes its start.
        before = f"{prefix[:-1]}{chr(ord(prefix[-1]) - 1)}{LAST_NAME}" if prefix else ""
        between = max(before, request.page_token), prefix + LAST_NAME
        if request.only_owed:
            tests.append(await query_registry(self._engine, _find_creditors))
        only = (lambda user: all(test(user) for test in tests)) if tests else None
        users, token = await find_users(self._engine, request.search, *between, size, only=only)
        described = await query_registry(self._engine, lambda state: self._describe(state, users))
        listed = [user for user in described if user.owed_minor or not request.only_owed]
        return pb.ListUsersResponse(users=listed, next_page_token=token)

    async def _list_rejected(self, after: str, size: int) -> pb.ListUsersResponse:
        names = await query_registry(
            self._engine, lambda state: state.store.tables.mail.rejected_users(after, size + 1)
        )
        users = (await self._list_named(pb.ListUsersRequest(names=names[:size]))).users if names else []
        rejected = [user for user in users if user.mail_state == pb.MAIL_STATE_REJECTED]
        return pb.ListUsersResponse(users=rejected, next_page_token=names[size - 1] if names[size:] else "")

    async def _list_named(self, request: pb.ListUsersRequest) -> pb.ListUsersResponse:
        check_field("names", len(request.names) <= USERS_PAGE, f"must contain at most {USERS_PAGE} names")
        check_field("names", len(request.ListFields()) == 1, "cannot be combined with another field")
        names = set(map(parse_name, request.names))

        async def read(state: GatewayState) -> list[pb.User]:
            users = await state.store.registry.load_users(names)
            return await self._describe(state, [users[name] for name in sorted(users)])

        return pb.ListUsersResponse(users=await query_registry(self._engine, read))

    async def match(self, request: pb.MatchUsersRequest) -> pb.MatchUsersResponse:
        """Return the candidates whose current password hash matches the digest in the request."""
        check_field(
            "candidates", len(request.candidates) <= USERS_PAGE, f"must contain at most {USERS_PAGE} users"
        )
        candidates = {
            (parse_name(each.name), each.password_digest) for each in request.candidates if each.password_digest
        }
        if current_caller().identity.is_console:  # A start checks for demo passwords before it opens the registry.
            self._registry.require_open()

        async def read(state: GatewayState) -> list[pb.User]:
            users = await state.store.registry.load_users({name for name, _ in candidates})
            matches = [user for name, user in sorted(users.items()) if (name, user.password_digest) in candidates]
            return await self._describe(state, matches)

        response = pb.MatchUsersResponse()
        for user in await query_registry(self._engine, read):
            banks = [each.bank for each in user.accounts if not each.is_pending]
            response.users.add(name=user.name, role=user.role, is_disabled=user.is_disabled, banks=banks)
        return response

    async def describe(self, user: User) -> pb.User:
        """Return the message that describes one user."""
        [described] = await query_registry(self._engine, partial(self._describe, users=[user]))
        return described

    async def _describe(self, state: GatewayState, users: Sequence[User]) -> list[pb.User]:
        pending = await state.store.registry.load_pending([user.name for user in users])
        names = await state.store.registry.load_display_rows([user.name for user in users])
        described = [
            codec.user_to_proto(
                user,
                pending.get(user.name, ()),
                len(self._access.sessions.list_sessions(user.name)),
                names.get(user.name),
                self._access.default_limits,
            )
            for user in users
        ]
        payouts = await claims.load_payouts(state.store, users)
        destinations = await state.store.tables.payouts.load_destinations(payouts)
        mails = defaultdict[str, list[Mail]](list)
        for mail in await state.store.tables.mail.of_users({user.name for user in users}):
            mails[mail.user].append(mail)
        for user, message in zip(users, described, strict=True):
            codec.add_mail_state(message, user, mails[user.name], self._registry)
            if until_us := payout_destinations.held_until_us(destinations.get(user.name), user, clock.now_us()):
                message.payouts_held_until.FromMicroseconds(until_us)
            if user.name in pending:
                refusals = await openings.load_refusals(user, state)
                for account in message.accounts:
                    account.refusal = refusals.get(account.bank, "")
            message.owed_minor = claims.sum_owed(payouts[user.name])
            if task := await describe_task(user, self._registry.banks, state):
                message.task.CopyFrom(task)
        return described


def _list_record_filters(request: pb.ListUsersRequest) -> list[Callable[[User], bool]]:
    """Return the tests of a request that need only a user's record."""
    tests, hosts = list[Callable[[User], bool]](), set(request.usable_hosts)
    if request.only_staff:
        tests.append(lambda user: user.role != Role.CUSTOMER)
    if request.only_unusable_passkeys:
        tests.append(lambda user: bool(user.passkeys) and hosts.isdisjoint(it.host for it in user.passkeys))
    return tests


async def _find_creditors(state: GatewayState) -> Callable[[User], bool]:
    """Return a test that every user who is owed money passes."""
    names = {payout.user for payout in await state.store.tables.payouts.in_states([PayoutState.OWED])}
    return lambda user: user.name in names or bool(claims.list_unrecorded(user))
