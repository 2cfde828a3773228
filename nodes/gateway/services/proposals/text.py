"""Describes a proposed request in words, so that the second approver can review every field that has an effect.

The description uses each value as the RPC will parse it, for example a user name in lower case. A request that the
RPC would reject as invalid is therefore rejected before another operator is asked to approve it.
"""

from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from google.protobuf.message import Message

from interbank.money import format_money
from interbank.names import format_transaction_id
from interbank.v1.account_pb2 import ChangeAccountRequest, ReversePaymentRequest
from interbank.v1.admin_pb2 import (
    AddUserRequest,
    ChangeUserRequest,
    OffboardUserRequest,
    RevokeUserMandateRequest,
    SecureUserRequest,
)
from interbank.v1.api_key_pb2 import RevokeUserApiKeyRequest
from interbank.v1.bank_statement_pb2 import ImportStatementRequest, ResolveTransferRequest
from interbank.v1.funding_pb2 import RunBatchRequest
from interbank.v1.operator_pb2 import ResolveInDoubtRequest
from interbank.v1.payment_pb2 import Balance
from interbank.v1.settlement_pb2 import CloseWindowRequest, SettleWindowRequest
from nodes.common.clock import clock
from nodes.core.closed_loop.short_references import short_reference
from nodes.core.kinds import FROM_BANK
from nodes.core.ledger import counterparty_bank
from nodes.core.mandates import format_mandate_id
from nodes.core.models import Kind, Reason, Transaction
from nodes.core.roles import Role
from nodes.core.users.registry import NO_LIMITS, Task, User
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_name, parse_reason
from nodes.gateway.registry.idempotency import check_key
from nodes.gateway.registry.people import load_people
from nodes.gateway.services.accounts.reversals import (
    explain_decline,
    find_reversal,
    read_available,
    read_refundable,
)
from nodes.gateway.services.bank_statements.proposal import describe_import, describe_resolution
from nodes.gateway.services.checkout.mandates import find_grant
from nodes.gateway.services.funding.preview import describe_batch
from nodes.gateway.services.operations.in_doubt import find_prepared, validate_justification
from nodes.gateway.services.payments.codec import keys_from_request
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payments.operator_orders import parse_change
from nodes.gateway.services.payments.request_codec import parse_mandate_id
from nodes.gateway.services.settlement.codec import validate_number_and_actor, validate_settlement
from nodes.gateway.services.users import codec
from nodes.gateway.services.users.task_progress import (
    check_balances,
    load_owed_minor,
    load_subject,
    require_owed,
    require_own_login,
)
from nodes.presentation import cautions
from nodes.rpc.errors import FailedPrecondition, NotFound
from nodes.wire.codec import hold_from_proto

_Detail = tuple[str, str]

DISPLAY_NAME_LABEL = "Display name"
CONTACT_LABEL = "Email or member number"
ERASABLE_LABELS = DISPLAY_NAME_LABEL, CONTACT_LABEL
"""The labels of the only details whose text must not be logged."""
_DUPLICATE_AGE_MAX_US = 24 * 3600 * 10**6
_DUPLICATE_SEARCH_MAX = 100
_ACCOUNT_CHANGES = {
    Kind.DEPOSIT: ("Deposit {amount} into {account}", "The account's owner can spend the money immediately."),
    Kind.WITHDRAWAL: ("Withdraw {amount} from {account}", "The money is taken from the available balance."),
    Kind.UNFREEZE: ("Unfreeze {account}", "The account can send and receive money again."),
    Kind.CLOSE: ("Close {account}", "The account can never send or receive money again. This cannot be undone."),
}
_ERASURE = (
    "The user's password and passkeys are erased, the user's API keys, webhook endpoints and granted mandates"
    " are revoked, and the user's open payment requests are cancelled. This cannot be undone."
)
_ROLES = {
    Role.CUSTOMER: "customer, who pays from their own accounts",
    Role.OPERATOR: "operator, who can change users and accounts",
    Role.AUDITOR: "auditor, who can read every user, account and payment",
}


class Description(NamedTuple):
    """A one-line summary of a request, and a (label, text) pair for each of its effects."""

    title: str
    details: list[_Detail]


async def describe_request(  # noqa: PLR0911, PLR0912 - one case for each type of request
    request: Message, user: User | None, engine: PaymentEngine, currency: str
) -> Description:
    """Describe a request for the second approver.

    The request's ``actor`` must be the proposer. ``user`` is the current record of the user that the request
    changes, if any. Raises `RpcError` if the request is invalid, or is of a type that cannot be described.
    """
    match request:
        case ChangeAccountRequest():
            return _describe_account_change(request)
        case RunBatchRequest():
            return Description(*await describe_batch(request, engine, currency))
        case ReversePaymentRequest():
            return await _describe_reversal(request, engine)
        case ImportStatementRequest():
            return Description(*await describe_import(request, engine))
        case ResolveTransferRequest():
            return Description(*await describe_resolution(request, engine))
        case AddUserRequest():
            return await _describe_new_user(request, user, engine, currency)
        case ChangeUserRequest():
            return await _describe_user_change(request, user, engine, currency)
        case SecureUserRequest():
            return await _describe_replacement(request, engine) if request.invite else _describe_securing(request)
        case OffboardUserRequest():
            return await _describe_offboarding(request, engine, currency)
        case RevokeUserApiKeyRequest():
            return await _describe_key_revocation(request, engine)
        case RevokeUserMandateRequest():
            return await _describe_mandate_revocation(request, engine)
        case CloseWindowRequest():
            return await _describe_closing(request, engine)
        case SettleWindowRequest():
            return await _describe_settlement(request, engine)
        case ResolveInDoubtRequest():
            return await _describe_resolution(request, engine)
    raise FailedPrecondition("this request cannot be shown to a second approver: use the operator's certificate")


def _warn(text: str, *, applies: bool = True) -> list[_Detail]:
    return [(cautions.WARNING_LABEL, text)] if text and applies else []


def _describe_account_change(request: ChangeAccountRequest) -> Description:
    change = parse_change(request)
    is_credit = change.kind in FROM_BANK
    account = f"{change.payee}@{change.payee_bank}" if is_credit else f"{change.payer}@{change.payer_bank}"
    amount = format_money(change.amount_minor, change.currency)
    title, effect = _ACCOUNT_CHANGES[change.kind]
    details = [("Account", account), *([("Amount", amount)] if change.amount_minor else []), ("Effect", effect)]
    details += [("Transaction", format_transaction_id(*change.key)), ("Reason", change.memo)]
    return Description(title.format(amount=amount, account=account), details)


async def _describe_reversal(request: ReversePaymentRequest, engine: PaymentEngine) -> Description:
    refund, original = await find_reversal(engine, request)
    rest_minor = await read_refundable(engine, original)
    if not rest_minor or refund.amount_minor > rest_minor:
        raise FailedPrecondition(await explain_decline(engine, original, Reason.EXCEEDS_REFUNDABLE))
    money = partial(format_money, currency=original.currency)
    # The remainder can only shrink while the proposal waits.
    amount = f"up to {money(rest_minor)}" if refund.is_remainder else money(refund.amount_minor)
    source, target = f"{refund.payer}@{refund.payer_bank}", f"{refund.payee}@{refund.payee_bank}"
    available_minor = await read_available(engine, original)
    details = [
        ("Taken from", source),
        *await engine.query(partial(_describe_names, refund.payer)),
        ("Returned to", target),
        *await engine.query(partial(_describe_names, refund.payee)),
        ("Amount", amount),
        ("Payment", format_transaction_id(*original.key)),
        ("Reference", short_reference(format_transaction_id(*original.key))),
        ("Paid", money(original.amount_minor)),
        ("Already refunded", money(original.amount_minor - rest_minor)),
        ("Payee has", "An unknown balance" if available_minor is None else f"{money(available_minor)} available"),
        (
            "Effect",
            "The payee is not asked, and this cannot be undone. Both parties see the proposer and the reason.",
        ),
        ("Transaction", format_transaction_id(*refund.key)),
        ("Reason", refund.memo),
    ]
    if available_minor is not None:
        details += _warn(cautions.warn_of_shortfall(available_minor, rest_minor, original.currency))
    return Description(f"Reverse a payment: return {amount} from {source} to {target}", details)


async def _describe_names(name: str, state: GatewayState) -> list[_Detail]:
    registry = state.store.registry
    names, users = await registry.load_display_names([name]), await registry.load_users([name])
    details = [(DISPLAY_NAME_LABEL, text) for text in names.values()]
    merchants = [user.merchant for user in users.values() if user.merchant]
    return details + [
        ("Cashier" if merchant.is_cashier else "Merchant name", merchant.name) for merchant in merchants
    ]


async def find_duplicates(change: Transaction, state: GatewayState) -> set[str]:
    """Return the IDs of the recent transactions that had the same effect as a proposed deposit or withdrawal.

    Unlike the list of proposals, the history survives a failover, and includes changes made with the certificate.
    """
    owner = change.payee if change.kind in FROM_BANK else change.payer
    effect_of = attrgetter("kind", "payer_bank", "amount_minor", "currency")
    recent = await state.store.history(owner, state.coordinator.last_sequence + 1, _DUPLICATE_SEARCH_MAX)
    return {
        format_transaction_id(*decision.transaction.key)
        for decision in recent
        if decision.is_committed
        and effect_of(decision.transaction) == effect_of(change)
        and clock.now_us() - decision.decided_at_us < _DUPLICATE_AGE_MAX_US
    }


async def _describe_new_user(
    request: AddUserRequest, known: User | None, engine: PaymentEngine, currency: str
) -> Description:
    name, role = parse_name(request.name), codec.parse_role(request.role)
    codec.check_float(request)
    if known and (await engine.query(partial(check_key, request))).begun:
        await engine.query(partial(load_subject, request))
    elif known:
        raise FailedPrecondition(
            f"there is already a user {name}, and user names cannot be reused: choose another name"
        )
    check_field("invite", request.invite or bool(request.subject), "is required for a user without a subject")
    login = [_describe_subject(request.subject)] if request.subject else []
    if request.invite:
        login.append(_describe_link(request))
    common = list(_describe_common_fields(request, None, currency))
    linked = await _describe_linked_accounts(name, request, engine)
    details = [("User", name), ("Role", _ROLES[role]), *login, *linked, *common]
    kind = "cashier" if request.merchant.is_cashier else "merchant" if request.merchant.name else role.name.lower()
    if not request.float_minor:
        return Description(f"Add the {kind} {name}", details)
    amount = format_money(request.float_minor, currency)
    details.insert(-1, ("Float", f"{amount} is deposited. The cashier can spend the money immediately."))
    return Description(f"Add the {kind} {name}, and deposit a float of {amount}", details)


async def _describe_linked_accounts(
    name: str, request: AddUserRequest | ChangeUserRequest, engine: PaymentEngine
) -> list[_Detail]:
    """Describe the requested accounts that banks with their own ledgers have already linked to ``name``."""
    banks = {account.bank for account in codec.accounts_from_proto(request.accounts)}

    async def read_linked(connection: BankConnection) -> list[Balance]:
        # Other banks do not learn the name, which they could use to make the gateway refuse the user.
        if not (await connection.get_balances(request.actor)).has_own_ledger:
            return []
        return list((await connection.get_balances(name)).balances)

    asked = [connection for connection in engine.banks.sorted_connections() if connection.name in banks]
    answers, errors = await fan_out(asked, read_linked)
    details = [
        (
            "Existing account",
            f"Anyone who logs in as {name} can spend the {format_money(balance.available_minor, balance.currency)}"
            f" that {bank} already holds for this name in its own ledger.",
        )
        for bank, balances in answers.items()
        for balance in balances
    ]
    unknown = "{bank} is not responding. If it has its own ledger, it may already hold money for this name."
    return details + [("Existing account", unknown.format(bank=bank)) for bank in errors]


async def _describe_user_change(
    request: ChangeUserRequest, user: User | None, engine: PaymentEngine, currency: str
) -> Description:
    if user is None:
        raise NotFound(f"there is no user {parse_name(request.name)}: run `cluster user ls` to list the users")
    details = [("User", user.name), *await _describe_linked_accounts(user.name, request, engine)]
    if request.HasField("role"):
        details.append(("New role", _ROLES[codec.parse_role(request.role)]))
    if request.HasField("is_disabled"):
        status = "Disabled: the user cannot log in." if request.is_disabled else "Enabled: the user can log in."
        if user.locked_at_us and not request.is_disabled:
            status += " The user's credentials, API keys and mandates work again, including any that a thief has."
        details.append(("Status", status))
    check_field("remove_passkeys", not request.remove_passkeys, "requires a new password in the same request")
    check_field("keep_mandates", request.invite or not request.keep_mandates, "requires `invite`")
    if request.invite:
        details.append(_describe_link(request))
        replaced = f"Using the link replaces any password and all passkeys (currently {len(user.passkeys)})."
        replaced += (
            " The user's mandates stay active, including any that a thief has granted."
            if request.keep_mandates
            else " It also revokes the mandates that the user has granted."
        )
        details.append(("Credentials", replaced))
        if user.secured_at_us and not (user.password_digest or user.passkeys or user.identity):
            details.append(
                ("Secured account", "An operator has secured this account. The link lets the user log in again.")
            )
    if request.HasField("subject"):
        details.append(_describe_subject(request.subject))
    if request.end_sessions:
        details.append(("Sessions", "The user is logged out everywhere."))
    if request.remove_merchant:
        details.append(("Merchant", "Removed: the user can no longer ask others for money."))
    details += await _describe_payout(request, user, engine, currency)
    details += await _describe_new_contact(request, user, engine)
    details += _describe_common_fields(request, user, currency)
    subjects = ", ".join(dict.fromkeys(label.lower() for label, _ in details[1:-1])) or "nothing"
    if request.is_disabled or request.HasField("role") or request.HasField("subject"):
        effect = "The user's sessions and API keys are revoked, and the user's webhook endpoints are suspended."
        details.insert(-1, ("Side effects", effect))
    if request.remove_merchant and user.merchant and user.merchant.is_cashier:
        warning = "This user is a cashier. Withdraw the float first, or it becomes money that the user is owed."
        details.insert(-1, (cautions.WARNING_LABEL, warning))
    if user.role == Role.CUSTOMER and request.HasField("role") and Role(request.role) != user.role:
        details.insert(-1, ("Promotion", "The user's password and passkeys are removed."))
    return Description(f"Change the {user.role.name.lower()} {user.name}: {subjects}", details)


async def _describe_payout(
    request: ChangeUserRequest, user: User, engine: PaymentEngine, currency: str
) -> list[_Detail]:
    """Describe the record of a leaver's payment, or warn of a change to the name of an unpaid leaver."""
    if request.paid_minor:
        await engine.query(partial(require_owed, user, request.paid_minor))
        paid = format_money(request.paid_minor, currency)
        return [("Final payout", f"The user is no longer owed {paid}. Check that it has really been paid.")]
    if request.HasField("display_name") and (owed_minor := await engine.query(partial(load_owed_minor, user))):
        return [("Still owed", f"The user has not been paid {format_money(owed_minor, currency)} yet.")]
    return []


async def _describe_new_contact(request: ChangeUserRequest, user: User, engine: PaymentEngine) -> list[_Detail]:
    """Show the old contact beside the new one, because staff send activation links to that address."""
    if not request.HasField("contact") and (request.display_name or not request.HasField("display_name")):
        return []
    people = await engine.query(lambda state: load_people(state.store.registry, [user.name]))
    old, new = people[user.name].contact, codec.parse_contact(request.contact)
    if new == old:
        return [(CONTACT_LABEL, f"{new} (unchanged)")] if new else []
    return [(CONTACT_LABEL, f"{new or 'Erased'} (before: {old or 'none'})")]


def _describe_link(request: AddUserRequest | ChangeUserRequest | SecureUserRequest) -> _Detail:
    return (
        "Activation link",
        f"{request.actor} receives a link, and the approver receives a code. Anyone who has both can log in as"
        " this user, so each operator must give their part only to the user.",
    )


def _describe_subject(subject: str) -> _Detail:
    if not subject:
        return (
            "Login",
            "The user no longer logs in through the staff login provider, and needs an activation link.",
        )
    return (
        "Login",
        f"The person with the subject {codec.parse_subject(subject)} at the staff login provider can log in"
        " as this user.",
    )


def _describe_common_fields(
    request: AddUserRequest | ChangeUserRequest, user: User | None, currency: str
) -> Iterator[_Detail]:
    """Describe the accounts, the limits and the merchant, and last the reason."""

    def format_limit(minor: int | None) -> str:
        return "the default, if any" if minor is None else format_money(minor, currency)

    for account in codec.accounts_from_proto(request.accounts):
        check_field(
            "accounts", not account.iban, "cannot include an IBAN, because IBANs can be set only in users.json"
        )
        balance = format_money(account.opening_minor, currency)
        yield "New account", f"At {account.bank}, with an opening balance of {balance}"
    requested, present = codec.limits_from_proto(request.limits) or NO_LIMITS, (user and user.limits) or NO_LIMITS
    for period in ("payment", "day"):
        field = f"per_{period}_minor"
        if getattr(requested, field) is not None or getattr(request, f"remove_per_{period}_limit", False):
            before = f" (before: {format_limit(getattr(present, field))})" if user else ""
            yield f"Limit per {period}", format_limit(getattr(requested, field)) + before
    if request.display_name or (isinstance(request, ChangeUserRequest) and request.HasField("display_name")):
        yield DISPLAY_NAME_LABEL, codec.parse_display_name(request.display_name) or "Erased: payers see no name."
    if isinstance(request, AddUserRequest) and request.contact:
        yield CONTACT_LABEL, codec.parse_contact(request.contact)
    if request.HasField("merchant"):  # The proposal's service has validated it.
        yield "Merchant name", request.merchant.name
        if request.merchant.is_cashier:
            yield "Cashier", "The user gets a cash desk. The balance is a float, and is left out of payouts."
        elif user and user.merchant and user.merchant.is_cashier:
            yield "Cashier", "No longer a cashier: the balance is paid out like a stall's takings."
        yield "Merchant sites", f"Payers can be sent back to {', '.join(request.merchant.origins) or 'no site'}"
    yield "Reason", parse_reason(request.reason)


def _describe_securing(request: SecureUserRequest) -> Description:
    name = parse_name(request.name)
    status = "The user is already disabled, and stays disabled whether you accept or reject this proposal."
    details = [
        ("User", name),
        ("Status", status),
        ("Effect", _ERASURE),
        ("Reason", parse_reason(request.reason)),
    ]
    return Description(f"Erase the credentials of {name}, who is now locked out", details)


async def _describe_member(name: str, state: GatewayState) -> list[_Detail]:
    """Describe a member so that the approver can tell her from her namesakes."""
    contact = (await load_people(state.store.registry, [name]))[name].contact
    return [*await _describe_names(name, state), *([(CONTACT_LABEL, contact)] if contact else [])]


async def _describe_replacement(request: SecureUserRequest, engine: PaymentEngine) -> Description:
    user, _ = await engine.query(partial(load_subject, request))
    require_own_login(user)
    details = [
        ("User", user.name),
        *await engine.query(partial(_describe_member, user.name)),
        ("Status", "The user is locked out now. If you accept, the user is enabled again."),
        ("Effect", _ERASURE),
        _describe_link(request),
        (cautions.ADVICE_LABEL, cautions.CHECK_WHO_ASKS),
        ("Reason", parse_reason(request.reason)),
    ]
    return Description(f"Replace the login of {user.name}", details)


async def _describe_offboarding(request: OffboardUserRequest, engine: PaymentEngine, currency: str) -> Description:
    name, amounts = parse_name(request.name), codec.balances_from_proto(request.balances)
    await check_balances(request, engine)
    user, use = await engine.query(partial(load_subject, request))
    was_begun = bool(user.fingerprint and user.fingerprint.task is Task.OFFBOARD and not use.begun)
    effect = (
        "The accounts are closed, and the user can no longer log in. This cannot be undone. The name is erased"
        " once the user is owed nothing. If a balance changes before you accept, nothing happens."
    )
    details = [
        ("User", name),
        *await engine.query(partial(_describe_member, name)),
        *(
            ("Withdrawal", f"{format_money(minor, currency)} from {name}@{bank}")
            for bank, minor in amounts.items()
        ),
        ("Effect", effect),
        (cautions.ADVICE_LABEL, cautions.DO_NOT_PAY_YET),
        ("Reason", parse_reason(request.reason)),
        *_warn(cautions.EARLIER_DEPARTURE, applies=was_begun),
    ]
    total = format_money(sum(amounts.values()), currency)
    return Description(f"Let {name} leave, and withdraw {total}", details)


async def _describe_key_revocation(request: RevokeUserApiKeyRequest, engine: PaymentEngine) -> Description:
    name, reason = parse_name(request.user), parse_reason(request.reason)
    users = await engine.query(lambda state: state.store.registry.load_users([name]))
    key = next((key for user in users.values() for key in user.api_keys if key.id == request.id), None)
    if key is None:
        raise NotFound(f"{name} has no API key with this ID: list the keys to find the ID, which begins with key_")
    effect = "The key stops working. This cannot be undone."
    details = [("User", name), ("API key", f"{key.id} ({key.name})"), ("Effect", effect), ("Reason", reason)]
    return Description(f"Revoke the API key {key.id} of {name}", details)


async def _describe_mandate_revocation(request: RevokeUserMandateRequest, engine: PaymentEngine) -> Description:
    mandate, name = parse_mandate_id(request.mandate_id), parse_name(request.user)
    grant = (await engine.query(partial(find_grant, mandate, name))).transaction
    details = [
        ("Mandate", format_mandate_id(mandate)),
        ("Effect", f"{grant.payee} can make no more charges under this mandate. This cannot be undone."),
        ("Reason", parse_reason(request.reason)),
    ]
    return Description(f"Revoke a mandate from {grant.payer}@{grant.payer_bank} to {grant.payee}", details)


async def _describe_closing(request: CloseWindowRequest, engine: PaymentEngine) -> Description:
    validate_number_and_actor(request)
    window = await engine.query(partial(find_window, number=request.number))
    if window.closed_at_us:
        raise FailedPrecondition(f"window {window.number} is already closed")
    effect = (
        "The window's debts become final, and later payments belong to the next window. This cannot be undone."
    )
    return Description(f"Close window {window.number}", [("Effect", effect)])


async def _describe_settlement(request: SettleWindowRequest, engine: PaymentEngine) -> Description:
    validate_settlement(request)
    window = await engine.query(partial(find_window, number=request.number))
    if not window.closed_at_us:  # Its debts could grow after the approver has read them.
        raise FailedPrecondition(f"window {window.number} is open; close it first")
    details = [
        ("Debt", f"{debt.debtor} has paid {debt.creditor} {format_money(debt.amount_minor, debt.currency)}")
        for debt in window.debts()
    ] or [("Debts", "None")]
    details.append(("Effect", "The debts are recorded as paid outside the cluster. This cannot be undone."))
    details += _warn(cautions.RECOVERED_WINDOW, applies=window.is_recovered)
    return Description(f"Settle window {window.number}", [*details, ("Reference", request.reference)])


async def _describe_resolution(request: ResolveInDoubtRequest, engine: PaymentEngine) -> Description:
    [attempt] = keys_from_request([request.transaction])
    validate_justification(request.reason)
    hold = hold_from_proto(await find_prepared(engine, request.bank, attempt))

    def name_side(account: str) -> str:
        # A bank knows only its own customer. The other side is an account such as @HDFC/INR.
        return counterparty_bank(account) or request.bank if account[:1] == "@" else f"{account}@{request.bank}"

    amount = format_money(hold.amount_minor, hold.currency)
    verb, effect = ("Commit", "takes effect") if request.commit else ("Abort", "is declined")
    details = [
        ("Transaction", f"{format_transaction_id(*attempt.key)}, attempted in epoch {attempt.epoch}"),
        ("In doubt at", request.bank),
        ("From", name_side(hold.debit_account)),
        ("To", name_side(hold.credit_account)),
        ("Amount", amount),
        ("Effect", f"The transaction {effect} at every bank that takes part. This cannot be undone."),
        (cautions.ADVICE_LABEL, cautions.advise_on_resolution(attempt.key[1])),
        ("Reason", request.reason),
    ]
    return Description(f"{verb} an in-doubt {hold.kind.name.lower()} of {amount}", details)
