"""The service for payment files. It resolves a file's accounts, and registers the file so that it is paid once."""

from contextlib import suppress
from datetime import datetime, tzinfo
from itertools import islice

from interbank.names import format_transaction_id, is_payment_id, split_account
from interbank.payment_files import FILE_HASHES_MAX, FILE_IDS_MAX, FILE_PAYMENTS_MAX
from interbank.sanitize import validate_memo
from interbank.v1 import file_pb2 as pb
from interbank.v1 import file_pb2_grpc, payment_pb2
from nodes.common.clock import clock
from nodes.core.coordinator import is_repeat_of
from nodes.core.history.hash_chain import HASH_BYTES
from nodes.core.history.records import RegisteredFile
from nodes.core.models import Decision, IdempotencyKey
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.directory import resolve_accounts
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.payments.repeated_rows import Repeats, Starts, find_repeats, row_key
from nodes.gateway.services.payments.service import parse_own_payment
from nodes.rpc.context import Context, Principal, current_caller, current_principal
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    FailedPrecondition,
    RpcError,
    Unavailable,
    idempotency_conflict,
    invalid_fields,
)
from nodes.rpc.interceptors.limits import admit_items
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore

_ACCOUNTS_MAX, _PAYMENTS_MAX = 1000, 1024
_DUPLICATE_WINDOW_US = 3 * 24 * 3600 * 1_000_000
_FILES_MAX, _LOOKUPS_MAX = 20, 1000
"""The most earlier files and decisions that one registration reads. Payments are delayed while it reads."""
_REPEATS_NAMED_MAX = 19
"""The details of an error must fit into gRPC's trailers."""


class FileService(file_pb2_grpc.FileServiceServicer):
    """Implements the service that file.proto documents."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        registry: LiveRegistry,
        currency: str,
        time_zone: tzinfo,
    ) -> None:
        self._engine = engine
        self._starts = Starts(engine)
        self._audit = audit
        self._registry = registry
        self._currency = currency
        self._time_zone = time_zone

    async def ResolveAccounts(
        self, request: pb.ResolveAccountsRequest, context: Context
    ) -> pb.ResolveAccountsResponse:
        """Resolve as many of the requested accounts as the caller's rate limit allows."""
        if len(request.accounts) > _ACCOUNTS_MAX:
            raise invalid_fields(("accounts", f"must contain at most {_ACCOUNTS_MAX} accounts"))
        # The call itself has paid for the first account, so a client makes progress under any limit.
        admitted = 1 + admit_items(max(0, len(request.accounts) - 1)).admitted
        banks, texts = self._registry.banks, request.accounts[:admitted]
        response = pb.ResolveAccountsResponse(
            currency=self._currency,
            local_time=datetime.fromtimestamp(clock.now_s(), self._time_zone).isoformat(timespec="seconds"),
            bics={} if request.accounts else {name: bank.bic for name, bank in banks.items()},
        )
        for each in await self._engine.query(lambda state: resolve_accounts(state.store.registry, banks, texts)):
            if isinstance(each, ValueError):
                response.results.add(error=str(each))
            else:
                response.results.add(account=each)
        return response

    async def RegisterFile(self, request: pb.RegisterFileRequest, context: Context) -> pb.RegisterFileResponse:
        """Record a file's hash, unless its name is already registered or it repeats recent payments."""
        _validate_registration(request)
        hashes = request.sha256, request.payments_sha256 or request.sha256, request.dates_sha256
        file = RegisteredFile(current_principal().user, request.name, *hashes, clock.now_us())
        if request.payment_hashes and not request.force:
            known, _ = await self._register(file, request, dry_run=True)
            # The payments that preceded a file's registration have been checked, or the user has forced the file.
            since_us = max(file.registered_at_us - _DUPLICATE_WINDOW_US, known.registered_at_us if known else 0)
            must_wait = await self._starts.must_wait(file.user, request)
            repeats = await find_repeats(self._engine, file.user, request, since_us)
            if repeats.earlier:
                self._starts.forget(file.user, file.name)
                raise self._refuse_repeats(repeats, request)
            if must_wait:
                raise Unavailable(
                    "another file with some of the same payments has just been submitted",
                    retry_after_s=RETRY_AFTER_S,
                )
            if repeats.resume_at:
                return pb.RegisterFileResponse(resume_at=repeats.resume_at)
        known, has_outcomes = await self._register(file, request, dry_run=request.dry_run)
        return pb.RegisterFileResponse(replayed=known is not None, has_outcomes=has_outcomes)

    async def _register(
        self, file: RegisteredFile, request: pb.RegisterFileRequest, *, dry_run: bool
    ) -> tuple[RegisteredFile | None, bool]:
        """Return the file's earlier registration, if any, and whether it has outcomes. Raises `RpcError`."""
        caller = current_caller()

        # One query, so that no other registration comes between the reads and the write.
        async def register(state: GatewayState) -> tuple[RegisteredFile | None, bool]:
            known = await state.store.find_file(file.user, file.name)
            if known is None and not request.force:
                known = await find_duplicate(state.store, file, request.count)
            if known is None and not dry_run:
                self._audit.record_file(caller, file)
                await state.store.commit(GatewayChanges(files=[file]))
            keys = _payment_keys(file, min(request.count, _LOOKUPS_MAX))
            return known, bool(keys and await state.store.load_decisions(keys))

        known, has_outcomes = await self._engine.query(register)
        if known and known.name != file.name:
            at = self._format_time(known.registered_at_us)
            message = (
                f"the same payments were submitted as {known.name!r} on {at}; submit that file"
                " again to complete it or to see its outcomes"
            )
            raise FailedPrecondition(message, [("force", message)], reason="DUPLICATE_FILE")
        if known and known.sha256 != file.sha256:
            message = (
                f"a file with different content was already submitted as {file.name!r}, and may have been paid;"
                " check the outcomes of its payments before you submit this file under a new name"
            )
            raise idempotency_conflict("sha256", message)
        return known, has_outcomes

    def _refuse_repeats(self, repeats: Repeats, request: pb.RegisterFileRequest) -> RpcError:
        is_complete = not repeats.resume_at and len(request.payment_hashes) >= request.count
        message = (
            f"{'' if is_complete else 'at least '}{len(repeats.earlier):,} of the file's payments"
            f" {'was' if len(repeats.earlier) == 1 else 'were'} already made in the last 72 hours, with the same"
            " payee, amount and end-to-end ID; submit a file without what has been paid"
        )
        violations = [("force", message)]
        for position, decision in islice(repeats.earlier.items(), _REPEATS_NAMED_MAX):
            payment, at = decision.transaction, self._format_time(decision.decided_at_us)
            description = f"this payment was made on {at}, as {format_transaction_id(*payment.key)}"
            violations.append((f"payments[{position}]", description))
        return FailedPrecondition(message, violations, reason="DUPLICATE_FILE")

    def _format_time(self, at_us: int) -> str:
        return f"{datetime.fromtimestamp(at_us // 1_000_000, self._time_zone):%Y-%m-%d at %H:%M %Z}"

    async def FindOutcomes(self, request: pb.FindOutcomesRequest, context: Context) -> pb.FindOutcomesResponse:
        """Return the recorded outcomes of as many of the payments as the caller's rate limit allows."""
        if len(request.payments) > _PAYMENTS_MAX:
            raise invalid_fields(("payments", f"must contain at most {_PAYMENTS_MAX} payments"))
        if not all(is_payment_id(order.payment_id) for order in request.payments):
            raise invalid_fields(("payments", "must each have a payment_id that is a UUID in lower case"))
        orders = request.payments[: 1 + admit_items(max(0, len(request.payments) - 1)).admitted]
        principal, response = current_principal(), pb.FindOutcomesResponse()
        keys = [(parse_payment_id(order.payment_id), principal.user) for order in orders]
        decisions = await self._engine.query(lambda state: state.store.load_decisions(keys)) if keys else {}
        for order, key in zip(orders, keys, strict=True):
            result = response.results.add(payment_id=order.payment_id)
            if (decision := decisions.get(key)) and _repeats(order, decision, principal):
                result.transaction_id, result.replayed = format_transaction_id(*key), True
                result.outcome = payment_pb2.Outcome.ValueType(decision.outcome)
                result.reason = payment_pb2.DeclineReason.ValueType(decision.reason)
        return response


def _validate_registration(request: pb.RegisterFileRequest) -> None:
    try:
        validate_memo(request.name)
    except ValueError as error:
        raise invalid_fields(("name", str(error))) from error
    if not request.name:
        raise invalid_fields(("name", "must not be empty"))
    if len(request.sha256) != HASH_BYTES:
        raise invalid_fields(("sha256", f"must be {HASH_BYTES} bytes long"))
    for field in ("payments_sha256", "dates_sha256"):
        if len(getattr(request, field)) not in (0, HASH_BYTES):
            raise invalid_fields((field, f"must be empty or {HASH_BYTES} bytes long"))
    for field, items_max in ("payment_hashes", FILE_HASHES_MAX), ("end_to_end_ids", FILE_IDS_MAX):
        if len(getattr(request, field)) > items_max:
            raise invalid_fields((field, f"must contain at most {items_max:,} items"))
    if request.first_position >= FILE_PAYMENTS_MAX:
        raise invalid_fields(("first_position", f"must be less than {FILE_PAYMENTS_MAX:,}"))


def _repeats(order: payment_pb2.PayRequest, decision: Decision, principal: Principal) -> bool:
    """Return whether an order equals the recorded one, apart from accounts that no longer resolve."""
    recorded = decision.transaction
    if split_account(order.payer_account) is None:
        order.payer_account = f"{recorded.payer}@{recorded.payer_bank}"
    if split_account(order.payee_account) is None:
        order.payee_account = f"{recorded.payee}@{recorded.payee_bank}"
    with suppress(RpcError):
        return is_repeat_of(parse_own_payment(order, principal, order.end_to_end_id), recorded)
    return False


def _payment_keys(file: RegisteredFile, count: int) -> list[IdempotencyKey]:
    """Return the keys of the first ``count`` payments of a file."""
    return [row_key(file.user, file.name, position) for position in range(count)]


async def find_duplicate(store: GatewayStore, file: RegisteredFile, count: int) -> RegisteredFile | None:
    """Return a file from the last three days that may already have made the ``count`` payments of ``file``.

    An earlier file whose payments were all declined is not a duplicate. It moved no money, and submitting it under
    a new name is the only way to try its payments again. Return None if there is no duplicate.
    """
    window = file.registered_at_us - _DUPLICATE_WINDOW_US, _FILES_MAX + 1
    recent = await store.find_duplicate_files(file, *window)
    # The same bytes have other memos, and thus another hash of the payments, if another encoding is stated.
    recent += [earlier for earlier in await store.find_identical_files(file, *window) if earlier not in recent]
    for number, earlier in enumerate(recent, 1):
        if number > _FILES_MAX or not 0 < count * number <= _LOOKUPS_MAX:
            return earlier
        decisions = await store.load_decisions(_payment_keys(earlier, count))
        if sum(not each.is_committed for each in decisions.values()) < count:
            return earlier
    return None
