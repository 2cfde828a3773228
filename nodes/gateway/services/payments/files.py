"""The service for payment files. It resolves a file's accounts, and registers the file so that it is paid once."""

from contextlib import suppress
from datetime import datetime, tzinfo
from itertools import groupby, islice

from msgspec.structs import replace

from interbank.file_reader import FILE_PAYMENTS_MAX
from interbank.file_registration import FILE_HASHES_MAX, FILE_IDS_MAX, FILE_ROWS_MAX, FileIds
from interbank.group_ids import LEGS_MAX, LEGS_MIN
from interbank.names import format_transaction_id, is_payment_id, split_account
from interbank.sanitize import validate_memo
from interbank.v1 import access_pb2, file_pb2_grpc, payment_pb2
from interbank.v1 import file_pb2 as pb
from nodes.common.clock import clock
from nodes.core.history.hash_chain import HASH_BYTES
from nodes.core.history.records import RegisteredFile
from nodes.core.idempotency import is_repeat_of
from nodes.core.models import Decision, IdempotencyKey
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.directory import resolve_accounts
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.payments.file_leases import FileLeases
from nodes.gateway.services.payments.file_rows import check_funds, has_unpaid, ids_of, row_key
from nodes.gateway.services.payments.repeated_rows import RECENT_US, Repeats, RowCheck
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
from nodes.storage.gateway_tables import save_rows
from nodes.storage.interface import GatewayStore

_ACCOUNTS_MAX, _PAYMENTS_MAX = 1000, 1024
_LOOKUPS_MAX = 1000
"""The most decisions of a file that one registration reads. Payments are delayed while it reads."""
_REPEATS_NAMED_MAX, _RANGES_MAX = 19, 100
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
        self._leases = FileLeases(engine)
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

    async def CheckFunds(self, request: pb.CheckFundsRequest, context: Context) -> pb.CheckFundsResponse:
        """Return whether an account of the caller covers the rows of a file that have not been started."""
        principal = current_principal()
        owner, bank = split_account(request.account) or ("", "")
        if owner != principal.user:
            raise invalid_fields(("account", f"must be an account of {principal.user}, written as user@BANK"))
        _validate_rows(request)
        response = await check_funds(self._engine, owner, bank, request, context.time_remaining())
        may_read = principal.scopes is None or access_pb2.SCOPE_READ in principal.scopes
        if response.is_bank_unavailable or not may_read:
            response.ClearField("available_minor")
        return response

    async def RegisterFile(self, request: pb.RegisterFileRequest, context: Context) -> pb.RegisterFileResponse:
        """Record a file's hash, unless its name has other content, or its rows repeat other payments."""
        _validate_registration(request)
        hashes = request.sha256, request.payments_sha256 or request.sha256, request.dates_sha256
        user, name, legs = ids_of(current_principal().user, request)
        file = RegisteredFile(user, name, *hashes, clock.now_us(), request.force, legs)
        try:
            if request.payment_hashes:
                known, _ = await self._register(file, request, dry_run=True)
                if resume_at := await self._check_rows(known or file, request):
                    return pb.RegisterFileResponse(resume_at=resume_at)
            has_more = bool(request.rows) and request.first_position + len(request.rows) < request.count
            known, has_outcomes = await self._register(file, request, dry_run=request.dry_run or has_more)
        except FailedPrecondition:
            self._release(file, request)
            raise
        return pb.RegisterFileResponse(replayed=known is not None, has_outcomes=has_outcomes)

    def _release(self, file: RegisteredFile, request: pb.RegisterFileRequest) -> None:
        if not request.dry_run:
            self._leases.release(file.user, request)

    async def _check_rows(self, file: RegisteredFile, request: pb.RegisterFileRequest) -> int:
        """Return the ``resume_at`` of the response. Raises `RpcError` if a row must not be paid, or not yet."""
        lease = self._leases.take(file.user, request)
        positions = range(request.first_position, request.first_position + len(request.payment_hashes))
        if request.force or file.is_forced or not await has_unpaid(self._engine, _ids(file), positions):
            return 0
        newest, obstacle = request.resume_at, ""
        is_start = not newest or (lease.checking is None and not request.dry_run)
        rival = await self._leases.find_rival(file.user, lease) if is_start else ""
        # For a file that is resumed, every payment since its first attempt is recent.
        since_us = file.registered_at_us - RECENT_US
        # A rival has been registered once it has paid its rows, so this read must follow the one above.
        original = await self._engine.query(lambda state: state.store.find_equal_file(file, since_us))
        check = RowCheck(self._engine, file.user, request, since_us, self._time_zone, is_copy=bool(original))
        if is_start:
            is_in_flight, newest = await check.look_in_flight()
            lease.checking, lease.has_others = newest, False
            if rival:
                obstacle = f"the file {rival!r} is being paid, and has a row with the same payee and amount"
            elif is_in_flight:
                obstacle = "a payment with the payee and the amount of a row is waiting for a bank"
            elif await check.has_others_in_doubt():
                obstacle = "a row may repeat a payment of yours that the operator must resolve after a recovery"
        repeats = await check.find_repeats(newest, lease.checked)
        if repeats.earlier:
            raise self._refuse_repeats(repeats, request, original)
        if obstacle:
            self._release(file, request)
            raise Unavailable(f"{obstacle}; submit this file again later", retry_after_s=RETRY_AFTER_S)
        lease.has_others |= repeats.has_others
        if not repeats.resume_at:
            self._leases.finish_check(file.user, lease)
        return repeats.resume_at

    async def _register(
        self, file: RegisteredFile, request: pb.RegisterFileRequest, *, dry_run: bool
    ) -> tuple[RegisteredFile | None, bool]:
        """Return the file's earlier registration, if any, and whether it has outcomes. Raises `RpcError`."""
        caller = current_caller()

        # One query, so that no other registration comes between the reads and the write.
        async def register(state: GatewayState) -> tuple[RegisteredFile | None, bool] | None:
            known = await state.store.find_file(file.user, file.name)
            if bool(known.legs) != bool(file.legs) if known else await _has_other_choice(state, file):
                return None
            if known is None and not (request.force or request.rows):
                known = await _find_equal_file(state.store, file, request.count)
            is_newly_forced = known and known.sha256 == file.sha256 and file.is_forced and not known.is_forced
            if (known is None or is_newly_forced) and not dry_run:
                record = replace(known, is_forced=True) if known else file
                self._audit.record_file(caller, record)
                await state.store.commit(save_rows({"registered_file": [record]}))
            keys = _payment_keys(file, min(request.count, _LOOKUPS_MAX))
            return known, bool(keys and await state.store.load_decisions(keys))

        if (found := await self._engine.query(register)) is None:
            choice = "without" if file.legs else "with"
            message = (
                f"a file was already submitted as {file.name!r} {choice} the option all-or-nothing, and may have"
                f" been paid; submit it {choice} that option again to complete it or to see its outcomes"
            )
            raise idempotency_conflict("all_or_nothing", message)
        known, has_outcomes = found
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
                " submit the rows that it has not paid under a new name"
            )
            raise idempotency_conflict("sha256", message)
        return known, has_outcomes

    def _refuse_repeats(
        self, repeats: Repeats, request: pb.RegisterFileRequest, original: RegisteredFile | None
    ) -> RpcError:
        count = len(repeats.earlier)
        is_complete = not repeats.resume_at and len(request.payment_hashes) >= request.count
        advice = "; remove what has been paid, and give a new payment its own end-to-end ID"
        if original:
            advice = f", and the same payments were submitted as {original.name!r}; remove what has been paid"
        message = (
            f"{'' if is_complete else 'at least '}{count:,} of the file's rows {'has' if count == 1 else 'have'}"
            f" the payee and the amount of a payment that you have already made{advice}"
        )
        violations = [("force", message), ("payments", _join_ranges(list(repeats.earlier)))]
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
    limits = {"payment_hashes": FILE_HASHES_MAX, "end_to_end_ids": FILE_IDS_MAX, "rows": FILE_ROWS_MAX}
    for field, items_max in limits.items():
        if len(getattr(request, field)) > items_max:
            raise invalid_fields((field, f"must contain at most {items_max:,} items"))
    if request.rows and len(request.rows) != len(request.payment_hashes):
        raise invalid_fields(("rows", "must contain one item for each of the payment_hashes"))
    if request.first_position >= FILE_PAYMENTS_MAX:
        raise invalid_fields(("first_position", f"must be less than {FILE_PAYMENTS_MAX:,}"))
    if request.all_or_nothing and not LEGS_MIN <= request.count <= LEGS_MAX:
        raise invalid_fields(("count", f"must be from {LEGS_MIN} to {LEGS_MAX} with all_or_nothing"))
    if request.all_or_nothing and request.first_position + len(request.payment_hashes) > request.count:
        raise invalid_fields(("payment_hashes", "must not extend beyond the count"))


def _validate_rows(request: pb.CheckFundsRequest) -> None:
    if request.legs > LEGS_MAX:
        raise invalid_fields(("legs", f"must be at most {LEGS_MAX}"))
    if len(request.rows) > FILE_ROWS_MAX:
        raise invalid_fields(("rows", f"must contain at most {FILE_ROWS_MAX:,} items"))
    if max(request.rows, default=0) >= (count := request.legs or FILE_PAYMENTS_MAX):
        raise invalid_fields(("rows", f"must have positions that are less than {count:,}"))
    if sum(request.rows.values()) > request.unpaid_minor:
        raise invalid_fields(("unpaid_minor", "must include the amounts of the rows"))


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
    return [row_key(_ids(file), position) for position in range(min(count, file.legs or count))]


def _ids(file: RegisteredFile) -> FileIds:
    return FileIds(file.user, file.name, file.legs)


async def _has_other_choice(state: GatewayState, file: RegisteredFile) -> bool:
    """Return whether the payments show that a registration with the other choice was lost in a recovery."""
    # A group is never split, and the ID of its first leg does not depend on their number.
    keys = _payment_keys(replace(file, legs=0 if file.legs else LEGS_MIN), file.legs or 1)
    # An operator may still commit a payment that the recovery has left in doubt.
    if any(key in state.coordinator.in_flight or key in state.coordinator.contradicted for key in keys):
        return True
    return bool(await state.store.load_decisions(keys))


def _join_ranges(positions: list[int]) -> str:
    """Write the first of the ascending positions as in ``0-3,7-7``."""
    runs = (list(run) for _, run in groupby(enumerate(positions), lambda pair: pair[1] - pair[0]))
    return ",".join(f"{run[0][1]}-{run[-1][1]}" for run in islice(runs, _RANGES_MAX))


async def _find_equal_file(store: GatewayStore, file: RegisteredFile, count: int) -> RegisteredFile | None:
    """Return a recent file that may have made the ``count`` payments of a file whose rows the client withholds.

    A file whose payments were all declined has moved no money, and a new name is the only way to try them again.
    """
    earlier = await store.find_equal_file(file, file.registered_at_us - RECENT_US)
    if earlier and 0 < count <= _LOOKUPS_MAX:
        decisions = await store.load_decisions(_payment_keys(earlier, count))
        if sum(not decision.is_committed for decision in decisions.values()) == count:
            return None
    return earlier
