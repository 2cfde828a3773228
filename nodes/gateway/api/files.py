"""The service for payment files: resolving their accounts, and keeping one content under each name."""

from interbank.sanitize import validate_memo
from interbank.v1 import file_pb2 as pb
from interbank.v1 import file_pb2_grpc
from nodes.core.hash_chain import HASH_BYTES
from nodes.core.records import RegisteredFile
from nodes.gateway.batch import GatewayState
from nodes.gateway.directory import Directory
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Context, current_principal
from nodes.rpc.errors import FailedPrecondition, invalid_fields
from nodes.rpc.interceptors.limits import admit_items
from nodes.storage.interface import GatewayChanges

_ACCOUNTS_MAX = 1000


class FileService(file_pb2_grpc.FileServiceServicer):
    """Implements file.proto, whose comments are the reference for clients."""

    def __init__(self, engine: PaymentEngine, directory: Directory, currency: str) -> None:
        self._engine = engine
        self._directory = directory
        self._currency = currency

    async def ResolveAccounts(
        self, request: pb.ResolveAccountsRequest, context: Context
    ) -> pb.ResolveAccountsResponse:
        """Resolve as many of the accounts as the rate limit admits."""
        if len(request.accounts) > _ACCOUNTS_MAX:
            raise invalid_fields(("accounts", f"must be at most {_ACCOUNTS_MAX}"))
        # The call itself has paid for the first account, so a client makes progress under any limit.
        admitted = 1 + admit_items(max(0, len(request.accounts) - 1)).admitted
        response = pb.ResolveAccountsResponse(currency=self._currency)
        for text in request.accounts[:admitted]:
            try:
                response.results.add(account=self._directory.resolve(text))
            except ValueError as error:
                response.results.add(error=str(error))
        return response

    async def RegisterFile(self, request: pb.RegisterFileRequest, context: Context) -> pb.RegisterFileResponse:
        """Record the hash of a file, unless its name has one."""
        try:
            validate_memo(request.name)
        except ValueError as error:
            raise invalid_fields(("name", str(error))) from error
        if not request.name:
            raise invalid_fields(("name", "must not be empty"))
        if len(request.sha256) != HASH_BYTES:
            raise invalid_fields(("sha256", f"must have {HASH_BYTES} bytes"))
        file = RegisteredFile(current_principal().user, request.name, request.sha256)

        # One query, so that no other registration comes between the read and the write.
        async def register(state: GatewayState) -> bytes | None:
            known = await state.store.file_hash(file.user, file.name)
            if known is None and not request.dry_run:
                await state.store.commit(GatewayChanges(files=[file]))
            return known

        known = await self._engine.query(register)
        if known not in (None, file.sha256):
            message = (
                f"a file with other content was already submitted as {file.name!r}, and may have been paid;"
                " look its payments up before you submit this one under a new name"
            )
            raise FailedPrecondition(message, [("sha256", message)])
        return pb.RegisterFileResponse(replayed=known is not None)
