"""Encodes a user's passkeys, and the merchant for which an API key acts."""

from interbank.v1 import admin_pb2 as pb
from interbank.v1 import passkey_pb2
from nodes.core.users.passkeys import Passkey
from nodes.core.users.registry import Merchant


def merchant_to_proto(merchant: Merchant | None) -> pb.Merchant | None:
    """Encode a merchant's registration. Return None for a user who is not a merchant."""
    if merchant is None:
        return None
    return pb.Merchant(
        name=merchant.name,
        origins=merchant.origins,
        is_cashier=merchant.is_cashier,
        float_minor=merchant.float_minor,
    )


def passkey_to_proto(passkey: Passkey) -> passkey_pb2.Passkey:
    """Encode a passkey, without its credential."""
    message = passkey_pb2.Passkey(id=passkey.id, name=passkey.name, host=passkey.host)
    message.created_at.FromMicroseconds(passkey.created_at_us)
    return message
