"""The service for payment files: resolving their accounts, and registering each file so that it is paid once."""

import time
from datetime import datetime, tzinfo

from interbank.payment_files import file_payment_id
from interbank.sanitize import validate_memo
from interbank.v1 import file_pb2 as pb
from interbank.v1 import file_pb2_grpc
from nodes.core.hash_chain import HASH_BYTES
from nodes.core.records import RegisteredFile
from nodes.core.validation import parse_payment_id
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.batch import GatewayState
from nodes.gateway.directory import resolve_accounts
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry import Registry
from nodes.rpc.context import Context, current_caller, current_principal
from nodes.rpc.errors import FailedPrecondition, invalid_fields
from nodes.rpc.interceptors.limits import admit_items
from nodes.storage.interface import GatewayChanges, GatewayStore

_ACCOUNTS_MAX = 1000
_DUPLICATE_WINDOW_US = 3 * 24 * 3600 * 1_000_000
_FILES_MAX, _LOOKUPS_MAX = 20, 1000
"""The most earlier files and decisions that one registration reads, because payments wait meanwhile."""


class FileService(file_pb2_grpc.FileServiceServicer):
    """Implements file.proto, whose comments are the reference for clients."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, registry: Registry, currency: str, time_zone: tzinfo
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._registry = registry
        self._currency = currency
        self._time_zone = time_zone

    async def ResolveAccounts(
        self, request: pb.ResolveAccountsRequest, context: Context
    ) -> pb.ResolveAccountsResponse:
        """Resolve as many of the accounts as the rate limit admits."""
        if len(request.accounts) > _ACCOUNTS_MAX:
            raise invalid_fields(("accounts", f"must be at most {_ACCOUNTS_MAX}"))
        # The call itself has paid for the first account, so a client makes progress under any limit.
        admitted = 1 + admit_items(max(0, len(request.accounts) - 1)).admitted
        banks, texts = self._registry.banks, request.accounts[:admitted]
        response = pb.ResolveAccountsResponse(
            currency=self._currency,
            local_time=datetime.now(self._time_zone).isoformat(timespec="seconds"),
            bics={} if request.accounts else {name: bank.bic for name, bank in banks.items()},
        )
        for each in await self._engine.query(lambda state: resolve_accounts(state.store.registry, banks, texts)):
            if isinstance(each, ValueError):
                response.results.add(error=str(each))
            else:
                response.results.add(account=each)
        return response

    async def RegisterFile(self, request: pb.RegisterFileRequest, context: Context) -> pb.RegisterFileResponse:
        """Record the hash of a file, unless its name has one or it duplicates a recent file."""
        try:
            validate_memo(request.name)
        except ValueError as error:
            raise invalid_fields(("name", str(error))) from error
        if not request.name:
            raise invalid_fields(("name", "must not be empty"))
        if len(request.sha256) != HASH_BYTES:
            raise invalid_fields(("sha256", f"must have {HASH_BYTES} bytes"))
        for field in ("payments_sha256", "dates_sha256"):
            if len(getattr(request, field)) not in (0, HASH_BYTES):
                raise invalid_fields((field, f"must be empty or have {HASH_BYTES} bytes"))
        hashes = request.sha256, request.payments_sha256 or request.sha256, request.dates_sha256
        file = RegisteredFile(current_principal().user, request.name, *hashes, time.time_ns() // 1000)
        caller = current_caller()

        # One query, so that no other registration comes between the reads and the write.
        async def register(state: GatewayState) -> RegisteredFile | None:
            known = await state.store.find_file(file.user, file.name)
            if known is None and not request.force:
                known = await find_duplicate(state.store, file, request.count)
            if known is None and not request.dry_run:
                self._audit.record_file(caller, file)
                await state.store.commit(GatewayChanges(files=[file]))
            return known

        known = await self._engine.query(register)
        if known is None:
            return pb.RegisterFileResponse()
        if known.name != file.name:
            at = datetime.fromtimestamp(known.registered_at_us // 1_000_000, self._time_zone)
            message = (
                f"the same payments were submitted as {known.name!r} on {at:%Y-%m-%d at %H:%M %Z};"
                " submit that file again to complete it or to see its outcomes"
            )
            raise FailedPrecondition(message, [("force", message)])
        if known.sha256 != file.sha256:
            message = (
                f"a file with other content was already submitted as {file.name!r}, and may have been paid;"
                " look its payments up before you submit this one under a new name"
            )
            raise FailedPrecondition(message, [("sha256", message)])
        return pb.RegisterFileResponse(replayed=True, legacy=known.payments_sha256 in (b"", known.sha256))


async def find_duplicate(store: GatewayStore, file: RegisteredFile, count: int) -> RegisteredFile | None:
    """Return the newest file of the last three days that may have made the ``count`` payments of ``file``.

    A file that was declined in full has made none, and a new name is the only way to try its payments again.
    """
    recent = await store.find_duplicate_files(file, file.registered_at_us - _DUPLICATE_WINDOW_US, _FILES_MAX + 1)
    for number, earlier in enumerate(recent, 1):
        if number > _FILES_MAX or not 0 < count * number <= _LOOKUPS_MAX:
            return earlier
        ids = (file_payment_id(file.user, earlier.name, position) for position in range(count))
        decisions = await store.load_decisions([(parse_payment_id(each), file.user) for each in ids])
        if sum(not each.is_committed for each in decisions.values()) < count:
            return earlier
    return None
