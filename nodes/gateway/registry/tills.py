"""The restrictions on tills and pairing codes that an access rule cannot express."""

from hashlib import sha256
from uuid import UUID

from msgspec.structs import replace

from interbank.v1.checkout_pb2 import CreatePaymentRequestRequest, PaymentRequest
from nodes.core.models import PAYMENT_ID_BYTES, Transaction
from nodes.core.payment_requests import REQUEST_DEFAULT_S
from nodes.core.roles import Scope
from nodes.core.users.api_keys import ApiKey
from nodes.core.users.registry import User
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import PermissionDenied

_SALE_FIELDS = frozenset({"request_id", "payee_account", "amount_minor", "currency", "expires_in"})


def require_own_key(user: User, principal: Principal, scope: Scope) -> ApiKey:
    """Return the caller's key. Raises `PermissionDenied` unless it has ``scope``, and so for every session."""
    for key in user.api_keys:
        if key.id == principal.api_key_id and scope in key.scopes:
            return key
    raise PermissionDenied(f"this call needs an API key with the scope {scope.name.lower()}")


def require_stall_name(user: User) -> str:
    """Return the user's name as a merchant. Raises `PermissionDenied` if the user is not a merchant."""
    if user.merchant is None:
        raise PermissionDenied("only merchants can have tills: contact the operator", reason="NOT_A_MERCHANT")
    return user.merchant.name


def sale_id(till_id: str, request_id: bytes) -> bytes:
    """Return the ID under which a till's payment request is stored.

    If a till could choose that ID, it could probe for its owner's transactions, or occupy their idempotency keys.
    """
    return UUID(bytes=sha256(till_id.encode() + request_id).digest()[:PAYMENT_ID_BYTES], version=4).bytes


def is_till(principal: Principal) -> bool:
    """Return whether the caller is a till."""
    return Scope.TILL in (principal.scopes or ())


def conceal_payer(caller: Caller, request: PaymentRequest) -> PaymentRequest:
    """Return a payment request, without the fields that identify its payer if the caller is a till.

    A transaction ID encodes the payer's user name. The console keeps the ID, to show only its short reference.
    """
    if caller.principal and is_till(caller.principal):
        request.payer_account = request.payment_id = ""
        if not caller.identity.is_console:
            request.payment_transaction_id = ""
    return request


def restrict_request(
    principal: Principal, message: CreatePaymentRequestRequest, request: Transaction
) -> Transaction:
    """Return the payment request to store. Raises `PermissionDenied` if a till asks for more than a plain sale."""
    if not is_till(principal):
        return request
    if others := sorted({field.name for field, _ in message.ListFields()} - _SALE_FIELDS):
        raise PermissionDenied(f"a till can only ask for an amount: omit {', '.join(others)}")
    if request.duration_s > REQUEST_DEFAULT_S:
        raise PermissionDenied(f"a till's request must expire within {REQUEST_DEFAULT_S} seconds")
    till_id = principal.api_key_id
    return replace(request, payment_id=sale_id(till_id, request.payment_id), till_id=till_id)
