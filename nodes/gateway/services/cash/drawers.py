"""Reads the cashiers' drawers, and checks a new size against them.

The transaction that resizes a float is not a hand-in, and the end of its payment ID says so.
"""

from functools import partial

from msgspec.structs import replace

from interbank.file_registration import file_payment_id
from interbank.money import PAYMENT_MAX, format_money
from interbank.names import format_transaction_id, split_account
from interbank.v1 import cash_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED
from nodes.core.funding.batches import Row
from nodes.core.funding.write_offs import is_write_off
from nodes.core.kinds import FUNDING
from nodes.core.models import Decision, Kind, Transaction
from nodes.core.users.registry import User
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.services.bulk_funding.codec import parse_row
from nodes.gateway.services.cash.floats import find_provision, float_bank, load_float_minor
from nodes.gateway.services.payments.attempts import prefix_of
from nodes.gateway.services.payments.codec import payment_id_from_request
from nodes.gateway.services.payments.committed import find_committed
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, Unavailable, invalid_fields
from nodes.storage.search import terms

_RESIZING_MARK = 0xF10A7000
"""The last four bytes of the payment ID of a transaction that resizes a float. It must never change."""
START_AGAIN = "open the drawer's page, and check what is left to do"


async def list_drawers(engine: PaymentEngine, name: str = "") -> pb.ListDrawersResponse:
    """Return the drawers of the user ``name``, or those of all cashiers."""

    async def read_users(state: ReadState) -> list[User]:
        registry = state.store.registry
        return [*(await registry.load_users([name])).values()] if name else await registry.read_merchants()

    listed, unavailable = pb.ListDrawersResponse(), set[str]()
    for user in sorted(await engine.read(read_users), key=lambda user: user.name):
        if not (user.merchant and user.merchant.is_cashier):
            continue
        for bank in filter(engine.banks.is_allowed, (account.bank for account in user.accounts)):
            # The records are read first, so that a hand-in between the two reads outdates the result.
            drawer = await engine.read(partial(_read_records, user, bank))
            try:
                balances = (await engine.banks.connections[bank].get_balances(user.name)).balances
            except KeyError, ConnectionError:  # A bank has no connection until it has registered.
                unavailable.add(bank)
                continue
            if balances and balances[0].status != ACCOUNT_STATUS_CLOSED:
                drawer.name, drawer.currency = user.merchant.name, balances[0].currency
                drawer.balance_minor = balances[0].posted_minor
                drawer.cash_minor = drawer.float_minor - drawer.balance_minor
                listed.drawers.append(drawer)
    listed.unavailable_banks.extend(sorted(unavailable))
    return listed


async def _read_records(user: User, bank: str, state: ReadState) -> pb.Drawer:
    store, until = state.store, state.last_sequence
    drawer = pb.Drawer(account=f"{user.name}@{bank}", is_resizable=bank == float_bank(user))
    drawer.float_minor = await load_float_minor(store, user, bank, until)
    if decision := await find_hand_in(user.name, bank, range(until, 0, -1), state):
        drawer.last_hand_in.CopyFrom(await _describe_hand_in(user.name, bank, decision, state))
    return drawer


async def _describe_hand_in(name: str, bank: str, newest: Decision, state: ReadState) -> pb.HandIn:
    """Return the hand-in whose newest transaction is given. Its first transaction identifies it."""
    hand_in, first = pb.HandIn(), newest
    if is_write_off(payment_id := newest.transaction.payment_id):
        hand_in.write_off_minor = signed_minor(newest.transaction)
        earlier = await find_hand_in(name, bank, range(newest.sequence - 1, 0, -1), state)
        if earlier and prefix_of(earlier.transaction.payment_id) == prefix_of(payment_id):
            first = earlier
    if not is_write_off(first.transaction.payment_id):
        hand_in.amount_minor = signed_minor(first.transaction)
    hand_in.transaction_id = format_transaction_id(*first.transaction.key)
    hand_in.recorded_at.FromMicroseconds(first.decided_at_us)
    return hand_in


async def find_hand_in(name: str, bank: str, sequences: range, state: ReadState) -> Decision | None:
    """Return the first transaction of a cashier's hand-ins in the order of ``sequences``, if there is one."""
    provision = await find_provision(state.store, name, bank, state.last_sequence)
    async for decision in find_committed(state.store, terms.by_user(name, bank), FUNDING, sequences):
        transaction = decision.transaction
        is_own = name in (transaction.payer, transaction.payee) and transaction.payer_bank == bank
        follows_provision = not provision or decision.sequence > provision.sequence
        if is_own and follows_provision and int.from_bytes(transaction.payment_id[-4:]) != _RESIZING_MARK:
            return decision
    return None


def signed_minor(transaction: Transaction) -> int:
    """Return what a deposit or a withdrawal adds to its account."""
    return transaction.amount_minor if transaction.kind is Kind.DEPOSIT else -transaction.amount_minor


def parse_account(text: str) -> tuple[str, str]:
    """Return the user and the bank of a request's ``account``. Raises `InvalidArgument`."""
    if (account := split_account(text)) is None:
        raise invalid_fields(("account", "must be an account in the form user@BANK, such as bob@HDFC"))
    return account


async def find_drawer(engine: PaymentEngine, account: str) -> pb.Drawer:
    """Return the drawer of a request's ``account``. Raises `RpcError`."""
    name, bank = parse_account(account)
    listed = await list_drawers(engine, name)
    if bank in listed.unavailable_banks:
        raise Unavailable(f"{bank} is unavailable", retry_after_s=RETRY_AFTER_S)
    for drawer in listed.drawers:
        if drawer.account == f"{name}@{bank}":
            return drawer
    raise NotFound(f"{name}@{bank} is not the open account of a cashier")


# -- sizes ----------------------------------------------------------------------


def parse_resizing(request: pb.ResizeFloatRequest, currency: str) -> Transaction:
    """Return the deposit or the withdrawal that goes with a new size. Raises `InvalidArgument`."""
    key = payment_id_from_request(request.payment_id)
    check_field("previous_minor", 0 <= request.previous_minor <= PAYMENT_MAX, "must be an amount")
    check_field("float_minor", 0 < request.float_minor <= PAYMENT_MAX, "must be an amount greater than 0")
    check_field("float_minor", request.float_minor != request.previous_minor, "must differ from the present size")
    account, change_minor = "@".join(parse_account(request.account)), request.float_minor - request.previous_minor
    kind = Kind.DEPOSIT if change_minor > 0 else Kind.WITHDRAWAL
    row = Row(account, abs(change_minor), parse_reason(request.reason), is_cash=True)
    # The ID covers the size, so that a decision under it vouches for the size that is then stored.
    payment_id = file_payment_id("", f"resize {key.hex()} to {request.float_minor}", _RESIZING_MARK)
    return replace(parse_row(kind, row, currency, request.actor), payment_id=parse_payment_id(payment_id))


async def check_resizing(engine: PaymentEngine, request: pb.ResizeFloatRequest) -> pb.Drawer:
    """Return the drawer of a change that has moved no money yet. Raises `RpcError` if the change is refused."""
    drawer = await find_drawer(engine, request.account)
    if not drawer.is_resizable:
        raise FailedPrecondition(f"{drawer.account} is not the cashier's first account, so its size is fixed")
    if drawer.float_minor != request.previous_minor:
        size = format_money(drawer.float_minor, drawer.currency)
        raise FailedPrecondition(f"the float of {drawer.account} is now {size}: {START_AGAIN}")
    return drawer
