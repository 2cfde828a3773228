"""The service with which operators manage users and banks in the registry (`nodes.core.users.registry`)."""

from functools import partial

from interbank.names import is_bank_name
from interbank.v1 import admin_pb2 as pb
from interbank.v1 import admin_pb2_grpc, checkout_pb2
from nodes.core.models import BY_OPERATOR
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_name, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.people import require_user
from nodes.gateway.registry.queries import query_registry
from nodes.gateway.services.checkout.mandates import find_grant, list_mandates
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.gateway.services.member_banks.retirement import Retirement
from nodes.gateway.services.member_banks.settings import Settings
from nodes.gateway.services.payments.request_codec import parse_mandate_id
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import after_first_commit, current_approval, runs
from nodes.gateway.services.users import actions, import_action, importing, leavers
from nodes.gateway.services.users.codec import parse_why
from nodes.gateway.services.users.editing import UserEditor
from nodes.gateway.services.users.listing import UserLister
from nodes.gateway.services.users.offboarding import Offboarder
from nodes.gateway.services.users.tasks import UserTasks
from nodes.gateway.services.users.users_file import UsersFile
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import Aborted, FailedPrecondition, NotFound


class AdminService(admin_pb2_grpc.AdminServiceServicer):
    """Implements admin.proto, by passing each RPC to the module that has its job."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access, submitter: Submitter
    ) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry
        self._revoker = Revoker(engine, submitter)
        self._users_file = UsersFile(engine, access)
        self._settings = Settings(engine, access)
        self._editor = UserEditor(engine, audit, access, self._revoker, UserTasks(engine, access, submitter))
        self._offboarder = Offboarder(engine, access, submitter)
        self._lister = UserLister(engine, access)

    async def ApplyUsers(self, request: pb.ApplyUsersRequest, context: Context) -> pb.ApplyUsersResponse:
        """Apply one page of users.json to the registry."""
        return await self._users_file.apply(request)

    async def ApplyBanks(self, request: pb.ApplyBanksRequest, context: Context) -> pb.ApplyBanksResponse:
        """Replace the list of admitted banks, and put the applied configuration into effect."""
        return await self._settings.apply(request)

    async def RetireBank(self, request: pb.RetireBankRequest, context: Context) -> pb.RetireBankResponse:
        """Retire a bank, or return everything that prevents its retirement."""
        why = parse_actor(request.actor), parse_reason(request.reason)
        check_field("bank", is_bank_name(request.bank), "must be the name of a bank")
        self._registry.require_open()
        return await Retirement(self._engine, self._access, request, why).run(current_caller(), self._revoker)

    async def CheckProvider(self, request: pb.CheckProviderRequest, context: Context) -> pb.CheckProviderResponse:
        """Test a login provider's settings from this host, and report whether they are the ones in use."""
        return await self._settings.check_provider(request)

    @runs(actions.ADD_USER)
    async def AddUser(self, request: pb.AddUserRequest, context: Context) -> pb.AddUserResponse:
        """Create a user. The name must not belong to any existing or former user."""
        return await self._editor.add(request, context)

    @runs(actions.CHANGE_USER)
    async def ChangeUser(self, request: pb.ChangeUserRequest, context: Context) -> pb.ChangeUserResponse:
        """Update the fields of a user that are set in the request."""
        return await self._editor.change(request, context)

    @runs(actions.SECURE_USER)
    async def SecureUser(self, request: pb.SecureUserRequest, context: Context) -> pb.SecureUserResponse:
        """Revoke a user's credentials, and then the mandates and payment requests created with them."""
        return await self._editor.secure(request)

    @runs(actions.OFFBOARD_USER)
    async def OffboardUser(self, request: pb.OffboardUserRequest, context: Context) -> pb.OffboardUserResponse:
        """Let a customer leave with the money in their accounts."""
        why = parse_why(request)
        self._registry.require_open()
        [error] = await self._offboarder.offboard([request], why)
        if error:
            raise error
        user = await query_registry(self._engine, partial(require_user, parse_name(request.name)))
        return pb.OffboardUserResponse(user=await self._lister.describe(user))

    async def PreviewOffboarding(
        self, request: pb.PreviewOffboardingRequest, context: Context
    ) -> pb.PreviewOffboardingResponse:
        """Return the balances of some members, and what would prevent them from leaving."""
        return pb.PreviewOffboardingResponse(
            rows=await leavers.preview(request.leavers, self._engine, self._access)
        )

    @runs(actions.OFFBOARD_USERS)
    async def OffboardUsers(self, request: pb.OffboardUsersRequest, context: Context) -> pb.OffboardUsersResponse:
        """Let many members leave, and list those who cannot."""
        why, requests = parse_why(request), leavers.split(request)
        self._registry.require_open()
        if not current_approval.get():  # Otherwise a member who has been promoted since is merely left out.
            await leavers.check_members(requests, self._engine, self._access)
        response = pb.OffboardUsersResponse()
        for own, error in zip(requests, await self._offboarder.offboard(requests, why, is_list=True), strict=True):
            if isinstance(error, FailedPrecondition | Aborted | NotFound):
                response.left_out.add(name=own.name, obstacle=error.brief_message)
            elif error:
                with after_first_commit():
                    raise error
        return response

    async def PreviewUserImport(
        self, request: pb.PreviewUserImportRequest, context: Context
    ) -> pb.PreviewUserImportResponse:
        """Return what an import would do with each member."""
        importer = importing.Importer(request, current_caller(), self._engine, self._access)
        return pb.PreviewUserImportResponse(verdicts=await importer.preview())

    @runs(import_action.IMPORT_USERS)
    async def ImportUsers(self, request: pb.ImportUsersRequest, context: Context) -> pb.ImportUsersResponse:
        """Add many members, and return what has happened to each."""
        caller, why = current_caller(), parse_why(request)
        importer = importing.Importer(
            request, caller, self._engine, self._access, is_proposed=bool(caller.approver)
        )
        if caller.principal and not caller.approver:  # `describe` has checked a proposal.
            await importer.require_valid()
        verdicts = await importer.run(why)
        if (approval := current_approval.get()) and not approval.is_finishing:
            importing.mark_forestalled(request.members, verdicts)
        return pb.ImportUsersResponse(verdicts=verdicts)

    async def ListUserMandates(
        self, request: pb.ListUserMandatesRequest, context: Context
    ) -> pb.ListUserMandatesResponse:
        """Return a page of any user's mandates."""
        name = parse_name(request.user)
        query = checkout_pb2.ListMandatesRequest(page_size=request.page_size, page_token=request.page_token)
        await query_registry(self._engine, partial(require_user, name))
        page = await self._engine.read(partial(list_mandates, query, name, BY_OPERATOR))
        return pb.ListUserMandatesResponse(mandates=page.mandates, next_page_token=page.next_page_token)

    @runs(actions.REVOKE_MANDATE)
    async def RevokeUserMandate(
        self, request: pb.RevokeUserMandateRequest, context: Context
    ) -> pb.RevokeUserMandateResponse:
        """Revoke a mandate of any user."""
        why = parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
        mandate, name = parse_mandate_id(request.mandate_id), parse_name(request.user)
        granted = await query_registry(self._engine, partial(find_grant, mandate, name))
        return pb.RevokeUserMandateResponse(mandate=await self._revoker.revoke_mandate(granted, why))

    async def ListUsers(self, request: pb.ListUsersRequest, context: Context) -> pb.ListUsersResponse:
        """Return a page of users. The response contains nothing that is derived from their passwords."""
        return await self._lister.list_users(request)

    async def MatchUsers(self, request: pb.MatchUsersRequest, context: Context) -> pb.MatchUsersResponse:
        """Return the candidates whose current password hash matches the digest in the request."""
        return await self._lister.match(request)
