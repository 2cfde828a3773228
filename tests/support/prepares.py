"""Prepares for tests, whose payment's fields are named like their own."""

from typing import Any
from uuid import uuid4

from msgspec.structs import replace

from interbank.v1 import bank_pb2
from nodes.core.models import Prepare, Transaction


def make_prepare(**fields: Any) -> Prepare:
    """Return an unauthorized prepare of a new payment from alice@ICICI to bob@HDFC, except for ``fields``."""
    return altered(
        Prepare(Transaction(uuid4().bytes, "alice", "ICICI", "bob", "HDFC", 100, "INR", ""), 1), **fields
    )


def altered(prepare: Prepare, **fields: Any) -> Prepare:
    """Return a copy with other values for fields of the prepare or of its transaction."""
    own = {name: fields.pop(name) for name in ("epoch", "consent") if name in fields}
    return replace(prepare, transaction=replace(prepare.transaction, **fields), **own)


def acknowledge(request):
    """Respond to a message of the gateway as a bank AXIS that has no customers and never votes."""
    response = bank_pb2.TransactResponse(acked_number=request.number)
    if request.snapshot_number:
        head = bank_pb2.ChainHead(number=1, last_sequence=1, hash=bytes(32))
        response.snapshot.CopyFrom(bank_pb2.BankSnapshot(number=request.snapshot_number, bank="AXIS", head=head))
    return [response]
